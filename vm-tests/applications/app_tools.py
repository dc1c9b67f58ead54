# machines: n1 n2
# engines: embedded
# wants: docker
# The tools of an ordinary week on a project, a service and a command: exec, restart, clones, layers and stored definitions.
PROJECT = """
services:
  web:
    image: shop:latest
    container_name: shop
    ports: ["8080:8080"]
    volumes: ["/usr:/usr:ro", "data:/data", "./shop.conf:/shop.conf", "/var/lib/store:/var/lib/store:ro"]
  worker: {image: "shop:latest", command: sleep 100000, init: true, volumes: ["/usr:/usr:ro"], profiles: [tools]}
  wipe: {image: "shop:latest", command: rm /data/counts.db, volumes: ["/usr:/usr:ro", "data:/data"], profiles: [tools]}
volumes:
  data:
"""
UNIT = """
[Service]
User=daemon
StateDirectory=counter
RuntimeDirectory=counter
WorkingDirectory=/var/lib/counter
EnvironmentFile=/etc/default/counter
BindReadOnlyPaths=/var/lib/store:/mnt
ExecStart=python3 /usr/local/share/counter.py /var/lib/counter
"""
BASE_BYTES = 8 << 20
STORE = "/litefs/.litefs-py-apps/shop"
# It stands for a mail server, on each machine.
MAIL_PORT = 2525
# It stands for a database server with its socket among its data.
STORE_SOCKET = "/var/lib/store/socket"


def build(version, name="shop:latest"):
    """Adds a small layer to the large one."""
    n1.succeed(
        f"echo {version} > /root/code; docker create --name build base",
        "docker cp /root/code build:/code",
        f"docker commit --change 'ENV VERSION={version}' build {name}; docker rm build",
    )


def stored_bytes():
    return int(n1.succeed(f"du --bytes --summarize {STORE}").split()[0])


def sends_mail(where):
    """Whether a program in there reaches a machine, at any of the addresses that those have."""
    addresses = {address for node in machines for address in node.succeed("hostname -I").split()}
    curls = [f"curl -s -m 1 -o /dev/null {it}:{MAIL_PORT}" for it in addresses if ":" not in it]
    script = shlex.quote(f"({' || '.join(curls)}) && echo yes || echo no")
    return n2.succeed(f"litefs-py app exec {where} -- sh -c {script} </dev/null").strip() == "yes"


def reaches_socket(where, path=STORE_SOCKET):
    """The socket is made anew, so a clone cannot have known it at its start."""
    for node in machines:
        node.succeed(
            f"systemctl stop store 2>/dev/null || true; rm -f {STORE_SOCKET}",
            f"systemd-run --collect --unit=store -p UMask=0 nc -lkU {STORE_SOCKET} 2>&1",
        )
        node.wait_until_succeeds(f"chmod 666 {STORE_SOCKET}; nc -zU {STORE_SOCKET}", timeout=60)
    code = f"import socket; print(socket.socket(socket.AF_UNIX).connect_ex('{path}') == 0)"
    return run_in(n2, f"{where} -- python3 -c {shlex.quote(code)}") == "True"


def run_in(node, words):
    return node.succeed(f"litefs-py app exec {words} </dev/null").strip()


def remove(*names):
    for name in names:
        said(n1, f"litefs-py app remove {name} --yes")


set_up(n1, n2)
serve(n1, n2)
n1.succeed("litefs-py config set backup.targets file:///share")
for node in machines:
    node.succeed(f"systemd-run --unit=mail python3 -m http.server {MAIL_PORT} -d /usr/local/share")
    node.succeed("mkdir /var/lib/store")
changes = ['CMD ["python3", "/usr/local/share/counter.py", "/data"]', "ENV PATH=/usr/bin"]
make_image(n1, "base", *changes, prepare=f"head -c {BASE_BYTES} /dev/urandom > large")
build(1)
put(n1, "/srv/shop/compose.yaml", PROJECT)
n1.succeed("cd /srv/shop; touch shop.conf; docker compose up --detach web worker 2>&1")
t.assertEqual(count(n2, "n1:8080")[0], 1)

