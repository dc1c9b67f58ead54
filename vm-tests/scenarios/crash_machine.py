# machines: n1 n2 n3
# All three machines lose their power under load, and are brought back; then the leader's alone; then a follower's. Only
# the first cut shows whether the nodes sync, because no page cache has the rows afterwards.
def bring_back(*nodes):
    for node in nodes:
        node.start()
    for node in nodes:
        ready(node, timeout=120)
    for node in nodes:
        start_writer(node)
    for node in nodes:
        more(node, rows=5)


start_all()
form(n1, n2, n3)

with subtest("the power goes everywhere"):
    load(n1, n2, n3)
    for node in (n1, n2, n3):
        more(node, rows=5)
    remember(n1, n2, n3)
    for node in (n1, n2, n3):
        node.crash()
    bring_back(n1, n2, n3)

acked, failed = stop_load(n1, n2, n3)
nothing_lost_but([n1, n2, n3], acked, n1, n2, n3)

load(n1, n2, n3)

with subtest("the leader's power goes"):
    crashed = leader(n1, n2, n3)
    others = [node for node in (n1, n2, n3) if node is not crashed]
    remember(n1, n2, n3)
    crashed.crash()
    leader(*others)
    for node in others:
        more(node)
    bring_back(crashed)

with subtest("a follower's power goes"):
    leads = leader(n1, n2, n3)
    follower = next(node for node in (n1, n2, n3) if node is not leads)
    follower.crash()
    more(leads)
    bring_back(follower)

acked, failed = stop_load(n1, n2, n3)
nothing_lost_but([crashed], acked, n1, n2, n3)
