# machines: n1 n2
# engines: embedded
# wants: docker
# The plan accounts for each place, nothing stays behind unnoticed, and a standby is the same in what
# matters. n2 has containerd's image store, and n1 the classic one.

# It appends to the file of each request below /put, and otherwise reads that.
KEEPER = """
#!/usr/bin/python3
import http.server, os, signal, sys
signal.signal(signal.SIGTERM, lambda *_: os._exit(0))
class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        path = self.path.removeprefix("/put")
        if path != self.path:
            os.makedirs(os.path.dirname(path), exist_ok=True)
            with open(path, "a") as file:
                file.write("kept")
        self.send_response(200)
        self.end_headers()
        self.wfile.write(open(path, "rb").read())
    def log_message(self, *_):
        pass
http.server.HTTPServer(("", int(sys.argv[1])), Handler).serve_forever()
"""
PROGRAM = "/usr/local/bin/keeper"
UNIT = f"[Service]\nUser=zones\nExecStart=env -C /var/cache/zones {PROGRAM} 8081\n"
PROJECT = """
services:
  web:
    image: album:1
    ports: ["8082:8082"]
    volumes: ["/usr:/usr:ro", "data:/data"]
volumes:
  data:
"""
ZONES = "litefs-py app add zones --unit zones --lease 20s --replicate /srv/private/diary"
ALBUM = f"litefs-py app add album --compose /srv/album --address {ADDRESS} --lease 20s --yes"


def keeps(where, *paths):
    for path in paths:
        n1.wait_until_succeeds(f"curl -sf -m 10 http://{where}/put{path}", timeout=60)


def has(where, *paths):
    for path in paths:
        n1.wait_until_succeeds(f"curl -sf -m 10 http://{where}{path} | grep kept", timeout=60)


def move(name, node):
    until_running(n1, name, standbys=1)
    t.assertIn(f"running on {node.name}", said(n1, f"litefs-py app move {name} --to {node.name}"))


def make_album(node, version):
    changes = [f'CMD ["{PROGRAM}", "8082"]', "USER 1000:1000"]
    prepare = f"install -d -o 1000 -g 1000 data app; echo {version} > version"
    make_image(node, f"album:{version}", *changes, prepare=prepare)


set_up(n1, n2)
put(n2, "/etc/docker/daemon.json", '{"features": {"containerd-snapshotter": true}}')
n2.succeed("systemctl restart docker")
serve(n2)
for number, node in enumerate(machines, 567):
    put(node, PROGRAM, KEEPER)
    put(node, "/etc/systemd/system/zones.service", UNIT)
    node.succeed(
        f"chmod +x {PROGRAM}; useradd --system --uid {number} zones",
        "install -d -m 775 -g zones /var/cache/zones; install -d -o zones /var/cache/pictures",
        "install -d -m 1733 /var/lib/web/sessions /var/lib/web/carts",
    )
n1.succeed("install -d -o zones -m 700 /srv/private; install -d -o zones /srv/private/diary")
n1.succeed("systemctl start zones")
KEPT = ["/var/cache/zones/key", "/var/lib/web/sessions/ada", "/srv/private/diary/monday"]
keeps("n1:8081", *KEPT, "/var/cache/pictures/small")

with subtest("a service is refused until each directory with its files is decided"):
    refused(n1, f"{ZONES} --yes", "write to /var/cache/pictures, /var/lib/web/sessions;", "--local")

with subtest("a terminal gets the questions, and the working directory needs none"):
    told = said(n1, rf"printf 'l\nr\ny\nn\n' | script -qec '{ZONES}' /dev/null", timeout=240)
    t.assertRegex(told, r"(?s)Replicated.*/var/cache/zones.*Not replicated.*/var/cache/pictures")
    t.assertRegex(told, r"(?s)later are reported.*/var/lib/web/carts")

with subtest("the standby has the files, and the owners and modes of their parents"):
    move("zones", n2)
    has("n2:8081", *KEPT)
    t.assertEqual(n2.succeed("stat -c '%U %a' /srv/private").strip(), "zones 700")
    n2.fail("runuser -u nobody -- cat /srv/private/diary/monday 2>&1")
    n1.succeed("chmod 755 /srv/private")
    until_listed(n1, "n1 is no standby: its /srv/private would open the data to all users")
    n1.succeed("chmod 700 /srv/private")