with subtest("the plan leaves out what never ran, and suggests :ro"):
    add = f"litefs-py app add shop --compose /srv/shop --address {ADDRESS} --lease 20s --yes"
    told = said(n1, add, timeout=240)
    t.assertIn("not wipe", told)
    t.assertRegex(told, "shop.conf.*add :ro")
    until_running(n1, "shop", standbys=1)
    t.assertEqual(count(n2)[0], 2)

with subtest("a command runs in a container, from another machine, and ends with its client"):
    script = "sh -c 'cat; cat /usr/local/share/machine >&2; exit 3'"
    command = f"echo in | litefs-py app exec shop --service web -- {script}"
    t.assertEqual(n2.execute(f"{command} 2>/root/errors"), (3, "in\n"))
    t.assertEqual(n2.succeed("cat /root/errors"), "n1")
    t.assertIn("web, worker", n2.fail("litefs-py app exec shop -- true 2>&1 </dev/null"))
    n2.succeed("systemd-run --unit=client litefs-py app exec shop --service web -- sleep 4321")
    n1.wait_until_succeeds("pgrep -fx 'sleep 4321'", timeout=60)
    n2.succeed("systemctl stop client")
    n1.wait_until_fails("pgrep -fx 'sleep 4321'", timeout=60)

with subtest("a restart keeps the machine"):
    started = "docker inspect --format {{.State.StartedAt}} shop"
    before = n1.succeed(started)
    t.assertIn("running on n1", said(n2, "litefs-py app restart shop"))
    t.assertNotEqual(n1.succeed(started), before)

