# machines: n1 n2 n3
# engines: embedded
# wants: docker
# `run --compose` with a guard on each machine. Docker has the systemd driver on n1, cgroupfs on n2, and live-restore on n3.
PROJECT = """
services:
  web:
    image: counter:1
    restart: always
    ports: ["8080:8080", "8053:8053/udp"]
    volumes: ["/usr:/usr:ro", "counts:/data"]
  cache:
    image: plain:1
    command: redis-server --save ""
    restart: always
    volumes: ["/usr:/usr:ro"]
volumes:
  counts:
"""
# The unit of docs/applications/run.md.
GUARD = f"""
[Unit]
Requires=litefs-py.target
After=litefs-py.target docker.service
StartLimitIntervalSec=0
[Service]
Type=notify
ExecStart=/usr/bin/litefs-py run shop --compose /srv/shop/compose.yaml --address {ADDRESS} --health-interval 2s
ExecStopPost=-/usr/bin/litefs-py cleanup shop
WatchdogSec=10
KillMode=mixed
Restart=always
RestartSec=1
[Install]
WantedBy=litefs-py.target
"""
ENGINES = {n2: '{"exec-opts": ["native.cgroupdriver=cgroupfs"]}', n3: '{"live-restore": true}'}
COUNTER_PROCESS = "pgrep -f '^python3 .*counter.py'"
IN_PROJECT = "cd /srv/shop; docker compose"
numbers = []


def make_counter(node):
    make_s6_image(node, "counter:1", "python3 /usr/local/share/counter.py /data", "touch data/seed")


def counted(client, other_than="none"):
    number, holder, *_ = count(client, other_than=other_than)
    numbers.append(number)
    t.assertEqual(numbers, sorted(set(numbers)), "a row was lost")
    return holder


def other(node):
    return n1 if node is not n1 else n2


def move_to(node):
    until_running(n1, "shop", standbys=2)
    # A guard is listed a moment before it can take the application.
    n1.wait_until_succeeds(f"litefs-py app move shop --to {node.name}", timeout=70)
    t.assertEqual(counted(other(node)), node.name)


def is_dead(node):
    node.wait_until_fails("pgrep -f '^python3 .*counter.py|^redis-server|^s6-svscan'", timeout=30)


set_up(n1, n2, n3)
for node, settings in ENGINES.items():
    put(node, "/etc/docker/daemon.json", settings)
    node.succeed("systemctl restart docker")
# n3 has an older image under the same tag.
make_counter(n3)
n1.succeed(f"until [ $(date +%s) -gt {int(n3.succeed('date +%s'))} ]; do sleep 0.1; done")
make_counter(n1)
for node in (n1, n3):
    make_image(node, "plain:1", "ENV PATH=/usr/bin")
for node in machines:
    put(node, "/srv/shop/compose.yaml", PROJECT)
    put(node, "/etc/systemd/system/guard.service", GUARD)

with subtest("data that is not on the mount keeps the guard from starting"):
    RUN = "litefs-py run shop --compose /srv/shop/compose.yaml"
    n1.succeed(f"{IN_PROJECT} up --detach 2>&1")
    count(n1, "n1:8080")
    refused(n1, RUN, "the project is running", "app add")
    n1.succeed(f"{IN_PROJECT} down --timeout 0 2>&1")
    refused(n1, RUN, "the volume counts has files", "/litefs/shop/volumes/counts")
    n1.succeed(f"{IN_PROJECT} down --volumes 2>&1")
    refused(n1, "litefs-py run shop -- docker compose up", "use --compose")

with subtest("a new volume gets the image's files and owner"):
    n1.succeed("systemctl enable --now guard 2>&1")
    t.assertEqual(counted(n2), "n1")
    t.assertEqual(n2.succeed("stat -c %u /litefs/shop/volumes/counts/seed").strip(), "0")
    t.assertEqual(n2.succeed("stat -c %u /litefs/shop/volumes/counts").strip(), "1000")

with subtest("a machine with no image or an older one is no standby"):
    for node in (n2, n3):
        node.succeed("systemctl enable --now guard 2>&1")
    until_listed(n1, "shop: n2 is no standby: it lacks the image")
    until_listed(n1, "shop: n3 is no standby: its image of web is older")
    until_running(n1, "shop", standbys=0)
    n1.succeed("docker save counter:1 plain:1 > /share/images.tar")
    for node in (n2, n3):
        node.succeed("docker load < /share/images.tar")
    until_running(n1, "shop", standbys=2)

