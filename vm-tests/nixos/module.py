# machines: n1 n2 n3
# engines: embedded
# wants: modules
# What the NixOS module makes of `join`, `declarative`, `settings` and `everyMachine` (module.nix): the services start
# without anybody's help, each as soon as it can. vm-tests/run has the same units on Debian.


def started(node, times):
    """Its application has written so many starts, and runs."""
    asked = f"sqlite3 -readonly -cmd '.timeout 20000' /litefs/{node.name}.db 'select count(*) from starts'"
    node.wait_until_succeeds(f"test $({asked}) = {times}", timeout=60)
    node.succeed("systemctl is-active myapp")


start_all()
for node in machines:
    node.wait_for_unit("multi-user.target", timeout=120)

with subtest("no application starts without the databases"):
    for node in machines:
        node.fail("systemctl start myapp")
        node.fail("systemctl is-active myapp")

with subtest("one that is set up by hand: its settings are the module's"):
    begin(n1)
    started(n1, 1)
    t.assertEqual(n1.succeed("stat -c %G /litefs/n1.db").strip(), "users")
    n1.fail("grep users /etc/litefs-py/config.yml")

with subtest("one that joins, though its token comes later"):
    n2.wait_until_succeeds(
        "journalctl -u litefs-py-join | grep 'there is no /root/token'", timeout=30
    )
    n2.succeed("(umask 077 && echo wrong > /root/token)")
    n2.wait_until_succeeds("journalctl -u litefs-py-join | grep 'litefs-py: '", timeout=30)
    t.assertEqual(n2.get_unit_property("litefs-py-join", "ExecMainStatus"), "0")
    token = n1.succeed("litefs-py token create").strip()
    n2.succeed(f"echo {token} > /root/token")
    ready(n2)
    started(n2, 1)
    t.assertEqual(n2.succeed("stat -c %G /litefs/n2.db").strip(), "users")
    n2.wait_until_succeeds(
        "systemctl show -P ActiveState litefs-py-join | grep -x inactive", timeout=30
    )
    n2.succeed("cmp /etc/machine-id /run/credentials/litefs-py.service/api")

with subtest("one whose configuration is declared, with certificates from elsewhere"):
    token = n1.succeed("litefs-py token create").strip()
    n3.succeed(
        f"litefs-py join {token} --server {address(n1)}:{PORT} --name n3 --address {address(n3)}:{PORT} "
        "--config /root/identity/config.yml",
        "systemctl start litefs-py",
        timeout=60,
    )
    ready(n3)
    started(n3, 1)

with subtest("an application stops before the node, and starts again with it"):
    for node in machines:
        node.succeed("systemctl stop litefs-py", timeout=60)
        node.fail("systemctl is-active myapp")
        node.succeed("systemctl start litefs-py", timeout=60)
        ready(node)
        started(node, 2)
