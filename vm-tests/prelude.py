# What the scenarios share. It stands before each, on NixOS too: its testScript is the line
# `ENGINE = "embedded"` or `"litefs"`, this file, and the scenario's. Nothing here but calls of the NixOS test
# driver, Python's own library and the machines.
import shlex

PORT = 4321
# With `engine: litefs` only the primary's machine writes, and what it had not sent yet is lost with it.
EVERYWHERE = ENGINE == "embedded"
# A writer of its own: each row a transaction, with a number that no other has; what was acknowledged goes to a
# file that survives a power cut, what failed to another. Told that only the primary may, it waits where another node is
# that.
WRITER = """
import os, signal, sqlite3, sys, time
name, database = sys.argv[1], sys.argv[2]
elsewhere = os.path.join(os.path.dirname(database), ".primary") if "primary" in sys.argv[3:] else ""
going = True
def stop(*_):
    global going
    going = False
signal.signal(signal.SIGTERM, stop)
acked, failed = open("/root/acked", "a"), open("/root/failed", "a")
number, connection = time.time_ns() // 1000, None
while going:
    if os.path.exists(elsewhere):
        time.sleep(0.05)
        continue
    number += 1
    try:
        if connection is None:
            connection = sqlite3.connect(f"file:{database}?mode=rw", uri=True, timeout=20, isolation_level=None)
        connection.execute("insert into written values (?, ?)", (name, number))
        print(number, file=acked, flush=True)
        os.fsync(acked.fileno())
    except sqlite3.Error as error:
        print(number, error, file=failed, flush=True)
        connection = None
        time.sleep(0.05)
    time.sleep(0.01)
"""
# The rows of each writer that `remember` has found on every node since the last `load`.
REPLICATED: dict[str, set[int]] = {}


def address(machine):
    return f"192.168.1.{machine.name[1:]}"


def sql(machine, statement, database="app.db"):
    """What SQLite's own shell prints."""
    shell = "timeout 50 sqlite3 -bail -cmd '.timeout 20000'"
    return machine.succeed(
        f"{shell} /litefs/{database} {shlex.quote(statement)}", timeout=60
    ).strip()


def ready(machine, timeout=60):
    machine.wait_until_succeeds("curl -sf -m 5 http://127.0.0.1:8008/readiness", timeout=timeout)


def choose_engine(machine):
    """The release before has no `init --engine`, and its `join` writes no engine."""
    if ENGINE != "embedded":
        config = "/etc/litefs-py/config.yml"
        machine.succeed(f"grep -q ^engine: {config} || echo 'engine: {ENGINE}' >> {config}")
        machine.succeed(f"sync {config}")


def begin(machine):
    machine.succeed(
        f"litefs-py init --cluster app --name {machine.name} --address {address(machine)}:{PORT}"
    )
    choose_engine(machine)
    machine.succeed("systemctl start litefs-py", timeout=60)
    ready(machine)


def join(machine, by, options=""):
    """Joins with a token from `by`, and waits until the node is a voter."""
    token = by.wait_until_succeeds("litefs-py token create", timeout=30).strip()
    machine.succeed(
        f"litefs-py join {token} --server {address(by)}:{PORT} --name {machine.name} "
        f"--address {address(machine)}:{PORT} {options}"
    )
    choose_engine(machine)
    machine.succeed("systemctl restart litefs-py", timeout=60)
    ready(machine)
    by.wait_until_succeeds(
        f"litefs-py member list | grep -w {machine.name} | grep -Ew 'voter|leader'", timeout=60
    )


def form(*nodes):
    for node in nodes:
        node.wait_for_unit("multi-user.target", timeout=120)
    begin(nodes[0])
    for node in nodes[1:]:
        join(node, nodes[0])
    write(*nodes, statement="create table written(name, number, primary key (name, number))")


def write(*nodes, statement):
    """Runs one statement once, on a node that accepts writes."""
    sql(may_write(*nodes)[0], statement)


