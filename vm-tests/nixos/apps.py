# machines: n1 n2 n3
# engines: embedded
# wants: modules
# What the NixOS module makes of `apps` (apps.nix): each service runs on one machine, with its state on the mount.
SERVICES = "web notes redis-notes"
STARTS = ["web/logs/starts", "notes/starts", "notes/host/var/lib/private/redis-notes/starts"]


def started(*names):
    for path in STARTS:
        n3.wait_until_succeeds(
            f'test "$(xargs < /litefs/{path})" = "{" ".join(names)}"', timeout=90
        )


def none_starts(node):
    node.execute(f"systemctl start {SERVICES}")
    node.fail(f"systemctl is-active {SERVICES}")


start_all()
for node in machines:
    node.wait_for_unit("multi-user.target", timeout=120)

with subtest("they do not start before a guard has the grant"):
    none_starts(n1)

with subtest("they run on one machine, with their users and their sandboxes"):
    form(n1, n2, n3)
    started("n1")
    t.assertEqual(n3.succeed("stat -c %u:%g /litefs/web/logs/starts").strip(), "700:700")
    t.assertEqual(n1.get_unit_property("web", "DynamicUser"), "yes")
    none_starts(n2)

with subtest("a switch restarts them where they run"):
    n1.succeed("systemctl daemon-reload", f"systemctl restart {SERVICES}")
    started("n1", "n1")

with subtest("their machine loses its power"):
    n3.wait_until_succeeds(
        "litefs-py app list | grep -cE 'running +n1 +n2' | grep -x 2", timeout=60
    )
    n1.crash()
    started("n1", "n1", "n2")

with subtest("they return when the preferred machine has booted"):
    n1.start()
    started("n1", "n1", "n2", "n1")
    n2.fail(f"systemctl is-active {SERVICES}")

with subtest("an added application runs on the machines that have the option"):
    n1.succeed("litefs-py app add idle --yes -- sleep infinity 2>&1", timeout=120)
    n3.wait_until_succeeds(
        "litefs-py app list | grep -E '^ *idle +running +n1 +n2( |$)'", timeout=90
    )
    n3.fail("systemctl is-active litefs-py-apps")
