# machines: n1 n2
# engines: embedded
# wants: docker
# packages: bind9 bind9-dnsutils
# BIND signs a zone, and takes dynamic updates. It has to keep its key.
SETTINGS = 'zone "home.test" { type primary; file "/var/lib/bind/home.test"; dnssec-policy default; update-policy local; };'
ZONE = "@ 60 SOA ns hostmaster 1 60 60 60 60\n@ 60 NS ns\nns 60 A 192.168.1.1\n"
# Without this, it would keep asking the root servers.
AUTHORITATIVE = (
    "sed -i 's/^options {/& recursion no; dnssec-validation no;/' /etc/bind/named.conf.options"
)
ASK = "dig +short @127.0.0.1"
keys = set()


def job(node, number):
    node.wait_until_succeeds(f"{ASK} home.test DNSKEY | grep ^257", timeout=60)
    update = f"zone home.test\nupdate add host{number}.home.test 60 A 10.0.0.{number}\nsend"
    node.succeed(f"echo '{update}' | nsupdate -l")
    for name, ip in zip(up_to(number, "host{}.home.test"), up_to(number, "10.0.0.{}"), strict=True):
        node.wait_until_succeeds(f"{ASK} {name} A | grep -x {ip}", timeout=30)
    keys.add(node.succeed(f"{ASK} home.test DNSKEY | sort"))
    t.assertEqual(len(keys), 1)


prepare(
    f"echo '{SETTINGS}' >> /etc/bind/named.conf.local", AUTHORITATIVE, "systemctl restart named"
)
put(n1, "/var/lib/bind/home.test", ZONE)
n1.succeed("chown bind: /var/lib/bind/home.test", "systemctl restart named")
live("named", job)
