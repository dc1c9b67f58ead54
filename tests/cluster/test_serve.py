"""`litefs-py serve` as the first process of three simulated containers. vm-tests/applications/example.py uses Docker."""

import os
import secrets
import shutil
import signal
import tempfile
from pathlib import Path

import pytest
import yaml

from harness import LONG, PROGRAM, Machine, run, spawn, wait_for
from harness.network import Network
from harness.programs import find_litefs

NAMES = ["n1", "n2", "n3"]
SECRET = secrets.token_hex(32)
NOBODY = 65534
SQL = 'sqlite3 -bail -cmd ".timeout 120000" "$MOUNT/app.db"'
IS_MIGRATED = (
    f'test "$({SQL} "select count(*) from runs where version = $VERSION" 2>/dev/null)" = 1'
)
# It is not atomic, and waits in its middle while the file `gate` exists.
MIGRATE = f"""set -e
{SQL} 'create table if not exists runs(version)'
{IS_MIGRATED} && exit
echo applying $VERSION
while test -e "$MOUNT/../../gate"; do sleep 0.1; done
{SQL} "insert into runs values ($VERSION)"
"""
APPLICATION = f"""
trap 'test -e "$MOUNT/app.db" && echo stopping with the mount; exit' TERM
env
echo "user $(id -u) serves $({SQL} 'select group_concat(version) from runs')."
sleep infinity & wait
"""
PIPE = ["bash", "-c", 'exec "$@" > >(exec cat) 2>&1', "bash"]
# It answers with the status that is in the file `status` beside the mount.
WEB_SERVER = """exec /usr/bin/python3 -c '
import http.server, os, socketserver
class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(int(open(os.environ["MOUNT"] + "/../status").read() or 200))
        self.end_headers()
socketserver.TCPServer(("127.0.0.1", 8000), Handler).serve_forever()'
"""


def children_of(pid):
    lists = Path(f"/proc/{pid}/task").glob("*/children")
    return [int(child) for listed in lists for child in listed.read_text().split()]


class Container(Machine):
    """It has its own network, mounts and process ids. Its data directory is its volume."""

    def run(
        self,
        *options,
        version=1,
        secret=SECRET,
        names=NAMES,
        migrate=MIGRATE,
        application=APPLICATION,
        settings=None,
        through=(),
    ):
        """Starts it with an empty log."""
        settings = {"data_dir": str(self.data), "api": {"socket": str(self.socket)}} | (
            settings or {}
        )
        settings["mount"] = {"immutable": "off"}
        if "--engine=litefs" in options:
            # A pause of a busy machine must not move the primary.
            settings["litefs"] = {"binary": str(find_litefs()[0]), "ttl": "30s"}
        (self.directory / "settings.yml").write_text(yaml.safe_dump(settings))
        (self.directory / "log").unlink(missing_ok=True)
        # Each has the peers in another order.
        names = sorted(names, key=lambda name: name != self.name)
        peers = ",".join(f"{name}={self.network.address(name)}" for name in names)
        self.process = spawn(
            *self.inside, "unshare", "--pid", "--fork", "--kill-child", "--mount-proc",
            *through, self.program, "serve", f"--name={self.name}", f"--peers={peers}", "--user=nobody",
            f"--settings={self.directory / 'settings.yml'}", f"--mount={self.mount}",
            f"--migrate={migrate}", *options, "--", "sh", "-c", application,
            log=self.directory / "log",
            cwd="/",
            env={
                "PATH": "/usr/bin:/bin", "LITEFS_PY_SECRET": secret, "MOUNT": str(self.mount),
                "VERSION": str(version),
            },
        )  # fmt: skip

    def first_process(self):
        return wait_for(lambda: children_of(self.process.pid), LONG, "the first process")[0]

    def execute(self, command):
        enter = ["nsenter", f"--target={self.first_process()}", "--mount", "--pid"]
        return run(*enter, "sh", "-c", command, check=False)

    def terminate(self):
        os.kill(self.first_process(), signal.SIGTERM)
        return self.ends(90)

    def says(self, *texts):
        """Waits until its log has one of the texts."""

        def is_logged():
            assert self.is_alive(), self.log()
            return any(text in self.log() for text in texts)

        wait_for(is_logged, 90, f"{texts} in the log of {self}")

    def served(self):
        """Returns the versions that the application has found in the database at its start."""
        self.says(" serves ")
        return self.log().split(f"user {NOBODY} serves ")[1].split(".")[0]

    def problems(self, kind):
        """Returns the cluster's problems of one kind, by their subjects."""
        self.says("starting the application", "migrating")
        found = self.by_socket("/cluster")[1]["safety"]["problems"]
        return {one["subject"]: one for one in found if one["kind"] == kind}

    def reports(self, kind, *subjects):
        """Waits until exactly these have a problem of that kind, and none of them is planned."""

        def is_reported():
            found = self.problems(kind)
            is_planned = any(one["is_planned"] for one in found.values())
            return set(found) == set(subjects) and not is_planned and [found]

        return wait_for(is_reported, 90, f"{kind} of {subjects}")[0]

    def sql(self, statement):
        return self.execute(f"MOUNT={self.mount}; {SQL} '{statement}'")