def leader(*nodes):
    """Returns the leader among these nodes."""
    found = []

    def look(_last):
        found[:] = [
            node
            for node in nodes
            if node.execute("curl -sf -m 5 http://127.0.0.1:8008/primary", timeout=10)[0] == 0
        ]
        return len(found) == 1

    retry(look, timeout_seconds=30)
    return found[0]


def load(*nodes):
    """Starts a writer on each node that accepts writes, until `stop_load`."""
    if not EVERYWHERE:
        lead_among(nodes)
    REPLICATED.clear()
    for node in nodes:
        node.succeed(
            f"cat > /root/writer.py <<'END'\n{WRITER}\nEND\nrm -f /root/acked /root/failed",
            "cd /root && touch acked failed && sync writer.py acked failed .",
        )
        start_writer(node)
    for node in nodes if EVERYWHERE else [leader(*nodes)]:
        node.wait_until_succeeds("test -s /root/acked", timeout=30)


def start_writer(node):
    """Starts the writer that `load` has put there. A machine has none after a boot."""
    # LiteFS that ends beneath an open database can end its program too (SIGBUS).
    node.succeed(
        "systemd-run --unit=writer -p Restart=on-failure -p RestartSec=100ms "
        f'"$(command -v python3)" /root/writer.py {node.name} /litefs/app.db '
        + ("" if EVERYWHERE else "primary")
    )


def whole_lines(node, path, width):
    """Returns the lines of this width. A power cut can leave a line short, or with NUL bytes in it."""
    lines = node.succeed(f"cat {path}").split()
    return {line for line in lines if len(line) == width and line.isalnum()}


def acknowledged(node):
    """Returns the rows that the node has acknowledged to its writer. Their numbers count microseconds since 1970."""
    return {int(number) for number in whole_lines(node, "/root/acked", 16)}


def remember(*nodes):
    """Notes the rows that are acknowledged by now, so that `nothing_lost_but` demands them even of a node that was hit.
    With asynchronous replication, it waits until all these nodes have them."""
    for writer in nodes:
        numbers = acknowledged(writer)
        if numbers and not EVERYWHERE:
            last = f"name = '{writer.name}' and number = {max(numbers)}"
            for node in nodes:
                sees(node, f"select count(*) from written where {last}", "1")
        REPLICATED[writer.name] = numbers


def may_write(*nodes):
    """Returns the nodes that accept writes."""
    return list(nodes) if EVERYWHERE else [leader(*nodes)]


def sees(node, query, wanted):
    """Checks that the node has what others wrote. That is immediate after a barrier, which LiteFS lacks."""
    if EVERYWHERE:
        node.wait_until_succeeds("litefs-py barrier", timeout=60)
    told = []

    def there(_last):
        told.append(sql(node, query))
        return told[-1] == wanted

    try:
        retry(there, timeout_seconds=1 if EVERYWHERE else 30)
    finally:
        t.assertEqual(told[-1], wanted, f"{node.name}: {query}")


def lead_among(nodes):
    """Makes one of these nodes the leader, because none of their writers could write otherwise."""
    if not any(
        node.execute("curl -sf -m 5 http://127.0.0.1:8008/primary", timeout=10)[0] == 0
        for node in nodes
    ):
        nodes[0].succeed(f"litefs-py switchover --to {nodes[0].name}", timeout=60)
        leader(*nodes)


def more(node, rows=20, timeout=60):
    """Waits for this many more acknowledged rows from the node's own writer. If only the primary writes, it counts
    all rows that the node has."""
    count = (
        "wc -l < /root/acked"
        if EVERYWHERE
        else "timeout 20 sqlite3 -bail -cmd '.timeout 5000' /litefs/app.db 'select count(*) from written'"
    )
    now = int(node.wait_until_succeeds(count, timeout=timeout))
    node.wait_until_succeeds(f"test $({count}) -ge {now + rows}", timeout=timeout)