with subtest("an old program does not start on the data of a newer one"):
    n2.succeed(f"echo '# version 2' >> {PROGRAM}")
    until_listed(n1, f"n1 is no standby: its {PROGRAM} is not the program that has run last")
    n1.succeed(f"echo '# version 2' >> {PROGRAM}")
    until_running(n1, "zones", standbys=1)

with subtest("a directory that was empty can be written, and its first file stops planned moves"):
    keeps("n2:8081", "/var/lib/web/carts/ada")
    until_listed(n1, "it keeps files in /var/lib/web/carts")
    for command in ("move zones", "drain n2", "update zones --replicate /var/lib/web/carts --yes"):
        refused(n1, f"litefs-py app {command}", "/var/lib/web/carts", "--replicate")
    said(n2, "litefs-py app update zones --replicate /var/lib/web/carts --yes", timeout=240)
    move("zones", n1)
    has("n1:8081", "/var/lib/web/carts/ada")
    said(n1, "litefs-py app remove zones --yes")

with subtest("the uploads of a container are refused, and survive an addition that fails"):
    make_album(n1, 1)
    put(n1, "/srv/album/compose.yaml", PROJECT)
    n1.succeed("cd /srv/album; docker compose up --detach 2>&1")
    keeps("n1:8082", "/data/rows", "/app/uploads/photo")
    n1.succeed("cd /srv/album; docker compose restart 2>&1")
    refused(n1, ALBUM, "--replicate /app/uploads")
    failing = f"{ALBUM} --local /app/uploads --health-command false --start-timeout 2s"
    t.assertIn("runs again as it did before", n1.fail(f"{failing} 2>&1", timeout=240))
    keeps("n1:8082", "/app/uploads/second")
    has("n1:8082", "/app/uploads/photo")

with subtest("they are replicated, and the original container stays"):
    n1.succeed("cd /srv/album; docker compose restart 2>&1")
    keeps("n1:8082", "/tmp/scratch")
    told = said(n1, f"{ALBUM} --replicate /app/uploads", timeout=240)
    original = told.split("the container album-web-1: ")[1].split()[0]
    n1.succeed(f"docker cp {original}:/tmp/scratch - | grep -a kept")

with subtest("the image is the same in both stores"):
    for node in (n2, n1, n2):
        move("album", node)
        has(f"{ADDRESS}:8082", "/data/rows", "/app/uploads/photo", "/app/uploads/second")
    keeps(f"{ADDRESS}:8082", "/app/uploads/third")

with subtest("neither a move nor an update drops what a container has gained"):
    listed = "litefs-py app list | grep 'data grows in /app/avatars'"
    n1.wait_until_succeeds(f"curl -sf {ADDRESS}:8082/put/app/avatars/ada && {listed}", timeout=90)
    for command in ("move album", "update album --yes"):
        refused(n1, f"litefs-py app {command}", "/app/avatars", "--replicate")
    said(n2, "litefs-py app update album --replicate /app/avatars --yes", timeout=240)
    move("album", n1)
    has(f"{ADDRESS}:8082", "/app/avatars/ada", "/app/uploads/third")

with subtest("an image with a tag of its own expires"):
    approvals = "curl -s --unix-socket /run/litefs-py/api.sock http://localhost/approvals"
    for version in (2, 3):
        expired = json.loads(n1.succeed(approvals))["album"]["definition"]
        make_album(n1, version)
        put(n1, "/srv/album/compose.yaml", PROJECT.replace("album:1", f"album:{version}"))
        said(n1, "litefs-py app update album --yes", timeout=240)
        until_running(n1, "album", standbys=1)
    n1.succeed(f"rm -f /litefs/.litefs-py-apps/album/{expired}")
    # Each installation looks at the images, as the service does by itself every two minutes.
    said(n1, "litefs-py app update album --stop-timeout 11s --yes", timeout=240)
    for node in machines:
        node.wait_until_fails("docker image inspect album:2", timeout=200)
    has(f"{ADDRESS}:8082", "/app/avatars/ada", "/app/uploads/photo")