@pytest.fixture
def containers():
    # Other users can neither enter pytest's directories nor, perhaps, run the program where it is.
    directory = Path(tempfile.mkdtemp(prefix="litefs-py-serve-", dir="/tmp"))
    directory.chmod(0o755)
    program = PROGRAM
    if run("setpriv", f"--reuid={NOBODY}", "test", "-x", program, check=False).returncode:
        program = shutil.copy(PROGRAM, directory / "litefs-py")
    network = Network(NAMES, f"serve-{os.getpid()}-")
    made = [Container(directory, name, program, network) for name in NAMES]
    try:
        network.make()
        yield made
    finally:
        for one in made:
            if one.is_alive():
                os.kill(one.first_process(), signal.SIGKILL)
                one.ends(90)
            if one.process:
                print(f"The log of {one}:\n{one.log()}")
        network.clear()
        shutil.rmtree(directory)


def applications(containers, version):
    return sum(one.log().count(f"applying {version}\n") for one in containers)


@pytest.mark.parametrize("engine", ["embedded", "litefs"])
def test_containers_form_a_cluster_and_migrate_one_at_a_time(containers, engine):
    """Only one container migrates at a time, and none serves before the migration has ended."""
    gate = containers[0].directory.parent / "gate"
    gate.touch()
    for one in reversed(containers):
        one.run(f"--engine={engine}")
    for one in containers:
        one.says("applying 1", "is migrating" if engine == "litefs" else "the turn to migrate")
    wait_for(lambda: applications(containers, 1), LONG, "a migration")
    if engine == "embedded":
        waiting = next(one for one in containers if "applying" not in one.log())
        lock = waiting.mount / "litefs-py-migrate.lock"
        assert waiting.execute(f"flock --nonblock {lock} true").returncode != 0
    assert applications(containers, 1) == 1
    assert not [one for one in containers if " serves " in one.log()]
    gate.unlink()
    assert [one.served() for one in containers] == ["1"] * 3
    assert applications(containers, 1) == 1
    for one in containers:
        assert SECRET not in one.log()
        assert (
            f"engine: {engine}"
            in one.cli("config", "show", "--config", one.data / "config.yml").stdout
        )

    # A rolling deploy, which begins with a replica. Only the first container has to migrate.
    for one in sorted(containers, key=Container.is_primary):
        assert one.terminate() == 0
        assert "stopping with the mount" in one.log()
        one.run(f"--engine={engine}", f"--migrate-unless={IS_MIGRATED}", version=2)
        assert one.served() == "1,2"
    assert applications(containers, 2) == 1
    assert sum("\nmigrating\n" in one.log() for one in containers) == 1


@pytest.mark.parametrize("engine", ["embedded", "litefs"])
def test_a_container_with_an_empty_volume_neither_founds_nor_serves_too_early(containers, engine):
    """The first container founds a cluster only if all others have answered that they are blank."""
    n1, n2, n3 = containers
    for one in containers:
        one.run(f"--engine={engine}")
    assert [one.served() for one in containers] == ["1"] * 3
    assert [one.terminate() for one in containers] == [0] * 3
    shutil.rmtree(n1.data)
    n1.run(f"--engine={engine}", migrate="true")
    n1.says("waiting for n2")
    assert not (n1.data / "config.yml").exists()
    for one in (n2, n3):
        one.run(f"--engine={engine}", migrate="true")
    assert [one.served() for one in containers] == ["1"] * 3

    assert n2.terminate() == 0
    other = "embedded" if engine == "litefs" else "litefs"
    n2.run(f"--engine={other}")
    assert n2.ends() == 78
    assert f"has the engine {engine}" in n2.log()


