# machines: n1 n2 n3
# engines: embedded
# wants: docker
# A project and a service go through good, broken and slow updates and rollbacks, while their commands and machines die at
# random steps. Clients count all the time: at the floating addresses, and at a machine's own. The backup has
# up to two targets. LITEFS_PY_SEED repeats a run, and LITEFS_PY_ROUNDS sets its length.
import os
import random

PROJECT = """
services:
  web:
    image: counter:latest
    restart: always
    ports: ["8081:8080"]
    env_file: web.env
    volumes: ["/usr:/usr:ro", "./data:/data", "./bound:/bound:ro"]
    healthcheck: {test: [CMD-SHELL, 'sh /check && sh /bound && $$CHECK'], interval: 1s, start_period: 60s}
"""
SERVICE = """
[Service]
ExecStart=/usr/bin/python3 /usr/local/share/counter.py /var/lib/tally
StateDirectory=tally
"""
PLACES = {"shop": f"{ADDRESS}:8081", "tally": "192.168.1.51:8080"}
CHECKS = {"good": "true", "broken": "false", "slow": "sleep 4"}
CHANGES = ["image", "variable", "file"]
TARGETS = ["[]", "file:///share/a", '[{"url": "file:///share/a"}, {"url": "file:///share/b"}]']
seed = int(os.environ.get("LITEFS_PY_SEED", random.randrange(10**6)))
chance = random.Random(seed)


def make_version(node, kind, number, change="image"):
    """Only one of the image, the variables and a bound file decides whether the release passes."""
    check = {part: CHECKS[kind if part == change else "good"] for part in CHANGES}
    put(node, "/srv/shop/web.env", f"VERSION={kind}{number}\nCHECK={check['variable']}")
    put(node, "/srv/shop/bound", check["file"])
    command = 'CMD ["python3", "/usr/local/share/counter.py", "/data"]'
    if (
        change == "image"
        or node.execute("docker run --rm -v /usr:/usr:ro counter:latest sh /check")[0]
    ):
        prepare = f"echo '{check['image']}' > check"
        make_image(node, "counter:latest", command, "ENV PATH=/usr/bin", prepare=prepare)


def deploy(node, name, kind, number):
    """The arguments of `litefs-py app`."""
    if kind == "rollback":
        return f"rollback {name} --keep-data --force"
    if name == "shop":
        make_version(node, kind, number, chance.choice(CHANGES))
        return "update shop --force --start-timeout 20s"
    return f"update tally --start-timeout 20s --health-command '{CHECKS[kind]} # {number}'"


def history(name):
    return json.loads(n3.succeed(f"litefs-py app history {name} --json"))


set_up(n1, n2, n3)
n1.log(f"LITEFS_PY_SEED={seed}")
targets = chance.choice(TARGETS)
n1.succeed(f"mkdir /share/a /share/b; litefs-py config set backup.targets '{targets}'")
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
keep_counting(n3, "direct", "n1:8081")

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
        # Without a backup, only the machine of the command has the data from before.
        if targets != "[]":
            retry(lambda _, name=name: history(name)["operation"] is None, 300)
        if fault in (n1, n2):
            fault.start()
        retry(lambda _, name=name: history(name)["operation"] is None, 300)
        for each, where in PLACES.items():
            until_running(n3, each, standbys=2, timeout=240)
            t.assertFalse([it for it in versions_counted(n3, each, where) if "broken" in it])
        direct = versions_counted(n3, "direct", PLACES["shop"])
        t.assertFalse([it for it in direct if "broken" in it])
n3.log(n3.succeed("litefs-py app history shop; litefs-py app history tally"))
