# What the scenarios about the examples in python/examples/hosts share. They run the commands of the manual's pages on n4, which is
# the user's laptop.
import re

EXAMPLES = "/root/checkout/python/examples/hosts"
HOSTS = [n1, n2, n3]
SITE = "guestbook.localhost"
# Caddy signs the certificate of a name below localhost itself.
CURL = f"curl --silent --show-error --insecure --max-time 60 --resolve {SITE}:443:{ADDRESS}"
# What the pages have in place of this network's names, and of the internet.
STAND_INS = {
    "guestbook.example.com": SITE,
    "file:///mnt/backup/home": "file:///share/backup",
    "https://ntfy.sh/TOPIC": "http://192.168.1.4:8080/topic",
    "curl ": f"{CURL} ",
}
CADDY_IMAGE = """
FROM python:3.15-slim
ENV XDG_DATA_HOME=/data XDG_CONFIG_HOME=/config
CMD ["caddy", "run", "--config", "/etc/caddy/Caddyfile", "--adapter", "caddyfile"]
"""
# The machines have no SSH. These functions note what each host has to run, and pass the files through /share.
REMOTE_SHELL = r"""
ssh() { local host=${1#root@}; shift; printf '%s\0%s\0' "$host" "$*" >> /root/remote; }
scp() { local kept=$(mktemp -p /share); cp -p "$2" "$kept"; ssh "${3%%:*}" "cp -p $kept ${3#*:}"; }
rsync() {
    local kept=$(mktemp -d -p /share) to=${4#*:}; cp -a "$3." "$kept"
    ssh "${4%%:*}" "mkdir -p $to; find $to -mindepth 1 -delete; cp -a $kept/. $to"
}
"""
# It stands in for ntfy.sh, and keeps the messages in a file.
RECEIVER = """
import http.server
class Handler(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        with open("/root/messages", "ab") as messages:
            messages.write(self.rfile.read(int(self.headers["Content-Length"])) + b"\\n")
        self.send_response(200)
        self.end_headers()
        self.wfile.write(b'{"id": "1", "event": "message"}')
http.server.HTTPServer(("", 8080), Handler).serve_forever()
"""


def prepare_hosts(*builders):
    """Starts the machines. Those that build get the base images, which the others then get through the mount."""
    start_all()
    for host in builders:
        host.wait_for_unit("docker.service", timeout=120)
        path = "ENV PATH=/usr/local/bin:/usr/sbin:/usr/bin"
        host.succeed(f"docker import --change '{path}' /root/base.tar python:3.15-slim")
        put(host, "/root/caddy/Dockerfile", CADDY_IMAGE)
        said(host, "docker build --quiet --tag caddy:2 /root/caddy")
    put(n4, "/root/receiver.py", RECEIVER)
    n4.succeed("mkdir /share/backup; systemd-run --unit=receiver python3 /root/receiver.py 2>&1")


def with_stand_ins(text):
    for shown, used in STAND_INS.items():
        text = text.replace(shown, used)
    return text


def blocks_of(page, heading):
    """Returns the language and the text of each block under a heading."""
    text = n4.succeed(f"cat /root/checkout/docs/applications/{page}")
    section = text.split(f"\n## {heading}\n")[1].split("\n## ")[0]
    return re.findall(r"(?ms)^```(\w+)\n(.*?)^```", section)


def is_shown(block, file):
    t.assertIn(block[1], n4.succeed(f"cat {EXAMPLES}/{file}"))


def remote_commands(block):
    """Types a block on the laptop, and checks the output that it shows. Returns each host with a command for it."""
    language, text = block
    lines = with_stand_ins(text).splitlines()
    shown = [line for line in lines if language == "console" and not line.startswith("$ ")]
    typed = "\n".join(line.removeprefix("$ ") for line in lines if line not in shown)
    put(n4, "/root/typed.sh", f"{REMOTE_SHELL}\ncd {EXAMPLES}\n{typed}\n")
    printed = said(n4, ": > /root/remote; bash -e /root/typed.sh").splitlines()
    t.assertEqual([line for line in shown if line not in printed], [], printed)
    words = n4.succeed(r"tr '\0' '\t' < /root/remote").split("\t")
    by_address = {address(host): host for host in HOSTS}
    return [
        (by_address[host], command) for host, command in zip(words[::2], words[1::2], strict=False)
    ]


