"""The engine belongs to the cluster: `init` chooses it, `join` takes it, and no member runs another one."""

import os
import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from harness import LONG, PROGRAM, wait_for
from harness.exit_codes import CONFIG
from harness.machine import Machine, taken_down, token
from harness.notifications import Inbox
from harness.processes import free_port

REFUSED = os.environ.get("LITEFS_PY_REFUSED")


@pytest.fixture
def machines(tmp_path, litefs):
    with taken_down([Machine(tmp_path, name, PROGRAM) for name in ("n1", "n2")]) as machines:
        for machine in machines:
            machine.environment["PATH"] = f"{litefs.parent}:{os.environ['PATH']}"
        yield machines


def found(machine, engine):
    machine.cli("init", "--cluster", "test", "--engine", engine, *machine.place(), check=True)
    set_engine(machine.configure(), engine)
    return machine.start()


def set_engine(machine, engine):
    """Replaces the engine and its section, as an operator would."""
    lines = machine.config.read_text().splitlines()
    lines = [line for line in lines if not line.startswith(("engine:", "litefs:"))]
    lines += [f"engine: {engine}"] + [f"litefs: {{port: {free_port()}}}"] * (engine == "litefs")
    machine.config.write_text("\n".join(lines) + "\n")


def wait_for_vote(leader, machine):
    def votes():
        return leader.members().get(machine.name) in ("voter", "leader")

    wait_for(votes, LONG, f"{machine} to vote")


def problems(machine):
    return {it["kind"]: it for it in machine.answer("status")["safety"]["problems"]}


def test_join_takes_the_engine_from_the_cluster(machines):
    n1, n2 = machines
    found(n1, "litefs").sql("app.db", "CREATE TABLE t(x)", "INSERT INTO t VALUES (1)")
    n2.join(token(n1), n1, check=True)
    assert "engine: litefs" in n2.config.read_text().splitlines()
    set_engine(n2, "litefs")
    n2.start().barrier()
    assert n2.sql("app.db", "SELECT x FROM t") == [[1]]
    wait_for_vote(n1, n2)


@pytest.mark.parametrize("engine, other", [("litefs", "embedded"), ("embedded", "litefs")])
def test_a_node_with_another_engine_never_votes(machines, engine, other):
    """A node with another engine is refused while it says so, and stops if its file is changed afterwards."""
    n1, n2 = machines
    secret = token(found(n1, engine))
    asked = n2.cli("join", secret, "--server", n1.mesh, "--engine", other, *n2.place())
    overrides = n2.config.with_suffix(".override.yml")
    overrides.write_text(f"engine: {other}\n")
    for refused in (asked, n2.join(secret, n1)):
        assert refused.returncode == CONFIG, refused
        assert f"the cluster has engine: {engine}" in refused.stderr
    assert list(n1.members()) == ["n1"] and not n2.config.exists()

    overrides.unlink()
    n2.join(secret, n1, check=True)
    set_engine(n2, other)
    assert n2.start(ready=False).ends(LONG) == CONFIG
    assert f"Set engine: {engine}, and start it again" in n2.log()
    assert n1.members()["n2"] == "learner"
    n1.sql("app.db", "CREATE TABLE t(x)", "INSERT INTO t VALUES (1)")

    set_engine(n2, engine)
    n2.start().barrier()
    assert n2.sql("app.db", "SELECT x FROM t") == [[1]]
    wait_for_vote(n1, n2)


@pytest.mark.parametrize(
    "engine, setting, key",
    [
        ("embedded", "litefs: {exec: [app]}", "litefs.exec"),
        ("embedded", "litefs: {data_dir: /var/lib/litefs}", "litefs.data_dir"),
        ("litefs", "write: {lock_wait: 10ms}", "write.lock_wait"),
        ("litefs", "backup: {keep: 1d}", "backup.keep"),
        ("litefs", "mount: {exec: false}", "mount.exec"),
        ("litefs", "scrub_interval: 1h", "scrub_interval"),
    ],
)
def test_a_setting_of_the_other_engine_is_an_error(machines, engine, setting, key):
    n1, _ = machines
    own = "cluster: c\nnode: {id: 1, name: a}\nmembers: [{id: 1, name: a, address: 'a:1'}]\n"
    other = {"embedded": "litefs", "litefs": "embedded"}[engine]

    def check(text):
        n1.config.write_text(f"{own}{text}\n")
        return n1.cli("config", "check", "--text-only", n1.config)

    refused = check(f"engine: {engine}\n{setting}")
    assert refused.returncode == CONFIG and f"{key} needs engine: {other}" in refused.stderr
    assert check(f"engine: {other}\n{setting}").returncode == 0
    # `init` and `join` of 0.4.0 wrote this with either engine.
    assert check(f"engine: {engine}\nmount: {{files: true}}").returncode == 0


def test_the_safety_says_that_the_backup_was_not_checked(machines):
    n1, _ = machines
    found(n1, "litefs")
    told = problems(n1)
    assert "no_backup" not in told and told["backup_not_checked"]["level"] == "unknown"
    assert "witness" not in told["few_voters"]["next_step"]
    with Inbox(n1) as inbox, inbox.incident("backup_not_checked") as message:
        assert "litefs.external_backup" in message()["text"]
        assert n1.stop() == 0
        settings = n1.config.read_text()
        n1.config.write_text(settings.replace("{port:", "{external_backup: true, port:"))
        assert not [it for it in problems(n1.start()).values() if it["area"] == "backup"]


@pytest.mark.slow
@pytest.mark.skipif(not REFUSED, reason="needs LITEFS_PY_REFUSED (make torture PART=upgrade)")
@pytest.mark.parametrize("chosen", ["litefs", "embedded"])
def test_a_cluster_in_which_both_engines_have_written_keeps_both(machines, tmp_path, chosen):
    """Release 0.4.0 lets that happen. Nobody writes until the operator has chosen."""
    n1, n2 = machines
    n1.program = n2.program = Path(REFUSED)
    set_engine(n1.init(), "litefs")
    n2.become_member(n1.start())
    own = {"litefs": n1, "embedded": n2}
    for engine, machine in own.items():
        create = f"CREATE TABLE IF NOT EXISTS t AS SELECT '{engine}' AS x"
        wait_for(lambda m=machine, c=create: not m.cli_sqlite("app.db", c).returncode, LONG)
    for machine in machines:
        machine.stop()
        machine.program = PROGRAM
        machine.start(ready=False)
    for engine, machine in own.items():
        wait_for(lambda m=machine: m.ask("/cluster")[0] == 200, LONG, f"{machine} to answer")
        wait_for(lambda m=machine: "app.db" in m.databases(), LONG, "its database")
        wait_for(lambda m=machine: "data_differs" in problems(m), LONG, "the dispute")
        assert "both engines" in problems(machine)["data_differs"]["text"]
        assert machine.cli_sqlite("app.db", "INSERT INTO t VALUES (1)").returncode != 0
        machine.ask_cli("export", "--stale", "app.db", tmp_path / f"{engine}.db")
        with closing(sqlite3.connect(tmp_path / f"{engine}.db")) as saved:
            assert saved.execute("SELECT x FROM t").fetchall() == [(engine,)]

    (changed,) = set(machines) - {own[chosen]}
    changed.stop()
    set_engine(changed, chosen)
    changed.start()
    wait_for(own[chosen].is_ready, LONG, "the end of the dispute")
    own[chosen].sql("app.db", "INSERT INTO t VALUES (2)")
    changed.barrier()
    assert changed.sql("app.db", "SELECT x FROM t") == [[chosen], [2]]
