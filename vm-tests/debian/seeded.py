# machines: n1 n2 n3 laptop
# guests: n1 n2 n3
# engines: embedded
# Three blank machines with different hardware boot the disk image and one seed, on a network without DHCP. Nobody logs
# in to them until their application has failed over. The laptop is a container, which makes the seed and is the client.
import re
import subprocess

NODES = (n1, n2, n3)
laptop = machines[3]
FLOATING = "192.168.1.50"
# The time for each step of the emulated machines.
PATIENCE = 1200
KEY = n1.container.key
# There is no registry, so the image has only the program, and gets Python from the machine. The timeouts are long,
# because the emulated machines pause for seconds.
FILES = {
    "cluster.yml": f"""
cluster: home
machines:
  - {{name: n1, address: 192.168.1.1/24, mac: "{n1.container.mac(1)}"}}
  - {{name: n2, address: 192.168.1.2/24, mac: "{n2.container.mac(1)}"}}
  - {{name: n3, address: 192.168.1.3/24, mac: "{n3.container.mac(1)}"}}
ssh_keys: ["{KEY.with_suffix(".pub").read_text().strip()}"]
applications:
  notes: {{compose: ./notes/compose.yaml, address: {FLOATING}/24, lease: 30s, start_timeout: 10m}}
  files:
    command: [/usr/bin/python3, -m, http.server, --bind, 127.0.0.1, --directory, /usr/share/common-licenses, "8001"]
    listen: ":8000"
    to: "127.0.0.1:8001"
    lease: 30s
    start_timeout: 10m
settings:
  raft: {{heartbeat: 500ms, election_timeout_min: 3s, election_timeout_max: 6s}}
""",
    "notes/Dockerfile": """
FROM scratch
COPY notes.py /
CMD ["/usr/bin/python3", "/notes.py"]
""",
    "notes/compose.yaml": """
services:
  web:
    build: .
    init: true
    restart: always
    ports: ["80:8080"]
    volumes: ["data:/data", "/usr:/usr:ro", "/usr/lib:/lib:ro", "/usr/lib64:/lib64:ro", "/etc/hostname:/machine:ro"]
volumes:
  data:
""",
    # It stores the path of a POST, and answers each request with its machine and all that it has stored.
    "notes/notes.py": """
import http.server, socketserver, sqlite3
database = sqlite3.connect("/data/notes.db", timeout=60, isolation_level=None)
database.execute("create table if not exists notes(text primary key)")
class Handler(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        database.execute("insert or ignore into notes values (?)", (self.path[1:],))
        self.do_GET()
    def do_GET(self):
        notes = [text for (text,) in database.execute("select text from notes order by rowid")]
        self.send_response(200)
        self.end_headers()
        self.wfile.write(" ".join([open("/machine").read().strip(), *notes]).encode())
socketserver.TCPServer(("", 8080), Handler).serve_forever()
""",
}


def shown(node, pattern, since=0):
    """Waits until the serial console shows a pattern, after its first `since` characters."""
    retry(lambda _last: re.search(pattern, node.container.console()[since:]), PATIENCE)


def ask(url, method="GET"):
    """Repeats a request until it succeeds. The pause spares the emulated machines."""
    request = f"curl -sf --connect-timeout 2 -m 30 -X {method} {url}"
    return laptop.wait_until_succeeds(f"{request} || {{ sleep 1; false; }}", timeout=PATIENCE)


def notes(new=None):
    """Returns the machine that runs the application, and its notes."""
    name, *texts = ask(f"http://{FLOATING}/{new or ''}", "POST" if new else "GET").split()
    return next(node for node in NODES if node.name == name), texts


def host_key(node):
    scan = ["ssh-keyscan", "-T", "60", "-t", "ed25519", address(node)]
    return subprocess.run(scan, capture_output=True, text=True, check=True).stdout.split()[-1]


with subtest("the laptop makes the seed"):
    for path, text in FILES.items():
        laptop.succeed(f"mkdir -p /root/notes; printf %s {shlex.quote(text)} > /root/{path}")
    laptop.log(laptop.succeed("cd /root; litefs-py seed cluster.yml 2>&1"))
    seed = laptop.container.root / "root/seed/seed.iso"

with subtest("the machines boot, and one that has no seed says how to give it one"):
    n1.container.build("virtio", "virtio-net-pci", KEY)
    n1.container.insert(seed, "cd")
    n2.container.build("sata", "e1000e", KEY)
    n2.container.by_uefi()
    n2.container.insert(seed, "usb")
    n3.container.build("nvme", "rtl8139", KEY)
    start_all()
    shown(n3, rf"(?s)It needs a seed.*{n3.container.mac(1)} no address")
    shown(n1, r"(?s)not in a cluster yet\.\s+Seed: .{0,400}\bn3\b")

