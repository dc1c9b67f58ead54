# machines: n1 n2 n3
# engines: embedded
# wants: docker
# An unchanged Compose project goes from one machine to three, survives a partition and a power cut, and comes back.
PROJECT = """
services:
  web:
    image: counter:1
    restart: always
    env_file: web.env
    ports: ["8080:8080", "8053:8053/udp"]
    volumes: ["/usr:/usr:ro", "/root/shop/uploads:/uploads", "./motd:/etc/motd:ro"]
    depends_on: [cache]
  cache:
    image: plain:1
    command: redis-server --dir /var/cache --appendonly yes --appendfsync always
    restart: unless-stopped
    volumes: ["/usr:/usr:ro", "cache:/var/cache"]
volumes:
  cache:
"""
UDP = f"echo | nc -u -w 1 {ADDRESS} 8053"


numbers = [0]


def counted(*arguments, **options):
    """Checks that the count goes on, so no row was lost. A request that has timed out may have counted too."""
    number, *rest = count(*arguments, **options)
    t.assertGreater(number, numbers[-1])
    numbers.append(number)
    return rest


def containers(node):
    return node.succeed("pgrep -c -f '^python3 .*counter.py|^redis-server' || true").strip()


def redis(node, command):
    return node.succeed(f"docker exec shop-cache-1 redis-cli {command}").strip()


set_up(n1, n2, n3)
make_s6_image(n1, "counter:1", "python3 /usr/local/share/counter.py /data")
make_image(n1, "plain:1", "ENV PATH=/usr/bin")
put(n1, "/root/shop/compose.yaml", PROJECT)
put(n1, "/root/shop/web.env", "VERSION=secret$$1")
put(n1, "/root/shop/motd", "welcome")
put(n1, "/root/shop/uploads/photo", "a photo")
n1.succeed("cd /root/shop; docker compose up --detach 2>&1")
counted(n3, "n1:8080")
redis(n1, "set key value")
serve(n2, n3)
# The pauses of a busy machine must not end the lease.
ADD = (
    f"cd /root/shop; litefs-py app add shop --compose compose.yaml --address {ADDRESS} --lease 10s"
)

with subtest("without agreement, it only shows its plan"):
    plan = n1.fail(f"echo no | ({ADD})")
    for part in ("/root/shop/uploads", "the volume cache", "the volume /data of web", "/usr"):
        t.assertIn(part, plan)
    n1.succeed("test ! -e /litefs/shop; test ! -e /litefs/.litefs-py-apps")
    counted(n3, "n1:8080")

with subtest("it is added with its data"):
    t.assertIn("shop is running on n1", said(n1, f"{ADD} --yes"))
    t.assertEqual(until_running(n3, "shop", standbys=2), n1)
    t.assertEqual(counted(n3), ["n1", "192.168.1.3", "secret$1"])
    t.assertIn("added already", said(n1, f"{ADD} --yes"))
    n1.succeed("grep -q photo /root/shop/uploads/photo /litefs/shop/project/uploads/photo")
    n1.succeed("cd /root/shop; docker compose exec -T web true")

with subtest("other users can neither read nor add a definition"):
    other = "setpriv --reuid 1234 --regid litefs-py --clear-groups"
    n1.succeed("chmod 755 /litefs")
    for directory in ("/litefs", "/var/lib/litefs-py-apps"):
        n2.succeed(f"grep -rqs secret {directory}")
        n2.fail(f"{other} grep -rqs secret {directory}")
    refused(n2, f"{other} litefs-py app add other --yes -- id", "only root")
    refused(n2, "litefs-py app add other --api http://127.0.0.1:8008 --yes -- id", "only root")

