# machines: n1 n2 n3
# engines: embedded
# Two nodes, and a witness on the third machine. Each node loses its power in turn, while the other one writes large files.
start_all()
form(n1, n2)
n3.wait_for_unit("multi-user.target", timeout=120)
n3.fail("systemctl is-active litefs-py-witness")
n3.succeed("systemctl start litefs-py-witness", timeout=60)
token = n3.succeed("cat /var/lib/litefs-py-witness/token").strip()
n3.fail(f"journalctl -u litefs-py-witness | grep -F {token}")
n1.succeed(f"litefs-py member add-witness {address(n3)} --token {token}", timeout=60)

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
        crashed.start()
        survivor.succeed(f"litefs-py member can-stop {survivor.name} --wipe --wait", timeout=180)
        t.assertEqual(crashed.succeed(f"md5sum {large}"), survivor.succeed(f"md5sum {large}"))
        wrote, failed = stop_load(survivor)
        none_failed(failed)
        acked.update(wrote)

nothing_lost(acked, n1, n2)
