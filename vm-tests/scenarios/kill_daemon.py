# machines: n1 n2 n3
# The leader's daemon is killed under load; systemd starts it again, the others go on at once. Its own applications go
# on with the connections that they have.
start_all()
form(n1, n2, n3)
load(n1, n2, n3)
remember(n1, n2, n3)

hit = []
for round in (1, 2):
    with subtest(f"kill the leader's daemon, {round}"):
        killed = leader(n1, n2, n3)
        others = [node for node in (n1, n2, n3) if node is not killed]
        hit.append(killed)
        killed.succeed("systemctl kill --kill-whom=main --signal=KILL litefs-py")
        # With LiteFS, a daemon that returns before its lease has ended can become the primary again.
        leader(*(others if EVERYWHERE else (n1, n2, n3)))
        for node in others:
            more(node)
        ready(killed)
        more(killed)

restarts = sum(int(node.get_unit_property("litefs-py", "NRestarts")) for node in (n1, n2, n3))
t.assertEqual(restarts, 2)
acked, failed = stop_load(n1, n2, n3)
nothing_lost_but(hit, acked, n1, n2, n3)
if EVERYWHERE:
    for node in (n1, n2, n3):
        t.assertEqual(keeps_its_mount(node), True)
        # A transaction that was under way may find that another node has written since.
        t.assertEqual(len(failed[node.name]) <= hit.count(node), True, failed)