with subtest("an update stores only the new layer, and an expired image leaves the machines"):
    before = stored_bytes()
    first = n1.succeed("docker images --quiet --no-trunc shop:latest").strip()
    approvals = "curl -s --unix-socket /run/litefs-py/api.sock http://localhost/approvals"
    first_id = json.loads(n1.succeed(approvals))["shop"]["definition"]
    build(2)
    said(n1, "litefs-py app update shop --yes", timeout=240)
    t.assertLess(stored_bytes() - before, BASE_BYTES // 8)
    until_running(n1, "shop", standbys=1)
    n1.succeed(f"docker image inspect {first}", f"rm {STORE}/{first_id}")
    # Each installation looks at the images, as the service does by itself every two minutes.
    said(n1, "litefs-py app update shop --stop-timeout 11s --yes", timeout=240)
    for node in machines:
        node.wait_until_fails(f"docker image inspect {first}", timeout=200)

with subtest("a standby repairs a pruned network"):
    until_running(n1, "shop", standbys=1)
    n1.succeed("litefs-py app move shop --to n2", timeout=90)
    t.assertEqual(count(n1)[::3], (3, "2"))
    t.assertIn("shop_default", n1.succeed("docker network prune --force"))
    t.assertIn("running on n1", said(n1, "litefs-py app move shop --to n1"))
    t.assertIsNone(application(n1, "shop")["failure"])

with subtest("the clone of a project has its own data, another image, and no way out"):
    build(3, "shop:next")
    clone = "litefs-py app clone shop copy --image web=shop:next --without worker --listen :8081"
    said(n1, f"{clone} --yes", timeout=240)
    number, _, client, version = count(n2, "n1:8081")
    t.assertEqual((number, version, count(n2, "n2:8081")[0]), (4, "3", 5))
    t.assertNotEqual(client, "127.0.0.1")
    t.assertEqual(count(n2)[::3], (4, "2"))
    t.assertEqual((sends_mail("shop --service web"), sends_mail("copy")), (True, False))
    t.assertEqual((reaches_socket("shop --service web"), reaches_socket("copy")), (True, False))
    remove("copy")
    n1.fail("grep sealed /proc/mounts")
    n1.succeed("test -L /srv/shop/compose.override.yaml")
    t.assertEqual(n1.succeed("docker network ls --quiet --filter name=copy_"), "")
    t.assertEqual(count(n2)[0], 5)

with subtest("a stored definition gets an address only on request, and only a free one"):
    definition = json.loads(n1.succeed(approvals))["shop"]["definition"]
    n1.succeed(f"cp -a {STORE} /root/store")
    remove("shop")
    n1.succeed(f"cp -a /root/store {STORE}")
    add = f"litefs-py app add shop --definition {definition} --yes"
    refused(n1, add, ADDRESS, "--no-address")
    refused(n1, f"{add} --address 192.168.1.2", "in use")
    said(n1, f"{add} --address 192.168.1.51", timeout=240)
    t.assertEqual(count(n2, "192.168.1.51:8080")[0], 6)
    t.assertNotIn(ADDRESS, n1.succeed("ip address"))
    remove("shop")

with subtest("a command runs like a service, and a restart keeps the machine"):
    for node in machines:
        put(node, "/etc/systemd/system/counter.service", UNIT)
        put(node, "/etc/default/counter", 'VERSION="7"\n')
        node.succeed("systemctl daemon-reload")
    n1.succeed("systemctl start counter")
    t.assertEqual(count(n2, "n1:8080")[0], 1)
    said(n1, "litefs-py app add counter --unit counter --lease 20s --yes", timeout=240)
    script = "sh -c 'echo $(id -un) $VERSION $PWD $(grep -o counter.service /proc/self/cgroup)'"
    t.assertEqual(run_in(n2, f"counter -- {script}"), "daemon 7 /var/lib/counter counter.service")
    before = n1.succeed("systemctl show --value -p MainPID counter")
    said(n2, "litefs-py app restart counter")
    t.assertNotEqual(n1.succeed("systemctl show --value -p MainPID counter"), before)

with subtest("the clone of a service runs beside it, and on a standby"):
    said(n1, "litefs-py app clone counter twin --listen :8082 --yes", timeout=240)
    t.assertEqual([count(n2, at)[0] for at in ("n1:8082", "n1:8082", "n1:8080")], [2, 3, 2])
    t.assertEqual((sends_mail("counter"), sends_mail("twin")), (True, False))
    for path in (STORE_SOCKET, "/mnt/socket"):
        t.assertEqual([reaches_socket(it, path) for it in ("counter", "twin")], [True, False])
    run_in(n1, "twin -- touch /run/counter/twin /var/lib/counter/twin")
    n1.fail("ls /run/counter/twin || ls /var/lib/counter/twin")
    until_running(n1, "twin", standbys=1)
    n1.succeed("litefs-py app move twin --to n2", timeout=90)
    t.assertEqual([count(n2, at)[:2] for at in ("n1:8082", "n1:8080")], [(4, "n2"), (3, "n1")])
    remove("twin", "counter")
    n1.fail("systemctl cat litefs-py-clone-twin-counter", "grep sealed /proc/mounts")

with subtest("the clone of a command has its own copy at the usual path"):
    command = "python3 /usr/local/share/counter.py /srv/wiki"
    n1.succeed("mkdir /srv/wiki")
    said(n1, f"litefs-py app add wiki --replicate /srv/wiki --to :8080 --yes -- {command}")
    t.assertEqual(count(n2, "n1:8080")[0], 1)
    said(n1, "litefs-py app clone wiki draft --listen :8083 --yes", timeout=240)
    t.assertEqual([count(n2, at)[0] for at in ("n2:8083", "n2:8083", "n1:8080")], [2, 3, 2])
    t.assertFalse(sends_mail("draft"))
    t.assertEqual((reaches_socket("wiki"), reaches_socket("draft")), (True, False))
    n1.fail("litefs-py app exec draft -- touch /srv/outside 2>&1 </dev/null")
    remove("draft")
    t.assertEqual(count(n2, "n1:8080")[0], 3)
