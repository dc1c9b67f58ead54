# machines: n1 n2 n3
# engines: embedded
# wants: modules
# What the NixOS module makes of `apps` (apps.nix): the service runs on one machine, with its state on the mount.


def started(*names):
    n3.wait_until_succeeds(
        f'test "$(xargs < /litefs/web/logs/starts)" = "{" ".join(names)}"', timeout=90
    )


start_all()
for node in machines:
    node.wait_for_unit("multi-user.target", timeout=120)

with subtest("it does not start before a guard has the grant"):
    n1.execute("systemctl start web")
    n1.fail("systemctl is-active web")

with subtest("it runs on one machine, as the user with the fixed number"):
    form(n1, n2, n3)
    started("n1")
    t.assertEqual(n3.succeed("stat -c %u:%g /litefs/web/logs/starts").strip(), "700:700")
    n1.fail("test -e /var/lib/web/logs")
    n2.execute("systemctl start web")
    n2.fail("systemctl is-active web")

with subtest("its machine loses its power"):
    n3.wait_until_succeeds("litefs-py app list | grep -E 'running +n1 +n2'", timeout=60)
    n1.crash()
    started("n1", "n2")

with subtest("it returns when the preferred machine has booted"):
    n1.start()
    started("n1", "n2", "n1")
    n2.fail("systemctl is-active web")