def test_only_containers_with_the_same_secret_form_a_cluster(containers):
    n1, n2, n3 = containers
    n1.run()
    n2.run()
    n3.run(secret=secrets.token_hex(32))
    n1.says("waiting for n3 (it has another secret")
    assert not [one for one in containers if (one.data / "config.yml").exists()]
    assert n3.terminate() == 0
    # By this list, n2 would be the founder.
    n3.run(names=["n2", "n3"])
    n3.says("waiting for n2 ", "has entered")
    assert "n2 (it has another secret, cluster name or list of peers)" in n3.log()
    assert n3.terminate() == 0

    # The container ends with an application that has finished.
    n3.run(application="true")
    assert n3.ends(90) == 0
    # That stop of its node was no planned work.
    stops = [one for one in n1.by_socket("/incidents")[1] if one["kind"] == "member_stopped"]
    assert [one for one in stops if one["until_ms"] is None] == []

    # An orphan is reaped.
    n1.served()
    orphan = n1.execute("sleep 600 >/dev/null 2>&1 & echo $!").stdout.strip()
    assert n1.execute(f"kill {orphan}").returncode == 0
    wait_for(lambda: n1.execute(f"test -e /proc/{orphan}").returncode, LONG, "no zombie")

    # A volume that is given to the wrong container is refused.
    assert n2.terminate() == 0
    n3.data = n2.data
    n3.run()
    assert n3.ends() == 78
    assert "has the data of n2, not of n3" in n3.log()


@pytest.mark.parametrize("engine", ["embedded", "litefs"])
def test_a_failing_application_is_reported_and_its_node_stays(containers, engine):
    n1, n2, n3 = containers
    for one in containers:
        (one.directory / "status").write_text("200")
        one.run(f"--engine={engine}", "--health=http://127.0.0.1:8000/", application=WEB_SERVER)
    n1.reports("application_unhealthy")

    # LiteFS's primary needs an application that works.
    first = wait_for(lambda: [one for one in containers if one.is_primary()], LONG, "a primary")[0]
    (first.directory / "status").write_text("500")
    assert "500" in n1.reports("application_unhealthy", first.name)[first.name]["text"]
    assert not n1.problems("application_failed")
    if engine == "litefs":
        wait_for(lambda: not first.is_primary(), LONG, "another primary")
    for one in containers:
        (one.directory / "status").write_text("500")
    assert n1.reports("application_failed", "")[""]["level"] == "failing"
    for one in containers:
        (one.directory / "status").write_text("200")
    n1.reports("application_unhealthy")

    # Only the embedded engine repeats a migration. With LiteFS, only the check runs again.
    assert n3.terminate() == 0
    n3.run(f"--engine={engine}", "--migrate-unless=echo checking; false", migrate="exit 3")
    wait_for(lambda: n3.log().count("checking\n") >= 3, 90, "three checks")
    assert (n3.log().count("\nmigrating\n") == 1) == (engine == "litefs")
    assert "migration has ended with 3" in n1.reports("application_unhealthy", "n3")["n3"]["text"]
    assert " serves " not in n3.log()
    assert not n2.problems("member_lost")

    # What an application leaves behind is killed before its next start, also in another session.
    assert n3.terminate() == 0
    crashing = "pgrep -x sleep && echo left behind; setsid sleep 600 & sleep 0.2; exit 4"
    n3.run(f"--engine={engine}", application=crashing)
    wait_for(lambda: n3.log().count("application has ended with 4") >= 2, 90, "two starts")
    assert "left behind" not in n3.log()
    assert "ended with 4" in n1.reports("application_unhealthy", "n3")["n3"]["text"]
    assert not n2.problems("member_lost")


