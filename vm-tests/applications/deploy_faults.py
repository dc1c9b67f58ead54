# machines: n1 n2 n3
# engines: embedded
# wants: docker
# A project and a service go through good, broken and slow updates and rollbacks, while their commands and machines die at
# random steps. A client counts all the time. LITEFS_PY_SEED repeats a run, and LITEFS_PY_ROUNDS sets its length.
import os
import random

PROJECT = """
services:
  web:
    image: counter:latest
    restart: always
    ports: ["8081:8080"]
    volumes: ["/usr:/usr:ro", "./data:/data"]
    healthcheck: {test: [CMD, sh, /check], interval: 1s, start_period: 60s}
"""
SERVICE = """
[Service]
ExecStart=/usr/bin/python3 /usr/local/share/counter.py /var/lib/tally
StateDirectory=tally
"""
PLACES = {"shop": f"{ADDRESS}:8081", "tally": "192.168.1.51:8080"}
CHECKS = {"good": "true", "broken": "false", "slow": "sleep 4"}
seed = int(os.environ.get("LITEFS_PY_SEED", random.randrange(10**6)))
chance = random.Random(seed)


def make_version(node, kind, number):
    command = 'CMD ["python3", "/usr/local/share/counter.py", "/data"]'
    changes = command, "ENV PATH=/usr/bin", f"ENV VERSION={kind}{number}"
    make_image(node, "counter:latest", *changes, prepare=f"echo '{CHECKS[kind]}' > check")


def deploy(node, name, kind, number):
    """The arguments of `litefs-py app`."""
    if kind == "rollback":
        return f"rollback {name} --keep-data"
    if name == "shop":
        make_version(node, kind, number)
        return "update shop --force --start-timeout 20s"
    return f"update tally --start-timeout 20s --health-command '{CHECKS[kind]} # {number}'"


def history(name):
    return json.loads(n3.succeed(f"litefs-py app history {name} --json"))


set_up(n1, n2, n3)
n1.log(f"LITEFS_PY_SEED={seed}")
n1.succeed("litefs-py config set backup.targets file:///share")
for node in machines:
    put(node, "/etc/systemd/system/tally.service", SERVICE)
serve(n2, n3)
make_version(n1, "good", 0)
put(n1, "/srv/shop/compose.yaml", PROJECT)
n1.succeed("cd /srv/shop; docker compose up --detach --wait 2>&1", "systemctl start tally")
count(n3, "n1:8080")
said(n1, f"litefs-py app add shop --compose /srv/shop --address {ADDRESS} --lease 10s --yes")
said(n1, "litefs-py app add tally --unit tally --address 192.168.1.51 --lease 10s --yes")
for name, where in PLACES.items():
    keep_counting(n3, name, where)
    said(n1, f"litefs-py app {deploy(n1, name, 'good', 1)} --yes", timeout=240)

for number in range(2, 2 + int(os.environ.get("LITEFS_PY_ROUNDS", 12))):
    name, node = chance.choice(list(PLACES)), chance.choice([n1, n2])
    kind = chance.choice([*CHECKS, "rollback"])
    fault = chance.choice(["nothing", "the command", n1, n2])
    with subtest(f"{number}: {name} {kind} from {node.name}; {getattr(fault, 'name', fault)} dies"):
        arguments = deploy(node, name, kind, number)
        node.succeed(f"systemd-run --unit=deploy-{number} litefs-py app {arguments} --yes 2>&1")
        # This chooses the step at which the fault strikes.
        time.sleep(chance.uniform(0, 10))
        if fault == "the command":
            node.execute(f"systemctl kill --signal=KILL deploy-{number} 2>&1")
        elif fault != "nothing":
            fault.crash()
        if fault is not node:
            node.wait_until_fails(f"systemctl is-active deploy-{number}", timeout=400)
        retry(lambda _, name=name: history(name)["operation"] is None, 300)
        if fault in (n1, n2):
            fault.start()
        for each, where in PLACES.items():
            until_running(n3, each, standbys=2, timeout=240)
            t.assertFalse([it for it in versions_counted(n3, each, where) if "broken" in it])
n3.log(n3.succeed("litefs-py app history shop; litefs-py app history tally"))
