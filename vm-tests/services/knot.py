# machines: n1 n2
# engines: embedded
# wants: docker
# packages: knot knot-dnsutils
# Knot signs a zone, and takes new records. It has to keep its keys.
SETTINGS = """
server:
    listen: 127.0.0.1@53
zone:
  - domain: home.test
    dnssec-signing: on
"""
ZONE = "@ 60 SOA ns hostmaster 1 60 60 60 60\n@ 60 NS ns\nns 60 A 192.168.1.1\n"
ASK = "kdig +short @127.0.0.1"
keys = set()


def job(node, number):
    node.wait_until_succeeds(f"{ASK} home.test DNSKEY | grep ^257", timeout=60)
    node.succeed(
        "knotc zone-begin home.test",
        f"knotc zone-set home.test host{number} 60 A 10.0.0.{number}",
        "knotc zone-commit home.test",
    )
    addresses = [
        node.succeed(f"{ASK} {name} A").strip() for name in up_to(number, "host{}.home.test")
    ]
    t.assertEqual(addresses, up_to(number, "10.0.0.{}"))
    keys.add(node.succeed(f"{ASK} home.test DNSKEY | sort"))
    t.assertEqual(len(keys), 1)


prepare(f"echo '{SETTINGS}' >> /etc/knot/knot.conf")
put(n1, "/var/lib/knot/home.test.zone", ZONE)
n1.succeed("chown knot: /var/lib/knot/home.test.zone", "systemctl restart knot")
live("knot", job)
