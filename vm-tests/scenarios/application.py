# machines: n1 n2 n3
# engines: embedded
# A systemd service with Restart=always runs under a guard on n1 and n2. n3 only votes, and is the client, which knows
# nothing but the floating address.
URL = "http://192.168.1.50:3000"
# It counts in memory, so a second instance would write a number twice.
SERVER = """
import http.server, os, socket, socketserver, sqlite3
database = sqlite3.connect("/litefs/web/counts.db", timeout=20, isolation_level=None)
database.execute("create table if not exists counts(n)")
count = database.execute("select count(*) from counts").fetchone()[0]
class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        global count
        database.execute("insert into counts values (?)", (count + 1,))
        count += 1
        self.send_response(200)
        self.end_headers()
        self.wfile.write(f"{socket.gethostname()} {os.getpid()} {count}".encode())
socketserver.TCPServer.allow_reuse_address = True
socketserver.TCPServer(("127.0.0.1", 3001), Handler).serve_forever()
"""
SERVICE = """
[Service]
ExecStart=$(command -v python3) /root/web.py
Restart=always
[Install]
WantedBy=multi-user.target
"""
RUN = "run web --data /litefs/web --unit web.service --listen :3000 --to 127.0.0.1:3001 --address 192.168.1.50/24"
# The unit of docs/applications/run.md.
GUARD = f"""
[Unit]
Requires=litefs-py.target
After=litefs-py.target
StartLimitIntervalSec=0
[Service]
Type=notify
Environment=PATH=$PATH
ExecStart=$(command -v litefs-py) {RUN}
ExecStopPost=-systemctl stop --no-block web.service
ExecStopPost=-systemctl kill --signal=KILL web.service
WatchdogSec=10
KillMode=mixed
Restart=always
RestartSec=1
"""
answered: list[int] = []


def install(node):
    node.succeed(
        f"cat > /root/web.py <<'END'\n{SERVER}\nEND",
        f"cat > /run/systemd/system/web.service <<END\n{SERVICE}\nEND",
        f"cat > /run/systemd/system/web-guard.service <<END\n{GUARD}\nEND",
        "systemctl daemon-reload",
    )


def start_guard(node):
    node.succeed("systemctl start web-guard", timeout=60)
    n3.wait_until_succeeds(
        f"litefs-py app list | grep -E '^ *web +running .*{node.name}'", timeout=60
    )


def answer(other_than="none"):
    """The machine and the process that answer."""
    said = n3.wait_until_succeeds(f"curl -sf -m 2 {URL} | grep -v '{other_than}'", timeout=60)
    name, pid, count = said.split()
    # An instance that lacks an answered row would answer that number again.
    t.assertEqual(int(count) > max(answered, default=0), True, f"{count} after {answered}")
    answered.append(int(count))
    return {"n1": n1, "n2": n2}[name], pid


start_all()
form(n1, n2, n3)
for node in (n1, n2):
    install(node)

with subtest("a service that starts at boot is refused"):
    n1.succeed("systemctl enable --runtime web")
    n1.succeed(
        f"(timeout 30 litefs-py {RUN} 2>&1 || true) | grep 'run systemctl disable web.service'"
    )
    n1.succeed("systemctl disable --runtime web")

with subtest("it runs on one machine, and cannot be started by hand on the other"):
    for node in (n1, n2):
        start_guard(node)
    holder, pid = answer()
    standby = n2 if holder is n1 else n1
    standby.execute("systemctl start web")
    standby.fail("systemctl is-active web")

with subtest("after a crash, it runs again"):
    holder.succeed("systemctl kill --signal=KILL web")
    holder, pid = answer(other_than=f"^{holder.name} {pid} ")

with subtest("it is moved"):
    standby = n2 if holder is n1 else n1
    n3.succeed(f"litefs-py app move web --to {standby.name}", timeout=70)
    holder.fail("systemctl is-active web")
    holder, pid = answer(other_than=f"^{holder.name} ")

with subtest("it ends with its guard"):
    holder.succeed("systemctl kill --signal=KILL web-guard")
    holder.wait_until_succeeds(f"test ! -e /proc/{pid}", timeout=30)
    holder, pid = answer()

with subtest("its machine loses its power"):
    holder.crash()
    answer(other_than=f"^{holder.name} ")

n3.wait_until_succeeds("litefs-py barrier", timeout=60)
query = "select count(*) >= 5, count(*) - count(distinct n) from counts"
t.assertEqual(sql(n3, query, "web/counts.db"), "1|0")
