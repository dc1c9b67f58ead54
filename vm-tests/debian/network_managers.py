# machines: n1 n2
# engines: embedded
# do-no-harm: the floating address survives what ifupdown and systemd-networkd do to its interface, and the machine
# keeps its own address and routes. n1 is a cluster of one, and n2 is the client.
OWN, FLOATING = "192.168.1.1", "192.168.1.50"
GUARD = (
    f"litefs-py run web --data /litefs/web --address {FLOATING}/24 --lease 1m "
    "--listen :3000 --to 127.0.0.1:3001 -- python3 -m http.server --bind 127.0.0.1 3001"
)
IFUPDOWN = f"auto eth1\niface eth1 inet static\n address {OWN}/24\n gateway 192.168.1.2"
NETWORKD = f"[Match]\nName=eth1\n[Network]\nAddress={OWN}/24\nGateway=192.168.1.2"


def instance():
    n2.wait_until_succeeds(f"curl -sf -m 1 -o /dev/null http://{FLOATING}:3000", timeout=60)
    return n1.succeed("pgrep -f '^python3 -m http.server'")


def has_its_network():
    n1.wait_until_succeeds(f"ip route get 192.168.1.2 | grep 'src {OWN} '", timeout=30)
    n1.wait_until_succeeds("ip route show default | grep 192.168.1.2", timeout=30)
    n2.wait_until_succeeds(f"nc -z -w 1 {OWN} {PORT}", timeout=30)


def guard_notices(action):
    """Returns when the guard has seen the effect of the action."""
    count = "journalctl -u guard | grep -c 'clients cannot reach'"
    before = int(n1.execute(count)[1])
    action()
    n1.wait_until_succeeds(f"test $({count}) -gt {before}", timeout=30)


def survives(*actions):
    has_its_network()
    n1.succeed(f"systemd-run --unit=guard --collect {GUARD}")
    first = instance()
    for action in actions:
        action()
        has_its_network()
        t.assertEqual(instance(), first)
    n1.succeed("systemctl stop guard", timeout=60)
    t.assertEqual(n1.succeed("ip -4 -brief address show eth1").split()[2:], [f"{OWN}/24"])
    has_its_network()


def down_and_up():
    guard_notices(lambda: n1.succeed("ifdown eth1"))
    n1.succeed("ifup eth1")


def lose_the_link():
    guard_notices(n1.block)
    n1.unblock()


start_all()
for node in (n1, n2):
    node.wait_for_unit("multi-user.target", timeout=120)
begin(n1)
# With the kernel's default, a secondary address is removed with its primary one. The container's own /proc/sys is read-only.
for interface in ("all", "eth1"):
    n1.succeed(f"unshare --mount-proc sysctl net.ipv4.conf.{interface}.promote_secondaries=0")

with subtest("ifupdown"):
    n1.succeed(f"echo '{IFUPDOWN}' > /etc/network/interfaces", "ip address flush eth1", "ifup eth1")
    survives(down_and_up, lambda: n1.succeed("systemctl restart networking", timeout=60))
    n1.succeed("ifdown eth1")

with subtest("systemd-networkd"):
    n1.succeed(f"echo '{NETWORKD}' > /etc/systemd/network/10-eth1.network")
    restart = "systemctl restart systemd-networkd"
    n1.succeed(restart, timeout=60)
    survives(
        lose_the_link,
        lambda: n1.succeed(restart, timeout=60),
        lambda: n1.wait_until_succeeds("networkctl reconfigure eth1", timeout=30),
    )
