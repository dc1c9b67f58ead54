# machines: n1 n2 n3
# engines: embedded
# Two nodes, and a witness on the third machine. Each node loses its power in turn, while the other one writes large files
# and keeps the backup going.
start_all()
form(n1, n2)
n3.wait_for_unit("multi-user.target", timeout=120)
n3.fail("systemctl is-active litefs-py-witness")
n3.succeed("systemctl start litefs-py-witness", timeout=60)
token = n3.succeed("cat /var/lib/litefs-py-witness/token").strip()
n3.fail(f"journalctl -u litefs-py-witness | grep -F {token}")
n1.succeed(f"litefs-py member add-witness {address(n3)} --token {token}", timeout=60)
# The directory that all machines share has another name under the NixOS test driver.
backup = "/share/backup" if n1.execute("test -d /share")[0] == 0 else "/tmp/shared/backup"
n1.succeed(f"mkdir {backup}", f"litefs-py config set backup.targets file://{backup}")
n1.wait_until_succeeds("litefs-py backup now", timeout=60)


def check_backup(node, large):
    """The backup gets the large file, and every row that was acknowledged to the node's writer so far."""
    wanted = acknowledged(node)
    t.assertEqual(bool(wanted), True, "there is no acknowledged row to check")
    node.succeed("litefs-py backup now", timeout=120)
    node.succeed(f"litefs-py restore . /root/restored --from file://{backup}", timeout=120)
    node.succeed(f"cmp {large} /root/restored/$(basename {large})")
    rows = node.succeed("sqlite3 /root/restored/app.db 'select number from written'")
    t.assertEqual(wanted - set(map(int, rows.split())), set(), "the backup lacks acknowledged rows")


acked = {}
for crashed, survivor in ((n1, n2), (n2, n1)):
    with subtest(f"{crashed.name} loses its power"):
        survivor.succeed(f"litefs-py member can-stop {crashed.name} --wait", timeout=120)
        load(survivor)
        crashed.crash()
        more(survivor)
        large = f"/litefs/large-{survivor.name}"
        survivor.succeed(f"head -c 10M /dev/urandom > {large}", timeout=60)
        survivor.succeed("litefs-py status | grep 'new data has one copy'")
        check_backup(survivor, large)
        crashed.start()
        survivor.succeed(f"litefs-py member can-stop {survivor.name} --wipe --wait", timeout=180)
        t.assertEqual(crashed.succeed(f"md5sum {large}"), survivor.succeed(f"md5sum {large}"))
        wrote, failed = stop_load(survivor)
        none_failed(failed)
        acked.update(wrote)

nothing_lost(acked, n1, n2)
n2.succeed("litefs-py backup drill", timeout=120)
