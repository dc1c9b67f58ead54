# machines: n1 n2
# engines: embedded
# wants: docker
# A release fetches a job by a connection of its own, acknowledges it, and fails. The job has to stay.

# With arguments, it fetches one job from that queue, and exits. Without a queue, it writes what no client has asked for.
WORKER = """
import os, socket, sys
data, *queue = sys.argv[1:]
if not queue:
    os.execv(sys.executable, [sys.executable, "/usr/local/share/counter.py", data])
protocol, host, job = queue
with socket.socket(type=socket.SOCK_DGRAM if protocol == "udp" else socket.SOCK_STREAM) as connection:
    if protocol != "none":
        host, _, port = host.partition(":")
        connection.connect((host, int(port or 9000)))
        connection.settimeout(1 if protocol == "udp" else None)
    while protocol != "none":
        connection.send(job.encode())
        try:
            job = connection.recv(100).decode()
            break
        except TimeoutError:
            pass
    with open(f"{data}/{job}", "w") as file:
        os.fsync(file.fileno())
sys.exit(1)
"""
QUEUE = """
import socketserver, threading
class Stream(socketserver.BaseRequestHandler):
    def handle(self):
        self.request.send(self.request.recv(100))
class Datagram(socketserver.BaseRequestHandler):
    def handle(self):
        self.request[1].sendto(self.request[0], self.client_address)
threading.Thread(target=socketserver.UDPServer(("", 9000), Datagram).serve_forever).start()
socketserver.ThreadingTCPServer(("", 9000), Stream).serve_forever()
"""
# It publishes no port, as behind a tunnel.
PROJECT = """
services:
  web:
    image: plain:1
    command: python3 /usr/local/share/worker.py /data {arguments}
    volumes: [/usr:/usr:ro, ./data:/data]
    {network}
networks: {{new: {{}}, edge: {{external: true}}}}
"""
UNIT = "[Service]\nStateDirectory=tally\nExecStart=python3 /usr/local/share/worker.py /var/lib/tally {}\n"
SERVE_QUEUE = "python3 /usr/local/share/jobs.py"
DATA = {"shop": "/litefs/shop/project/data", "tally": "/litefs/tally/host/var/lib/tally"}


def update(name, arguments="", network=""):
    if name == "shop":
        put(n1, "/srv/shop/compose.yaml", PROJECT.format(arguments=arguments, network=network))
    else:
        put(n1, "/etc/systemd/system/tally.service", UNIT.format(arguments))
        n1.succeed("systemctl daemon-reload")
    code, told = n1.execute(f"litefs-py app update {name} --yes 2>&1", timeout=240)
    n1.log(told)
    return code, told


def keeps_job(name, queue, job, network=""):
    with subtest(f"{name} fetches a job {job}"):
        code, told = update(name, f"{queue} {job}", network)
        t.assertEqual(code, 79, told)
        t.assertRegex(told, "(?s)If it connects to anything but itself.*nothing was taken back")
        n1.wait_until_succeeds(f"test -e {DATA[name]}/{job}", timeout=30)
        t.assertEqual(update(name)[0], 0)


set_up(n1)
for node in machines:
    node.wait_for_unit("multi-user.target", timeout=120)
    put(node, "/usr/local/share/jobs.py", QUEUE)
    node.succeed(f"systemd-run {SERVE_QUEUE} 2>&1")
put(n1, "/usr/local/share/worker.py", WORKER)
make_image(n1, "plain:1", "ENV PATH=/usr/bin")
put(n1, "/srv/shop/compose.yaml", PROJECT.format(arguments="", network=""))
put(n1, "/etc/systemd/system/tally.service", UNIT.format(""))
n1.succeed(
    "docker network create edge",
    f"docker run -d --name jobs --network edge -p 192.168.1.1:9001:9000 -v /usr:/usr:ro plain:1 {SERVE_QUEUE}",
    "cd /srv/shop; docker compose up --detach 2>&1",
    "systemctl start tally",
)
count(n1, "n1:8080")
n1.wait_until_succeeds("test -e /srv/shop/data/counts.db", timeout=60)
said(n1, "litefs-py app add shop --compose /srv/shop --lease 10s --yes")
said(n1, "litefs-py app add tally --unit tally --lease 10s --yes")

for name in DATA:
    with subtest(f"{name} fails without any contact, so its data go back"):
        t.assertIn("equal those at the stop", update(name, "none none unasked")[1])
        n1.fail(f"test -e {DATA[name]}/unasked")
        t.assertEqual(update(name)[0], 0)

keeps_job("shop", "tcp 192.168.1.2", "from-another-machine")
keeps_job("shop", "udp 192.168.1.2", "in-a-new-network", "networks: [new]")
keeps_job("shop", "tcp 192.168.1.1", "from-its-machine")
keeps_job("shop", "tcp jobs", "from-a-neighbour", "networks: [edge]")
keeps_job("tally", "tcp 192.168.1.2", "from-another-machine")
keeps_job("tally", "tcp 192.168.1.1:9001", "from-a-container")
