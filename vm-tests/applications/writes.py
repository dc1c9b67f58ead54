# machines: n1
# engines: embedded
# wants: docker
# A service and a command cannot write what a failover would lose, and data in a container's layer is reported.

# It writes to the path of each request, and keeps the files of its arguments open.
WRITER = """
import http.server, os, signal, sys
signal.signal(signal.SIGTERM, lambda *_: os._exit(0))
kept = [open(path, "a") for path in sys.argv[2:]]
class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        with open(self.path, "a") as file:
            file.write(f"{os.getuid()}\\n")
        self.send_response(200)
        self.end_headers()
    def log_message(self, *_):
        pass
http.server.HTTPServer(("", int(sys.argv[1])), Handler).serve_forever()
"""
WRITE = "/usr/bin/python3 /usr/local/share/writer.py"
UNIT = f"[Service]\nStateDirectory=wiki\nStandardError=null\nExecStart={WRITE} 8080 /opt/wiki/wiki.log\n"
PROJECT = f"""
services:
  web:
    image: plain:1
    command: {WRITE} 8082
    ports: ["8082:8082"]
    volumes: ["/usr:/usr:ro"]
"""
ADD = "litefs-py app add wiki --unit wiki --lease 20s --yes"


def asks_to_write(path, port=8080):
    return f"curl -sf -m 10 http://127.0.0.1:{port}{path}"


set_up(n1)
put(n1, "/usr/local/share/writer.py", WRITER)
put(n1, "/etc/systemd/system/wiki.service", UNIT)
# These are the queue of Postfix, and the mount point of a share.
n1.succeed("mkdir -p /var/spool/postfix/maildrop /mnt/share")
n1.succeed("mkdir -p /opt/wiki /srv/uploads /home/ada", "systemctl start wiki")
n1.wait_until_succeeds(asks_to_write("/srv/uploads/before"), timeout=60)

with subtest("the plan refuses a service that is writing elsewhere"):
    refused(n1, ADD, "--replicate /opt/wiki", "--local")

with subtest("a service writes only its own paths, and a refused one is named without its log"):
    said(n1, f"{ADD} --local /opt/wiki --local /mnt/share")
    for directory in ("/var/lib/wiki", "/opt/wiki", "/tmp", "/var/log", "/run", "/root/.cache"):
        n1.succeed(asks_to_write(f"{directory}/allowed"))
    for directory in ("/etc", "/var/lib", "/root", "/home/ada", "/srv/uploads"):
        n1.fail(asks_to_write(f"{directory}/refused"), f"test -e {directory}/refused")
    until_listed(n1, "write /srv/uploads/refused; give --replicate or --local for /srv/uploads")

with subtest("it can hand over mail, and write to a share that is mounted later"):
    n1.succeed(asks_to_write("/var/spool/postfix/maildrop/mail"))
    for name in ("first", "second"):
        n1.succeed("mount --types tmpfs share /mnt/share", asks_to_write(f"/mnt/share/{name}"))
        n1.succeed(f"test -e /mnt/share/{name}", "umount /mnt/share")

with subtest("the option of the report cures it"):
    said(n1, "litefs-py app update wiki --replicate /srv/uploads --yes")
    n1.succeed(
        asks_to_write("/srv/uploads/after"), "cd /litefs/wiki/host/srv/uploads; ls before after"
    )
    t.assertNotIn("may not write", said(n1, "litefs-py app list"))

with subtest("a service that is handed back can write anywhere again"):
    said(n1, "litefs-py app remove wiki --copy-to /root/wiki --yes")
    n1.succeed("systemctl start wiki")
    n1.wait_until_succeeds(asks_to_write("/home/ada/again"), timeout=60)

with subtest("a service that dies of a refused write is not added"):
    text = (
        f"[Service]\nStateDirectory=once\nExecStart={WRITE} 8083\n"
        "ExecStartPre=sh -c 'cd /srv; exec touch started 2>/dev/null'\n"
    )
    put(n1, "/etc/systemd/system/once.service", text)
    n1.succeed("systemctl start once")
    told = n1.fail("litefs-py app add once --unit once --lease 20s --yes 2>&1")
    t.assertRegex(told, "once was not added: .*may not write /srv/started")
    n1.succeed("systemctl is-active once")

with subtest("a new command runs as the owner of its data"):
    n1.succeed("useradd --system --uid 567 blog", "install -d -o blog /srv/blog", "mkdir /srv/mine")
    add = "litefs-py app add blog --lease 20s --to :8081 --yes --replicate /srv/blog"
    refused(n1, f"{add} --replicate /srv/mine -- {WRITE} 8081", "different users", "--user")
    t.assertIn("runs as blog", said(n1, f"{add} -- {WRITE} 8081"))
    n1.succeed(asks_to_write("/srv/blog/post", 8081), "grep -x 567 /litefs/blog/host/srv/blog/post")

with subtest("data that grows in a container is reported"):
    make_image(n1, "plain:1", prepare="mkdir uploads")
    put(n1, "/srv/shop/compose.yaml", PROJECT)
    n1.succeed("cd /srv/shop; docker compose up --detach 2>&1")
    n1.wait_until_succeeds(asks_to_write("/tmp/first", 8082), timeout=60)
    said(n1, "litefs-py app add shop --compose /srv/shop --lease 20s --yes")
    both = f"{asks_to_write('/tmp/a', 8082)} && {asks_to_write('/uploads/a', 8082)}"
    n1.wait_until_succeeds(f"{both} && litefs-py app list | grep 'data grows in /uploads of'", 90)
    t.assertNotIn("grows in /tmp", said(n1, "litefs-py app list"))