def follow(block, fails=False):
    """Runs a block, and returns what its last command on a host has printed. That one has to fail, or not."""
    output, commands = "", remote_commands(block)
    for number, (host, command) in enumerate(commands, 1):
        code, output = host.execute(f"({command}) 2>&1", timeout=900)
        host.log(f"$ {command}\n{output}")
        t.assertEqual(code != 0, fails and number == len(commands), output)
    return output


def until_on_all(node, name, timeout=300):
    """Waits until all hosts serve the present release, and returns the active one."""

    def is_so(last):
        t.assertNotIn("has not added it: cannot", node.execute("litefs-py status")[1])
        status = application(node, name)
        if last:
            node.log(node.execute(f"litefs-py status; litefs-py app logs {name} 2>&1")[1])
        states = [
            (one["state"], one["is_outdated"]) for one in status.get("instances", {}).values()
        ]
        return states == [("running", False)] * 3 and status["node"] and "operation" not in status

    node.wait_until_succeeds("litefs-py app list --json", timeout=timeout)
    retry(is_so, timeout_seconds=timeout)
    return next(host for host in HOSTS if host.name == application(node, name)["node"])


def keep_writing(request):
    """Has the laptop write all the time. `request` are the arguments of curl, in which $n is a number of each write's own."""
    line = f'{CURL} --output /dev/null --write-out "$n %{{http_code}} %{{time_total}}\\n" {request}'
    put(
        n4,
        "/root/write.sh",
        f"while test ! -e /root/enough; do n=$(date +%s%N); {line}; sleep 0.1; done",
    )
    n4.succeed(
        "rm -f /root/enough; systemd-run --unit=writing --collect sh -c 'sh /root/write.sh > /root/written' 2>&1"
    )
    n4.wait_until_succeeds("test -s /root/written", timeout=90)


def stop_writing():
    """Returns the numbers of the acknowledged writes, and the lines of the others."""
    n4.succeed("touch /root/enough")
    n4.wait_until_fails("systemctl is-active writing", timeout=90)
    lines = [
        line.split() for line in n4.succeed("cat /root/written; rm /root/written").splitlines()
    ]
    good = [line for line in lines if line[1] in ("200", "302")]
    n4.log(
        f"{len(good)} of {len(lines)} writes; the longest took {max(float(line[2]) for line in good)} s"
    )
    return [line[0] for line in good], [line for line in lines if line not in good]


def stored_once(node, name, query, numbers):
    """Checks that the rows of a query have each of these numbers, and none twice."""
    node.wait_until_succeeds("litefs-py barrier", timeout=60)
    rows = sql(node, query, name).split("\n")
    t.assertEqual((len(rows), set(numbers) - set(rows)), (len(set(rows)), set()))


def hosts_with(container, hosts=HOSTS):
    return [host for host in hosts if host.succeed(f"docker ps --quiet --filter name={container}")]


def add_migration(application, name, after, operation):
    """Gives the project on the laptop a migration of Django."""
    text = f"""
        from django.db import migrations, models
        class Migration(migrations.Migration):
            dependencies = [({application!r}, {after!r})]
            operations = [{operation}]
    """
    put(n4, f"{EXAMPLES}/guestbook/{application}/migrations/{name}.py", text)


def seed_the_hosts():
    """Follows the steps 3 to 6 of the page on Django, apart from its last block, which this returns."""
    page = "django-on-three-hosts.md"
    follow(*blocks_of(page, "3. Give the site its name and its secret"))
    # The pauses of a busy machine must end neither a lease nor a start.
    patience = "    lease: 10s\n    start_timeout: 10m\n"
    put(
        n4,
        f"{EXAMPLES}/cluster.yml",
        with_stand_ins(n4.succeed(f"cat {EXAMPLES}/cluster.yml")) + patience,
    )
    follow(*blocks_of(page, "5. Make the seed"))
    copying, trial = blocks_of(page, "6. Give it to the hosts")
    follow(copying)
    return trial
