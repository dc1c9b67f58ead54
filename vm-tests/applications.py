# What the scenarios about added applications and Compose projects share. It follows prelude.py.
import json
import textwrap
import time

ADDRESS = "192.168.1.50"
# It counts in memory, so a second instance would write a number twice. It answers with the count, its machine and the
# client's address, over HTTP on port 8080 and over UDP on port 8053.
COUNTER = """
import http.server, os, signal, socket, sqlite3, sys, threading
signal.signal(signal.SIGTERM, lambda *_: os._exit(0))
database = sqlite3.connect(sys.argv[1] + "/counts.db", timeout=20, isolation_level=None)
database.execute("pragma journal_mode=wal")
database.execute("create table if not exists counts(n unique)")
count = database.execute("select count(*) from counts").fetchone()[0]
print("the counter starts at", count, flush=True)
def said(client):
    machine = open("/usr/local/share/machine").read().strip()
    return f"{count} {machine} {client[0]} {os.environ.get('VERSION', '1')}".encode()
class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        global count
        database.execute("insert into counts values (?)", (count + 1,))
        count += 1
        self.send_response(200)
        self.end_headers()
        self.wfile.write(said(self.client_address))
    def log_message(self, *_):
        pass
def answer_udp():
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as udp:
        udp.bind(("", 8053))
        while client := udp.recvfrom(100)[1]:
            udp.sendto(said(client), client)
threading.Thread(target=answer_udp, daemon=True).start()
class Server(http.server.socketserver.TCPServer):
    allow_reuse_address = True
Server(("", 8080), Handler).serve_forever()
"""


def put(node, path, text):
    text = shlex.quote(textwrap.dedent(text).lstrip("\n"))
    node.succeed(f"mkdir -p \"$(dirname '{path}')\"; printf %s {text} > '{path}'")


def set_up(*nodes):
    """Forms the cluster, and gives each machine the counter and its own name where containers can see them."""
    start_all()
    form(*nodes)
    for node in nodes:
        put(node, "/usr/local/share/counter.py", COUNTER)
        put(node, "/usr/local/share/machine", node.name)


def make_image(node, name, *changes, prepare="true"):
    """Makes an image of a few kilobytes. Its containers get their programs from the machine, by `/usr:/usr:ro`."""
    options = " ".join(f"--change {shlex.quote(change)}" for change in changes)
    node.wait_for_unit("docker.service", timeout=120)
    node.succeed(
        "cd $(mktemp -d); chmod 755 .; mkdir etc usr; mkdir -m 1777 tmp; "
        "for name in bin lib lib64; do ln -s usr/$name $name; done; "
        f"echo 'app:x:1000:1000::/data:/bin/sh' > etc/passwd; {prepare}; "
        f"tar -c . | docker import {options} - {name}"
    )


def make_s6_image(node, name, command, prepare="true"):
    """s6 is process 1, and runs the command as user 1000. The image declares /data as a volume."""
    script = shlex.quote(f"#!/bin/sh\nexec s6-applyuidgid -u 1000 -g 1000 {command}\n")
    service = (
        f"mkdir -p service/app; printf %s {script} > service/app/run; chmod +x service/app/run"
    )
    data = "install -d -o 1000 -g 1000 data"
    changes = ['CMD ["s6-svscan", "/service"]', "VOLUME /data", "ENV PATH=/usr/bin:/usr/sbin"]
    make_image(node, name, *changes, prepare=f"{service}; {data}; {prepare}")


def application(node, name):
    listed = json.loads(node.succeed("litefs-py app list --json"))
    return next((each for each in listed if each["name"] == name), {})


def until_running(node, name, standbys, timeout=120):
    """Returns the machine on which the application runs."""
    seen = {}

    def is_so(last):
        seen.update(application(node, name))
        if last:
            node.log(node.succeed("litefs-py app list"))
        return seen.get("state") == "running" and len(seen["standbys"]) == standbys

    retry(is_so, timeout_seconds=timeout)
    return next(machine for machine in machines if machine.name == seen["node"])


def is_covered(node, path):
    """A backup of a usual path fails on a machine that does not run the application, and so does a write."""
    t.assertIn("does-not-run-the-application", node.fail(f"tar -c {path} 2>&1 >/dev/null"))
    node.fail(f"touch {path}/new 2>&1")


def until_listed(node, text, timeout=60):
    def is_so(last):
        listed = node.execute("litefs-py app list")[1]
        if last:
            node.log(listed)
        return text in listed

    retry(is_so, timeout_seconds=timeout)


def count(client, where=f"{ADDRESS}:8080", other_than="none"):
    """Returns the count, the machine that answers, the client's address as it sees it, and the version."""
    said = client.wait_until_succeeds(
        f"curl -sf -m 2 http://{where} | grep -vw {other_than}", timeout=90
    ).split()
    return int(said[0]), *said[1:]


def keep_counting(client, name, where):
    """Asks the counter all the time, and keeps its answers."""
    loop = (
        f"while sleep 0.1; do curl -sf -m 60 http://{where} && echo; done >> /root/counted-{name}"
    )
    client.succeed(f"systemd-run --unit=counting-{name} sh -c '{loop}' 2>&1")


def versions_counted(client, name, where):
    """Checks that no count was answered twice, so none was lost. Returns the versions that have answered."""
    lines = client.succeed(f"grep . /root/counted-{name}").splitlines()
    answers = [words for words in map(str.split, lines) if len(words) == 4]
    numbers = [int(words[0]) for words in answers] + [count(client, where)[0]]
    t.assertEqual(numbers, sorted(set(numbers)))
    return {words[3] for words in answers}


def refused(node, command, *words):
    """Checks that a command fails with one line that has these words."""
    code, output = node.execute(f"timeout 60 {command} 2>&1 >/dev/null")
    t.assertTrue(64 <= code <= 78, f"{command}: {code} {output}")
    t.assertEqual(len(output.splitlines()), 1, output)
    for word in words:
        t.assertIn(word, output)


def cannot_start(node, command):
    """Docker takes the start of a container for a success until it has noticed that the container is dead."""
    node.wait_until_succeeds('test -z "$(docker ps --quiet)"', timeout=60)
    t.assertIn("only-litefs-py-starts", node.fail(f"({command}) 2>&1"))


def said(node, command, timeout=120):
    """Runs a command that has to succeed, and keeps all that it prints in the scenario's log."""
    output = node.succeed(f"{command} 2>&1", timeout=timeout)
    node.log(f"$ {command}\n{output}")
    return output


def serve(*nodes):
    for node in nodes:
        node.succeed("systemctl enable --now litefs-py-apps 2>&1")


def seconds_of(work):
    began = time.monotonic()
    work()
    return time.monotonic() - began