for node in machines:
    with subtest(f"a partition kills it on {node.name} while Docker is frozen"):
        move_to(node)
        node.succeed("pkill -STOP -x dockerd; pkill -STOP containerd")
        node.block()
        node.log(f"dead after {seconds_of(lambda node=node: is_dead(node)):.1f} s")
        counted(other(node), other_than=node.name)
        node.unblock()
        until_listed(other(node), f"{node.name} is no standby: Docker does not answer")
        node.succeed("pkill -CONT -x dockerd; pkill -CONT containerd")
        node.wait_until_succeeds(f"echo | nc -u -w 1 {ADDRESS} 8053 | grep -F {address(node)}", 30)
        cannot_start(node, "docker start shop-web-1")
        is_dead(node)

n1.succeed("litefs-py app stop shop", timeout=70)
for node, group in ((n1, "litefs_py_shop.slice"), (n2, "litefs_py_shop")):
    with subtest(f"no container of {node.name} survives a kill that races with its start"):
        for delay_ms in range(0, 600, 50):
            node.wait_until_succeeds('test -z "$(docker ps --quiet)"', timeout=60)
            # This is what the watchdog does with the grant.
            node.succeed(
                f"echo max > /sys/fs/cgroup/{group}/cgroup.max.descendants",
                "touch /run/litefs-py-guards/shop/only-litefs-py-starts-this-application",
            )
            start = "docker start shop-cache-1 2>&1"
            node.succeed(f"{start} & sleep {delay_ms / 1000}; litefs-py cleanup shop; wait")
            node.fail("pgrep -x redis-server")
n1.succeed("litefs-py app start shop", timeout=70)

with subtest("a container that crashes is restarted alone"):
    move_to(n1)
    epoch, pid = application(n1, "shop")["epoch"], n1.succeed(COUNTER_PROCESS)
    cache = n1.succeed("pgrep -x redis-server").strip()
    n1.succeed(f"kill -KILL {cache}")
    n1.wait_until_succeeds(f"pgrep -x redis-server | grep -vx {cache}", timeout=30)

with subtest("it keeps running through a restart of the daemon, and the user's own up"):
    if keeps_its_mount(n1):
        n1.succeed("systemctl restart litefs-py")
    n1.succeed(f"{IN_PROJECT} up --detach 2>&1")
    t.assertEqual(counted(n2), "n1")
    if keeps_its_mount(n1):
        t.assertEqual((application(n1, "shop")["epoch"], n1.succeed(COUNTER_PROCESS)), (epoch, pid))

with subtest("it survives a restart of Docker"):
    for node in (n1, n3):
        move_to(node)
        node.succeed("systemctl restart docker")
        counted(n2)

with subtest("its containers see the mount of a node that was stopped and started"):
    move_to(n1)
    n1.succeed("systemctl stop litefs-py", timeout=90)
    counted(n2, other_than="n1")
    n1.succeed("systemctl start litefs-py")
    move_to(n1)

with subtest("it ends with its guard and its watchdog"):
    n1.succeed("systemctl kill --signal=KILL guard")
    n1.wait_until_succeeds(
        f"test ! -e /proc/{n1.succeed(COUNTER_PROCESS + ' || echo 0').strip()}", 30
    )
    counted(n2)

with subtest("down --volumes leaves the data on the mount"):
    move_to(n2)
    n2.succeed(f"{IN_PROJECT} down --volumes --timeout 0 2>&1")
    counted(n1)

with subtest("containers that skip the override are stopped and reported"):
    move_to(n1)
    n2.succeed(f"{IN_PROJECT} --file compose.yaml up --detach 2>&1")
    until_listed(n1, "shop: it is not protected on n2: Compose has started")
    is_dead(n2)

with subtest("after a power cut, the machine starts no container"):
    n1.succeed("systemctl disable guard 2>&1")
    n1.crash()
    counted(n2, other_than="n1")
    n1.start()
    # Docker applies the restart policies before it reports that it is ready.
    n1.wait_for_unit("docker.service")
    n1.succeed("journalctl --boot --unit docker | grep 'failed to start container'")
    n1.fail(COUNTER_PROCESS)
    cannot_start(n1, f"{IN_PROJECT} up --detach")
    n1.succeed("systemctl stop litefs-py", 'test -z "$(ls -A /litefs)"', timeout=90)