def stop_load(*nodes):
    """Stops the writers, and returns the acknowledged and the failed rows of each node."""
    acked, failed = {}, {}
    for node in nodes:
        node.execute("systemctl stop writer", timeout=60)
        acked[node.name] = acknowledged(node)
        failed[node.name] = node.succeed("cat /root/failed").splitlines()
    return acked, failed


def none_failed(failed):
    """No statement failed. LiteFS refuses some while the primary changes; each was an error, none was lost."""
    if EVERYWHERE:
        t.assertEqual(failed, {name: [] for name in failed})


def keeps_its_mount(node):
    """Whether applications continue when the node's daemon restarts (systemd's fd store keeps the mount)."""
    return int(node.get_unit_property("litefs-py", "NFileDescriptorStore")) > 0


def going_on(changed, *nodes):
    """Returns the nodes whose applications continue while the daemon of one of them restarts."""
    return [node for node in nodes if node is not changed or keeps_its_mount(changed)]


def one_after_the_other(change, acked, *nodes, changed=None):
    """Replaces the program on each node in turn, or on those in `changed`, under load on the nodes whose applications need
    not reconnect. No statement may fail, and no row may be lost. Adds the acknowledged rows to `acked`."""
    for node in changed or nodes:
        others = going_on(node, *nodes)
        load(*others)
        runs = node.get_unit_property("litefs-py", "MainPID")
        change(node)
        ready(node)
        t.assertEqual(node.get_unit_property("litefs-py", "MainPID") == runs, False)
        for other in others:
            more(other, rows=5)
        wrote, failed = stop_load(*others)
        none_failed(failed)
        for name, numbers in wrote.items():
            acked.setdefault(name, set()).update(numbers)
    nothing_lost(acked, *nodes)


def contents(*nodes):
    """Returns the rows by writer. All nodes must have the same rows and an intact database (converges)."""
    seen = {}

    def same(_last):
        for node in nodes:
            if EVERYWHERE:
                node.wait_until_succeeds("litefs-py barrier", timeout=60)
            rows = sql(node, "select name, number from written order by name, number").split()
            seen[node.name] = [row.split("|") for row in rows]
        return all(seen[node.name] == seen[nodes[0].name] for node in nodes)

    # LiteFS has no barrier: what was sent arrives a little later.
    retry(same, timeout_seconds=1 if EVERYWHERE else 30)
    nodes[0].wait_until_succeeds("litefs-py check", timeout=60)
    return seen[nodes[0].name]


def nothing_lost(acked, *nodes):
    """No-lost-ack and converges: every node has each row that was acknowledged, and all have the same."""
    counts = {name: len(numbers) for name, numbers in acked.items()}
    # With LiteFS, a writer has no rows unless its node has been the primary.
    enough = any(counts.values()) and (all(counts.values()) or not EVERYWHERE)
    t.assertEqual(enough, True, f"a writer has no acknowledged row to check: {counts}")
    rows = contents(*nodes)
    for name, numbers in acked.items():
        lost = numbers - {int(number) for writer, number in rows if writer == name}
        t.assertEqual(lost, set(), f"acknowledged rows of {name} are lost")
    print(f"acknowledged rows that every node has: {counts}")
    return len(rows)


def nothing_lost_but(hit, acked, *nodes):
    """Works like `nothing_lost`, after a fault. With asynchronous replication, a primary that was hit may lose its rows
    since `remember`, but no others."""
    spared = [] if EVERYWHERE else [node.name for node in hit]
    wanted = {}
    for name, numbers in acked.items():
        before = REPLICATED.get(name, set())
        # The writer may not have synced its last line yet.
        t.assertEqual(len(before - numbers) <= 1, True, f"{name} has lost its list of rows")
        wanted[name] = before if name in spared else before | numbers
    return nothing_lost(wanted, *nodes)
