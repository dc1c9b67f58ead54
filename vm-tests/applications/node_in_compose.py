# machines: n1 n2 n3
# engines: embedded
# wants: docker oci
# images/packaging/compose.yaml under Docker, by the steps of the manual. The counter stands in for Vaultwarden.
START = """#!/bin/sh
exec python3 -c "$(sed 's/8080/8222/' /usr/local/share/counter.py)" "$DATA_FOLDER"
"""
PLACE = "--name {0} --address 192.168.1.{0[1]}:4321 --mount /srv/litefs"
COMPOSE = "cd /root/oci; docker compose"

start_all()
for node in machines:
    node.wait_for_unit("docker.service", timeout=120)
    # The node runs in a container, and the machine's own one stays off.
    node.succeed("systemctl mask --now litefs-py 2>&1", "docker load < /root/oci/image.tar")
    node.succeed("mkdir -p /srv/litefs-py; mount --make-rshared /")
    put(node, "/usr/local/share/counter.py", COUNTER)
    put(node, "/usr/local/share/machine", node.name)
    put(node, "/root/start.sh", START)
    prepare = "install /root/start.sh .; cp -a /usr/bin/python3* /usr/bin/sh /usr/bin/dash /usr/bin/sed $(mkdir usr/bin; echo usr/bin)"
    make_image(node, "vaultwarden/server:1.34.3", "ENV PATH=/usr/bin", prepare=prepare)
    override = {
        "volumes": ["/usr/lib:/usr/lib:ro", "/usr/lib64:/usr/lib64:ro", "/usr/local:/usr/local:ro"]
    }
    put(
        node, "/root/oci/compose.override.yaml", json.dumps({"services": {"vaultwarden": override}})
    )

n1.succeed(f"{COMPOSE} run --rm node init --cluster app {PLACE.format('n1')} 2>&1")
said(n1, f"{COMPOSE} up --detach")
for node in (n2, n3):
    token = n1.succeed(f"{COMPOSE} exec -T node litefs-py token create").strip()
    node.succeed(
        f"{COMPOSE} run --rm node join {token} --server 192.168.1.1:4321 {PLACE.format(node.name)} 2>&1"
    )
    said(node, f"{COMPOSE} up --detach")
LIST = f"{COMPOSE} exec -T node litefs-py"
n1.wait_until_succeeds(f"{LIST} app list | grep 'running .*n2,n3'", timeout=120)
n1.wait_until_succeeds(f"test $({LIST} member list | grep -cEw 'voter|leader') = 3", timeout=120)
first = count(n3)

with subtest("its machine loses its power"):
    n1.crash()
    t.assertGreater(count(n3, other_than="n1")[0], first[0])