with subtest("a partition kills it while Docker is frozen"):
    n1.succeed("pkill -STOP -x dockerd; pkill -STOP containerd")
    n1.block()
    counted(n3, other_than="n1")
    t.assertEqual(containers(n1), "0")
    n1.succeed("pkill -CONT -x dockerd; pkill -CONT containerd")
    n1.unblock()
    holder = until_running(n3, "shop", standbys=2)
    t.assertEqual(redis(holder, "get key"), "value")
    holder.succeed(
        "docker exec shop-web-1 cat /uploads/photo /etc/motd | tr -d '\\n' | grep photowelcome"
    )
    t.assertEqual(n1.wait_until_succeeds(f"{UDP} | grep n", timeout=30).split()[2], "192.168.1.1")

with subtest("it cannot be started without the grant"):
    for command in ("docker start shop-web-1", "cd /root/shop; docker compose up --detach"):
        cannot_start(n1, command)
    t.assertEqual(containers(n1), "0")

with subtest("its machine loses its power"):
    holder.crash()
    counted(n1, other_than=holder.name)
    log = said(n1, "litefs-py app logs shop --lines 1000")
    t.assertRegex(log, r"n1 web-1 +\| the counter starts at [1-9]")
    n1.succeed("journalctl --unit litefs-py-app-shop | grep 'the counter starts at [1-9]'")
    holder.start()
    until_running(n1, "shop", standbys=2)
    t.assertEqual(containers(holder), "0")

with subtest("no client reaches an update whose health check does not pass"):
    keep_counting(n3, "shop", f"{ADDRESS}:8080")
    own_address = f"{until_running(n1, 'shop', standbys=2).name}:8080"
    keep_counting(n3, "direct", own_address)
    check = "healthcheck: {test: [CMD, ls, /ready], interval: 1s, start_period: 60s}"
    put(n1, "/root/shop/compose.yaml", PROJECT.replace("counter:1", f"counter:2\n    {check}"))
    put(n1, "/root/shop/web.env", "VERSION=bad")
    make_s6_image(n1, "counter:2", "python3 /usr/local/share/counter.py /data")
    # The containers have to be up within the timeout, so that the health check is what fails.
    told = n1.fail("litefs-py app update shop --start-timeout 25s --yes 2>&1", timeout=240)
    t.assertRegex(told, "(?s)shop runs again as it did before.*taken back.*has no verdict")
    t.assertEqual(versions_counted(n3, "direct", f"{ADDRESS}:8080"), {"secret$1"})
    n3.succeed("systemctl stop counting-direct")
    t.assertEqual(versions_counted(n3, "shop", f"{ADDRESS}:8080"), {"secret$1"})

with subtest("an update that passes loses nothing"):
    put(n1, "/root/shop/compose.yaml", PROJECT.replace("counter:1", f"counter:2\n    {check}"))
    put(n1, "/root/shop/web.env", "VERSION=secret$$1")
    make_s6_image(n1, "counter:2", "python3 /usr/local/share/counter.py /data", "touch ready")
    said(n1, "litefs-py app update shop --yes", timeout=240)
    t.assertEqual(versions_counted(n3, "shop", f"{ADDRESS}:8080"), {"secret$1"})
    n3.succeed("systemctl stop counting-shop")
    t.assertRegex(said(n2, "litefs-py app history shop"), r"(?s)taken back.*\(present\).*counter:2")
    until_running(n1, "shop", standbys=2)

with subtest("it is handed back on a machine that never had the project"):
    start = said(n2, "litefs-py app remove shop --copy-to /root/back --yes").splitlines()[-1]
    t.assertEqual(application(n1, "shop"), {})
    for node in (n1, n2, n3):
        node.wait_until_succeeds("test ! -e /var/lib/litefs-py-apps/shop", timeout=30)
    n2.succeed("systemctl stop litefs-py", f"({start}) 2>&1")
    t.assertEqual(counted(n3, "n2:8080"), ["n2", "192.168.1.3", "secret$1"])
    t.assertEqual(redis(n2, "get key"), "value")
    n2.succeed("grep -q photo /root/back/uploads/photo")
    n2.succeed("docker exec shop-web-1 cat /uploads/photo /etc/motd | grep photowelcome")
