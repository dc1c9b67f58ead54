"""Clusters whose configurations `litefs-py config import-litefs` has made from the usual files."""

import os

import pytest

from harness import LONG, PROGRAM, run, wait_for
from harness.exit_codes import CONFIG
from harness.machine import Machine, taken_down, token
from harness.processes import TIMEOUT_FACTOR, free_port

PLACES = """\
fuse: {dir: "${HOME}/mount"}
data: {dir: "${HOME}/litefs"}
http: {addr: ":${PORT}"}
"""
TEMPLATE = """\
exit-on-error: false
lease:
  type: consul
  candidate: ${REGION == 'fra'}
  promote: true
  consul: {url: "http://127.0.0.1:8500", key: shop}
exec:
  - {cmd: "sh ${HOME}/migrate.sh", if-candidate: true}
  - {cmd: "sh ${HOME}/serve.sh"}
"""
STATIC = """\
lease: {type: static, hostname: main, advertise-url: "http://main.test:20202", candidate: $IS_PRIMARY}
"""
# It writes only if something is pending, as Rails and Prisma do.
MIGRATE = f"""\
set -e; cd "$(dirname "$0")"; touch began
while [ -e hold ]; do sleep 0.05; done
sql() {{ sqlite3 -bail -cmd '.timeout {int(5000 * TIMEOUT_FACTOR)}' mount/app.db "$1"; }}
version=$(cat version)
[ "$(sql 'PRAGMA user_version')" -ge "$version" ] && exit
sql "BEGIN IMMEDIATE; CREATE TABLE v$version(x); PRAGMA user_version = $version; COMMIT"
echo "$version" >> ../migrated
"""
SERVE = 'cd "$(dirname "$0")"; cp version running; exec sleep infinity\n'


@pytest.fixture
def machines(tmp_path, litefs):
    with taken_down([Machine(tmp_path, f"n{number}", PROGRAM) for number in (1, 2, 3)]) as machines:
        for machine in machines:
            machine.environment["PATH"] = f"{litefs.parent}:{os.environ['PATH']}"
        yield machines


def convert(machine, text, check=True, **variables):
    """Converts a file, on a machine that has the node's name."""
    file = machine.directory / "litefs.yml"
    file.write_text(PLACES + text)
    variables |= {"HOME": str(machine.directory), "PORT": str(free_port())}
    named = ["unshare", "--uts", "sh", "-ec", f'hostname {machine.name}; exec "$@"', "sh"]
    command = [*named, PROGRAM, "config", "import-litefs", file]
    return run(*command, env=os.environ | variables, check=check)


def move(machine, text, first=None, *options, **variables):
    """Does what the manual says, with the paths and ports of a test."""
    machine.config.write_text(convert(machine, text, **variables).stdout)
    files = {"ca": "ca.crt", "cert": "node.crt", "key": "node.key"}
    tls = ", ".join(f"{key}: {machine.directory}/tls/{name}" for key, name in files.items())
    machine.configure(mesh=[f"listen: {machine.mesh}", f"tls: {{{tls}}}"])
    if first:
        machine.join(token(first, *options), first, replace=True, check=True)
    else:
        machine.cli("init", "--cluster", "test", "--replace", *machine.place(), check=True)
    return machine


def install(machine, version):
    for name, text in {"migrate.sh": MIGRATE, "serve.sh": SERVE, "version": str(version)}.items():
        (machine.directory / name).write_text(text)
    for name in ("began", "running"):
        (machine.directory / name).unlink(missing_ok=True)
    return machine


def wait_until_serving(machine):
    def serves():
        assert machine.is_alive() and "has failed" not in machine.log(), machine.log()[-2000:]
        return (machine.directory / "running").exists()

    wait_for(serves, 2 * LONG, f"the application on {machine}")


def test_the_usual_template_migrates_once_for_each_version(machines, tmp_path):
    n1, n2, far = machines
    for machine, region in ((n1, "fra"), (n2, "fra"), (far, "syd")):
        move(machine, TEMPLATE, None if machine is n1 else n1, REGION=region)
        wait_until_serving(install(machine, 1).start(ready=False))
    wait_for(lambda: "learner" not in n1.members().values(), LONG, "all nodes to vote")

    for machine in (far, n1, n2):
        assert machine.stop() == 0
        wait_until_serving(install(machine, 2).start(ready=False))
        if machine is not far:
            assert machine.sql("app.db", "PRAGMA user_version") == [[2]]
    assert not (far.directory / "began").exists()
    refused = n1.ask_cli("switchover", "--to", far.name, check=False)
    assert "litefs.candidate: false" in refused.stderr

    # Two machines are deployed at once, and the second one waits for the first one's migration.
    assert n2.stop() == 0
    (n2.directory / "hold").touch()
    install(n2, 3).start(ready=False)
    wait_for((n2.directory / "began").exists, 2 * LONG, "the migration")
    assert n1.stop() == 0
    install(n1, 3).start(ready=False)
    n1.wait_for_log("n2 stays primary until")
    (n2.directory / "hold").unlink()
    for machine in (n2, n1):
        wait_until_serving(machine)
    assert (tmp_path / "migrated").read_text().split() == ["1", "2", "3"]


def test_a_failed_migration_keeps_the_application_from_starting(machines):
    node = move(install(machines[0], 1), TEMPLATE, REGION="fra")
    (node.directory / "migrate.sh").write_text("exit 7")
    node.start(ready=False)

    def reasons():
        return str(node.ask("/cluster")[1])

    wait_for(lambda: "has ended with exit code 7" in reasons(), LONG, "the failure")
    assert not node.is_ready() and node.stop() == 0
    node.config.write_text(node.config.read_text().replace("  exit_on_error: false\n", ""))
    assert node.start(ready=False).ends(LONG) == 7
    assert not (node.directory / "running").exists()


def test_a_static_lease_keeps_its_one_primary(machines):
    main, replica, _ = machines
    assert "main.test:4321" in convert(main, STATIC, IS_PRIMARY="true").stdout
    made = convert(replica, STATIC, IS_PRIMARY="false")
    assert "main" not in made.stdout and "n2:4321" in made.stdout and "--learner" in made.stderr

    move(main, STATIC, IS_PRIMARY="true").start().sql("app.db", "CREATE TABLE t(x)")
    move(replica, STATIC, main, "--learner", IS_PRIMARY="false").start()
    assert replica.stop() == 0
    main.sql("app.db", "INSERT INTO t VALUES (1)")
    replica.start().barrier()
    assert replica.sql("app.db", "SELECT x FROM t") == [[1]]


@pytest.mark.parametrize(
    "text, key",
    [
        ("proxy: {addr: ':8080', target: 'localhost:8081'}", "proxy"),
        ("backup: {type: file, path: /backup}", "backup"),
        ("skip-sync: true", "skip-sync"),
        ("lease: {type: consul, candidate: false, databases: [a.db]}", "lease.databases"),
        ("lease: {type: static, candidate: $NOT_SET_HERE}", "$NOT_SET_HERE"),
        ("exec: migrate && serve", "exec"),
    ],
)
def test_a_setting_whose_meaning_would_change_is_refused(machines, text, key):
    refused = convert(machines[0], text, check=False)
    assert (refused.returncode, refused.stdout) == (CONFIG, "") and f": {key}: " in refused.stderr
