# machines: n1 n2 n3
# docs/operate/upgrades.md: one service after the other, under load. Where the mount is kept, the applications of
# that machine go on as well.
start_all()
form(n1, n2, n3)

acked = {}
for restarted in (n1, n2, n3):
    with subtest(f"restart {restarted.name}"):
        others = going_on(restarted, n1, n2, n3)
        load(*others)
        restarted.succeed("systemctl restart litefs-py", timeout=60)
        ready(restarted)
        for node in others:
            more(node, rows=5)
        written, failed = stop_load(*others)
        none_failed(failed)
        nothing_lost(written, n1, n2, n3)
        write(n1, n2, n3, statement="delete from written")
