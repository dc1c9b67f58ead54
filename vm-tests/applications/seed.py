# machines: n1 n2 n3 n4
# engines: embedded
# wants: docker
# Three machines with the package get one seed, and nobody types anything else on them. n4 is the user's computer, and
# has the registry.
REGISTRY = "192.168.1.4:5000"
CLUSTER = f"""
cluster: home
machines:
  - {{name: n1, address: 192.168.1.1}}
  - {{name: n2, address: 192.168.1.2}}
  - {{name: n3, address: 192.168.1.3}}
backup: {{url: "file:///share/backup", key_file: backup.key}}
applications:
  shop:
    compose: shop
    address: {ADDRESS}
    lease: 10s  # the pauses of a busy machine must not end it
settings:
  mount: {{group: www-data}}
"""
PROJECT = f"""
services:
  web:
    image: {REGISTRY}/counter:1
    env_file: web.env
    ports: ["8080:8080"]
    volumes: ["/usr:/usr:ro"]
"""
START_REGISTRY = (
    "systemd-run --collect --unit=registry docker-registry serve /etc/docker/registry/config.yml"
)
nodes = (n1, n2, n3)


def give(node, seed="seed"):
    node.succeed(f"install -m 600 /share/{seed}/litefs-py.seed /etc/litefs-py/seed")


def until_status(node, words):
    status = "systemctl show --property=StatusText --value litefs-py-seed"
    node.wait_until_succeeds(f"{status} | grep -F {shlex.quote(words)}", timeout=120)


def reinstall(node):
    node.succeed(
        "systemctl stop litefs-py-seed litefs-py",
        "find /etc/litefs-py /var/lib/litefs-py -mindepth 1 -delete",
        "rm -rf /var/lib/litefs-py-apps /var/lib/litefs-py-seed; systemctl disable litefs-py-apps 2>&1",
    )


def members(node):
    return {
        each["name"]: each["id"]
        for each in json.loads(node.succeed("litefs-py member list --json"))
    }


start_all()
for node in machines:
    put(node, "/usr/local/share/counter.py", COUNTER)
    put(node, "/usr/local/share/machine", node.name)
    put(node, "/etc/docker/daemon.json", json.dumps({"insecure-registries": [REGISTRY]}))
    node.wait_for_unit("docker.service", timeout=120)
    node.succeed("systemctl reload docker")
n4.succeed(
    "sed -i '/^auth:/,/path:/d' /etc/docker/registry/config.yml",
    START_REGISTRY,
    "mkdir /share/backup",
)
make_s6_image(n4, f"{REGISTRY}/counter:1", "python3 /usr/local/share/counter.py /data")
n4.wait_until_succeeds(f"docker push {REGISTRY}/counter:1", timeout=60)
put(n4, "/root/shop/compose.yaml", PROJECT)
put(n4, "/root/shop/web.env", "VERSION=seeded")
put(n4, "/root/backup.key", "0123456789abcdef" * 2)
put(n4, "/root/cluster.yml", CLUSTER)
put(n4, "/root/brief.yml", CLUSTER + "expires: 1s\n")
for name, description in (("expired", "brief"), ("seed", "cluster"), ("later", "cluster")):
    said(n4, f"litefs-py seed /root/{description}.yml --output /share/{name}")

with subtest("nothing is founded until all machines are there"):
    give(n3)
    give(n1)
    until_status(n1, "waiting for n2 (it is still starting, or has no valid seed)")
    give(n2, "expired")
    until_status(n2, "the seed expired")
    give(n2, "later")
    until_status(n1, "waiting for n2 (it has another seed)")
    for node in nodes:
        node.fail("test -e /etc/litefs-py/config.yml")

with subtest("the cluster forms, and reports an application that cannot be added yet"):
    n4.succeed("systemctl stop registry")
    give(n2)
    n3.wait_until_succeeds(f"litefs-py status | grep 'shop: .* not added it: .*{REGISTRY}'", 120)

with subtest("it gets its settings, its backup and its application"):
    n4.succeed(START_REGISTRY)
    t.assertEqual(count(n4)[::3], (1, "seeded"))
    holder = until_running(n3, "shop", standbys=2)
    for node in nodes:
        until_status(node, "done")
        t.assertEqual(node.succeed("stat -c %G /litefs").strip(), "www-data")
    n2.wait_until_succeeds('litefs-py status --json | grep \'"level": "safe"\'', timeout=60)
    n4.succeed("litefs-py backup list --from file:///share/backup --key-file /root/backup.key")

with subtest("the application survives the loss of its machine"):
    holder.crash()
    before = count(n4, other_than=holder.name)[0]
    t.assertGreater(before, 1)
    holder.start()
    until_running(n3, "shop", standbys=2)

with subtest("a machine that claims the name of a member at another address removes nobody"):
    members_before = members(n1)
    put(n4, "/root/moved.yml", CLUSTER.replace("192.168.1.3", "192.168.1.4"))
    n4.succeed("litefs-py seed /root/moved.yml --output /share/moved 2>&1")
    n3.succeed("litefs-py member can-stop n3 --wait", "systemctl stop litefs-py")
    give(n1, "moved")
    give(n4, "moved")
    until_status(n4, "may still exist")
    n4.succeed("rm /etc/litefs-py/seed")
    n3.succeed("systemctl start litefs-py")
    t.assertEqual(members(n1), members_before)

with subtest("the founder is reinstalled, and founds nothing while the others are silent"):
    first = members(n2)
    n2.succeed("litefs-py member can-stop n1 --wipe --wait")
    reinstall(n1)
    for node in (n2, n3):
        node.succeed("rm /etc/litefs-py/seed")
        node.wait_until_fails("systemctl is-active litefs-py-seed", timeout=60)
    give(n1)
    until_status(n1, "waiting for n2 (it is still starting, or has no valid seed) and n3")
    n1.fail("test -e /etc/litefs-py/config.yml")

with subtest("a new seed on one member lets it replace its old self"):
    give(n1, "later")
    give(n3, "later")
    until_status(n1, "done")
    t.assertEqual(members(n2), first | {"n1": 4})
    until_running(n3, "shop", standbys=2)
    t.assertGreater(count(n4)[0], before)

with subtest("a seed does not bring a removed application back, and its service ends with it"):
    n2.succeed("litefs-py app remove shop --yes")
    n1.succeed("systemctl restart litefs-py-seed")
    until_status(n1, "done")
    t.assertEqual(application(n1, "shop"), {})
    give(n1, "expired")
    n1.wait_until_fails("systemctl is-active litefs-py-seed", timeout=60)
    t.assertEqual(n1.get_unit_property("litefs-py-seed", "Result"), "success")