with subtest("it gets the stick, and the applications come up"):
    n3.container.insert(seed, "usb")
    t.assertEqual(notes("first")[1], ["first"])
    for node in NODES:
        t.assertIn("Apache License", ask(f"http://{address(node)}:8000/Apache-2.0"))
        shown(node, rf"ssh -L 8008:127\.0\.0\.1:8008 root@{address(node)}\s")
    shown(n2, r"Application notes .*: running on n., standbys: n.,n.")

with subtest("the application's machine loses its power, and another one has the data"):
    lost, texts = notes("second")
    t.assertEqual(texts, ["first", "second"])
    key_before = host_key(lost)
    seen = {node: len(node.container.console()) for node in NODES}
    lost.crash()
    heir, texts = notes("third")
    t.assertEqual(texts, ["first", "second", "third"])
    t.assertIsNot(heir, lost)
    verdict = (
        rf"Safety: AT RISK\s+  .*{lost.name}(.*\n)+Application notes .*: running on {heir.name}"
    )
    shown(heir, verdict, seen[heir])

with subtest("the machine comes back without the seed, from a USB disk"):
    lost.container.remove_seed()
    lost.container.build("usb", "e1000", KEY)
    lost.start()
    shown(lost, rf"cluster home, node {lost.name}: ", seen[lost])
    t.assertIn("Apache License", ask(f"http://{address(lost)}:8000/Apache-2.0"))
    t.assertEqual(host_key(lost), key_before)

with subtest("the seed's key opens each machine, which is complete and has room"):
    for node in NODES:
        t.assertEqual(node.succeed("hostname").strip(), node.name)
        # A run of the console may have taken too long, which the next one repairs.
        node.wait_until_succeeds("! systemctl --failed --no-legend | grep .", timeout=300)
        t.assertGreater(int(node.succeed("df --output=avail -m / | tail -n 1")), 7500)
        node.fail("grep -rsF 169.254.169.254 /var/log/cloud-init.log")
        t.assertEqual(
            node.succeed("awk -F: '$7 ~ /sh$/ { print $1 }' /etc/passwd").split(), ["root"]
        )
        node.fail("ls /etc/systemd/network/*cloud-init*")
        node.succeed("test -x /sbin/mount.nfs", "test -x /sbin/mount.cifs")
        node.succeed("nft list chain inet filter output | grep 'skuid != 0 jump metadata'")
        screen = node.succeed("cat /etc/issue.d/*").replace(r"\e[H\e[J", "").splitlines()
        node.log("\n".join([node.succeed("systemd-analyze; lsblk -dno NAME,TRAN"), *screen]))
        t.assertLess(len(screen), 24)
        t.assertLess(max(map(len, screen)), 80)
        node.succeed("systemctl stop litefs-py-console.timer")
    t.assertEqual(len({node.succeed("cat /etc/machine-id") for node in NODES}), 3)
    t.assertEqual(len({host_key(node) for node in NODES}), 3)
    n2.succeed("test -d /sys/firmware/efi")
    lost.succeed("lsblk -dno TRAN | grep usb")

with subtest("a restart of the firewall keeps the applications' ports open, and others closed"):
    heir.succeed("systemctl reload nftables", "systemctl restart nftables")
    t.assertEqual(notes()[1], ["first", "second", "third"])
    laptop.succeed(f"curl -sf -m 30 -o /dev/null http://{address(heir)}:8000")
    heir.succeed("systemd-run --unit=heard python3 -m http.server 9999")
    heir.wait_until_succeeds("curl -sf -o /dev/null http://127.0.0.1:9999", timeout=120)
    laptop.fail(f"nc -z -w 5 {address(heir)} 9999")

with subtest("a container reaches the network, and the published ports of its own machine"):

    def connects(_last):
        # The application may move if its emulated machine pauses for too long.
        host = notes()[0]
        other = next(node for node in NODES if node is not host)
        targets = [(address(other), 22), (FLOATING, 80)]
        program = f"import socket; [socket.create_connection(each, 30) for each in {targets}]"
        inside = f"docker exec notes-web-1 /usr/bin/python3 -c {shlex.quote(program)}"
        return host.execute(inside)[0] == 0

    retry(connects, PATIENCE)
