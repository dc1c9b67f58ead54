# machines: n1 n2 n3
# engines: embedded
# wants: time
# A systemd service runs on all three machines, and its deploys roll. Each version has a unit of its own.
ORDERS = """
import http.server, os, sqlite3
class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        database = sqlite3.connect("/var/lib/shop/shop.db", timeout=20, isolation_level=None)
        number = database.execute("insert into orders values (1)").lastrowid
        database.close()
        self.send_response(200)
        self.end_headers()
        machine = open("/usr/local/share/machine").read()
        self.wfile.write(f"{number} {machine} - {os.environ['VERSION']}".encode())
    def log_message(self, *_):
        pass
http.server.ThreadingHTTPServer(("127.0.0.1", 8080), Handler).serve_forever()
"""
UNIT = """
[Service]
User=www-data
StateDirectory=shop
Environment=VERSION={}
ExecStart=/usr/bin/python3 /usr/local/share/orders.py
"""
DATABASE = "/var/lib/shop/shop.db"
MIGRATION = shlex.quote(
    f'sqlite3 -cmd ".timeout 20000" {DATABASE} "insert into releases values ($VERSION)"; test $VERSION != 3'
)


def until_each_serves(version):
    for host in machines:
        answer = f"curl -sf -m 20 http://{host.name} | grep -x '[0-9]* {host.name} - {version}'"
        host.wait_until_succeeds(answer, timeout=120)


def query(statement):
    return n1.succeed(f"litefs-py barrier >&2; sqlite3 {DATABASE} '{statement}'").split()


set_up(*machines)
serve(*machines)
for host in machines:
    put(host, "/usr/local/share/orders.py", ORDERS)
    for version in (1, 2, 3):
        put(host, f"/etc/systemd/system/shop-{version}.service", UNIT.format(version))
    host.succeed("systemctl daemon-reload")
schema = "pragma journal_mode=wal; create table orders(x); create table releases(version)"
n1.succeed("systemctl start shop-1", f"runuser -u www-data sqlite3 {DATABASE} '{schema}'")
count(n1, "127.0.0.1:8080")

with subtest("each machine serves its own clients"):
    options = f"--listen :80 --to 127.0.0.1:8080 --lease 10s --release-command {MIGRATION}"
    said(n1, f"litefs-py app add shop --unit shop-1 --every-machine {options} --yes", timeout=240)
    until_each_serves(1)
    t.assertEqual(query("select * from releases"), ["1"])

loop = "while sleep 0.1; do curl -sf -m 60 http://n2 || echo failed; echo; done >> /root/orders"
n3.succeed(f"systemd-run --unit=customer sh -c '{loop}' 2>&1")

with subtest("a deploy runs the release command once, with the service's variables and data"):
    said(n1, "litefs-py app update shop --unit shop-2 --yes", timeout=240)
    until_each_serves(2)
    t.assertEqual(query("select * from releases"), ["1", "2"])

with subtest("after a release command that fails, the old version serves, and no data go back"):
    code, told = n1.execute("litefs-py app update shop --unit shop-3 --yes 2>&1", timeout=240)
    t.assertEqual(code, 69, told)
    until_each_serves(2)
    t.assertEqual(query("select * from releases"), ["1", "2", "3"])

with subtest("no request has failed, and each answered order is there once"):
    answers = n3.succeed("grep . /root/orders").splitlines()
    t.assertNotIn("failed", answers)
    numbers = [answer.split()[0] for answer in answers]
    t.assertEqual(len(numbers), len(set(numbers)))
    t.assertLessEqual(set(numbers), set(query("select rowid from orders")))
    t.assertEqual({answer.split()[-1] for answer in answers}, {"1", "2"})