def test_one_peer_grows_to_three_once_it_lists_them(containers):
    """With the short list and an empty volume, n1 would found a second cluster beside them."""
    n1, n2, n3 = containers
    n1.run(names=["n1"])
    assert n1.served() == "1"
    for one in (n2, n3):
        one.run()
        one.says("restart it with the longer list")
        assert not (one.data / "config.yml").exists()
    assert n1.terminate() == 0
    n1.run()
    assert [one.served() for one in containers] == ["1"] * 3
    assert n1.terminate() == 0
    assert n2.sql("insert into runs values (2)").returncode == 0
    n1.run(names=["n1"])
    assert n1.served() == "1,2"
    n2.reports("settings_differ", "peers of n1")
    assert n1.terminate() == 0
    n1.run()
    n1.served()
    n2.reports("settings_differ")


def test_an_empty_cluster_restores_its_backup_or_does_not_start(containers):
    n1 = containers[0]
    backup = n1.directory / "backup"
    settings = {"backup": {"targets": [{"url": f"file://{backup}"}]}}
    config = ["--config", n1.data / "config.yml"]
    n1.run(names=["n1"], settings=settings)
    n1.says("is its disk mounted")
    assert not (n1.data / "config.yml").exists()
    backup.mkdir()
    assert n1.served() == "1"
    n1.cli("backup", "now", *config)
    assert n1.terminate() == 0

    shutil.rmtree(n1.data)
    n1.run("--cluster=other", names=["n1"], settings=settings)
    assert n1.ends(90) == 78
    assert "give --cluster app" in n1.log()
    for one in containers:
        one.run(settings=settings, version=2)
    assert [one.served() for one in containers] == ["1,2"] * 3
    # The new cluster continues the backup.
    n1.cli("backup", "now", *config)


def test_files_beneath_the_mount_are_reported_with_the_cure(containers):
    n1 = containers[0]
    n1.run(names=["n1"])
    n1.served()
    assert not n1.problems("application_unprotected")
    # This process does not see the mount, and neither does Docker.
    (n1.mount / "photo.jpg").touch()
    problem = n1.reports("application_unprotected", "n1")["n1"]
    assert "photo.jpg" in problem["text"]
    path = problem["next_step"].split(" from ")[1].split()[0]
    assert n1.execute(f"mv {path}photo.jpg {n1.directory}").returncode == 0
    n1.reports("application_unprotected")


def test_the_application_can_open_its_output(containers):
    n1 = containers[0]
    # As in a container, the output is a pipe that belongs to root.
    n1.run(names=["n1"], application="echo opened > /dev/stdout; sleep infinity", through=PIPE)
    n1.says("opened\n", "denied")
    assert "denied" not in n1.log()


@pytest.mark.parametrize(
    ("changed", "secret", "cause"),
    [
        ({}, None, "give the peers' secret"),
        ({}, "", "openssl rand"),
        ({}, SECRET[:31], "fewer than 32"),
        ({}, "change-me-please!" * 3, "repeats itself"),
        ({}, "a" * 40 + "b", "repeats itself"),
        ({"secret-file": "/etc/passwd"}, None, "others can read"),
        ({"user": None}, SECRET, "would run as root"),
        ({"user": "nobody-of-that-name"}, SECRET, "--user"),
        ({"name": "n4"}, SECRET, "not among the peers"),
        ({"health": "/up"}, SECRET, "takes a URL"),
        ({"peers": "n1,n2=n1"}, SECRET, "of another one"),
        ({"peers": "n1,n2=10.0.0.2:4321"}, SECRET, "without a port"),
    ],
    ids=lambda value: "secret" if value in (SECRET, SECRET[:31]) else None,
)
def test_wrong_options_are_refused_before_anything_is_written(tmp_path, changed, secret, cause):
    settings = tmp_path / "settings.yml"
    settings.write_text(f"data_dir: {tmp_path / 'data'}")
    given = {"name": "n1", "peers": "n1,n2", "user": "nobody", "settings": settings} | changed
    options = [f"--{name}={value}" for name, value in given.items() if value]
    environment = os.environ | ({} if secret is None else {"LITEFS_PY_SECRET": secret})
    done = run(PROGRAM, "serve", *options, "--", "true", check=False, env=environment)
    assert done.returncode in (64, 65, 77)
    assert cause in done.stderr
    assert not (secret and secret in done.stderr)
    assert not (tmp_path / "data").exists()
