"""The container image follows the OCI specification, and works when it is run.

It is run by crun where there is one, else by unshare and chroot, always in namespaces of its own.
"""

import hashlib
import json
import os
import re
import signal
from contextlib import suppress

import pytest
from conftest import need
from containers import Unpacked, crun_command, make_image

from harness import Client, DevCluster, run, spawn, wait_for
from harness.fixtures import taking_down
from harness.processes import free_port
from harness.witness import wait_until_vote_is_free, witness_of

VERSION = "org.opencontainers.image.version"


def test_the_image_is_an_oci_layout(image, measured):
    unpacked = Unpacked(image)
    assert json.loads(unpacked.files["oci-layout"]) == {"imageLayoutVersion": "1.0.0"}
    assert len(unpacked.manifest["layers"]) == 1
    import gzip

    layer = gzip.decompress(unpacked.blob(unpacked.manifest["layers"][0]))
    assert unpacked.config["rootfs"]["diff_ids"] == [f"sha256:{hashlib.sha256(layer).hexdigest()}"]
    assert set(unpacked.files) == {"oci-layout", "index.json", "manifest.json"} | {
        f"blobs/sha256/{each['digest'].split(':')[1]}"
        for each in (
            unpacked.index["manifests"][0],
            unpacked.manifest["config"],
            *unpacked.manifest["layers"],
        )
    }
    run_by = unpacked.config["config"]
    assert run_by["Entrypoint"] + run_by["Cmd"] == ["/usr/bin/litefs-py", "node", "--restart"]
    measured(f"container image: {image.stat().st_size / 1e6:.1f} MB")


def test_the_docker_manifest_describes_the_same_image(image):
    """`docker load` reads only manifest.json, whose paths are those of the layout."""
    unpacked = Unpacked(image)
    (described,) = json.loads(unpacked.files["manifest.json"])
    assert described["RepoTags"] == [f"litefs-py:{unpacked.config['config']['Labels'][VERSION]}"]
    assert json.loads(unpacked.files[described["Config"]]) == unpacked.config
    (layer,) = described["Layers"]
    assert unpacked.files[layer] == unpacked.blob(unpacked.manifest["layers"][0])


@pytest.mark.parametrize("form", ["docker-archive", "oci-archive"])
def test_other_programs_read_the_image(image, form, tmp_path):
    need("skopeo")
    run("skopeo", "--insecure-policy", "copy", f"{form}:{image}", f"dir:{tmp_path}/read")
    copied = json.loads((tmp_path / "read" / "manifest.json").read_text())
    assert copied["config"]["digest"] == Unpacked(image).manifest["config"]["digest"]


def test_the_same_source_makes_the_same_image(image):
    before = image.read_bytes()
    assert make_image().read_bytes() == before


class Ran:
    """A container of the image, with its root file system, and host directories for /litefs and the persistent data."""

    def __init__(self, image, directory):
        self.directory, self.root = directory, directory / "root"
        self.unpacked = Unpacked(image)
        self.unpacked.extract(self.root)
        self.etc, self.data, self.shared = (directory / name for name in ("etc", "data", "shared"))
        self.mount = self.shared / "litefs"
        for made in (self.etc, self.data, self.shared):
            made.mkdir()
        # Mounts inside the container stay private.
        run("mount", "--bind", self.root, self.root)
        run("mount", "--make-private", self.root)
        # As with `-v …:/srv:rshared`, mounts inside are visible outside. This is the directory above the mount
        # point, so that the stale mount of a dead daemon is in nobody's way.
        run("mount", "--bind", self.shared, self.shared)
        run("mount", "--make-shared", self.shared)
        (self.root / "srv").mkdir()
        self.process = None

    def arguments(self, *arguments):
        config = self.unpacked.config["config"]
        return [*config["Entrypoint"], *(arguments or config["Cmd"])]

    def start(self, *arguments):
        self.process = spawn(*self.command(self.arguments(*arguments)), log=self.directory / "log")

    def log(self):
        return (self.directory / "log").read_text()

    def first(self):
        """Returns the process that is PID 1 in the container."""
        found = []
        pending = [self.process.pid]
        while pending:
            pid = pending.pop()
            try:
                children = open(f"/proc/{pid}/task/{pid}/children").read().split()
                status = open(f"/proc/{pid}/status").read()
            except OSError:
                continue
            numbers = status.split("NSpid:")[1].split("\n")[0].split()
            if numbers[-1] == "1" and len(numbers) > 1 and "Name:\tlitefs-py" in status:
                found.append(pid)
            pending += map(int, children)
        return found[0] if found else None

    def succeeds(self, *command):
        pid = self.first()
        if pid is None:
            return False
        inside = ["nsenter", "--target", pid, "--mount", "--pid", "--root"]
        return run(*inside, *command, check=False).returncode == 0

    def healthy(self):
        """Runs the health check inside the container, as a container engine does."""
        test = self.unpacked.config["config"]["Healthcheck"]["Test"]
        assert test[0] == "CMD"
        return self.succeeds(*test[1:])

    def ends(self, how):
        os.kill(self.first(), how)
        return self.process.wait(60)

    def clear(self):
        if self.process is not None:
            # pytest shows this if the test has failed.
            print(self.log())
            if self.process.poll() is None:
                if pid := self.first():
                    os.kill(pid, signal.SIGKILL)
                self.process.wait(30)
        for point in (self.shared, self.root):
            run("umount", "--recursive", "--lazy", point, check=False)
        run("chattr", "-i", self.mount, check=False)


class ByCrun(Ran):
    name = f"litefs-py-test-{os.getpid()}"

    def command(self, arguments):
        volumes = [(self.etc, "/etc/litefs-py"), (self.data, "/var/lib/litefs-py")]
        volumes.append((self.shared, "/srv", "rshared"))
        environment = self.unpacked.config["config"]["Env"]
        return crun_command(
            self.directory, self.name, arguments, environment, volumes, ["SYS_ADMIN"], ["/dev/fuse"]
        )

    def clear(self):
        super().clear()
        run("crun", "delete", "--force", self.name, check=False)


class ByUnshare(Ran):
    def command(self, arguments):
        inside = "\n".join(
            [
                f"mount --rbind {self.etc} {self.root}/etc/litefs-py",
                f"mount --rbind {self.data} {self.root}/var/lib/litefs-py",
                f"mount --rbind {self.shared} {self.root}/srv",
                f"mount -t proc proc {self.root}/proc",
                f"mount -t tmpfs tmpfs {self.root}/dev",
                f"mknod -m 666 {self.root}/dev/fuse c 10 229",
                f"mknod -m 666 {self.root}/dev/null c 1 3",
                f'exec chroot {self.root} "$@"',
            ]
        )
        namespaces = [
            "--mount",
            "--propagation",
            "unchanged",
            "--pid",
            "--fork",
            "--kill-child",
            "--ipc",
            "--uts",
        ]
        return ["unshare", *namespaces, "sh", "-ec", inside, "sh", *arguments]


@pytest.fixture(params=[ByCrun, ByUnshare], ids=["crun", "unshare"])
def ran(request, image, tmp_path):
    need("unshare", "nsenter", "sqlite3", root=True, fuse=True)
    if request.param is ByCrun:
        need("crun")
    container = request.param(image, tmp_path)
    yield container
    container.clear()


def set_up(container):
    """Runs `init` in the container. It gets ports of its own, because it uses the machine's network."""
    mesh = f"127.0.0.1:{free_port()}"
    container.start(
        "init", "--cluster", "test", "--name", "n1", "--address", mesh, "--mount", "/srv/litefs"
    )
    assert container.process.wait(30) == 0, container.log()
    config = container.etc / "config.yml"
    text = config.read_text()
    config.write_text(text + f"api:\n  listen: 127.0.0.1:{free_port()}\n")
    return container


def sql(container, statement):
    return run(
        "sqlite3", "-cmd", ".timeout 5000", container.mount / "app.db", statement
    ).stdout.strip()


def test_a_container_serves_stops_and_starts_again(ran):
    set_up(ran)
    for number, how in enumerate((signal.SIGTERM, signal.SIGINT, signal.SIGTERM), 1):
        ran.start()
        wait_for(ran.healthy, 30, f"the health check; {ran.log()}")
        # The mount is visible outside, as it is to other containers.
        sql(ran, "create table if not exists t(a)")
        sql(ran, f"insert into t values ({number})")
        assert sql(ran, "select count(*) from t") == str(number)
        assert ran.ends(how) == 0, ran.log()
        # crun gives it no CAP_LINUX_IMMUTABLE, so a read-only file system stays there.
        assert "fuse" not in run("findmnt", "-no", "FSTYPE", ran.mount, check=False).stdout
        assert run("mkdir", ran.mount / "stray", check=False).returncode


def test_a_container_runs_litefs(ran):
    """It mounts through the image's own fusermount3, also after the container was killed."""
    config = set_up(ran).etc / "config.yml"
    config.write_text(config.read_text() + "engine: litefs\n")

    def writes():
        """LiteFS becomes the primary a moment after it has mounted."""
        statements = "create table if not exists t(a); insert into t values (1)"
        return run("sqlite3", ran.mount / "app.db", statements, check=False).returncode == 0

    for number, how in enumerate((signal.SIGKILL, signal.SIGTERM), 1):
        ran.start()
        wait_for(ran.healthy, 30, "the health check")
        assert run("findmnt", "-no", "SOURCE", ran.mount).stdout.split()[-1] == "litefs"
        wait_for(writes, 30, "a write through LiteFS")
        assert sql(ran, "select count(*) from t") == str(number)
        code = ran.ends(how)
    assert code == 0, ran.log()
    assert "fuse" not in run("findmnt", "-no", "FSTYPE", ran.mount, check=False).stdout


def test_a_container_whose_litefs_cannot_mount_is_not_healthy(ran):
    config = set_up(ran).etc / "config.yml"
    config.write_text(config.read_text() + "engine: litefs\n")
    (ran.root / "usr/bin/fusermount3").unlink()
    ran.start()
    wait_for(lambda: ran.succeeds("/usr/bin/litefs-py", "status"), 30, "the node's API")
    assert not ran.healthy()


def test_a_container_without_a_configuration_says_what_to_do(ran):
    ran.start()
    assert ran.process.wait(30) == 78, ran.log()
    assert "/etc/litefs-py/config.yml" in ran.log()


@pytest.fixture
def pair(tmp_path):
    with taking_down() as clusters:
        clusters.append(DevCluster(tmp_path / "dev", nodes=2))
        yield clusters[0].start()


def test_a_container_is_a_witness_and_keeps_its_record(ran, pair):
    """It runs the command of docs/install/witness.md, with a port of its own."""
    address = f"127.0.0.1:{free_port()}"
    command = ["witness", "--data-dir", "/var/lib/litefs-py", "--listen", address]
    ran.start(*command)
    token = wait_for(lambda: re.search(r"(lfsw1\.\S+)\s", ran.log()), 30, "the token")[1]
    add = ["member", "add-witness", address, "--token", token]
    pair.command(*add, "--config", pair.leader().config)
    wait_until_vote_is_free(pair.nodes)
    assert ran.ends(signal.SIGTERM) == 0, ran.log()
    ran.start(*command)
    leader, (follower,) = pair.leader(), pair.followers()
    pair.kill(leader)
    wait_for(lambda: witness_of(follower).get("holder") == follower.name, 30, "the loan")
    follower.sql("app.db", "CREATE TABLE t(a)")


def test_applications_outlive_the_daemon_of_a_container(ran):
    """After a crash, and after SIGUSR2 to the container's first process."""
    set_up(ran).start()
    wait_for(ran.healthy, 30, "the health check")

    def daemon():
        first = ran.first()
        # The first process also inherits the helpers of earlier daemons.
        for pid in open(f"/proc/{first}/task/{first}/children").read().split():
            with suppress(OSError):
                if open(f"/proc/{pid}/comm").read() == "litefs-py\n":
                    return pid
        return ""

    with Client(ran.mount / "app.db", timeout=20) as client:
        client.run("create table t(a)")
        for told, how in ((daemon, signal.SIGKILL), (ran.first, signal.SIGUSR2)):
            before = daemon()
            os.kill(int(told()), how)
            client.run("insert into t values (1)")
            wait_for(lambda before=before: daemon() not in ("", before), 30, "the next daemon")
            client.run("insert into t values (2)")
        assert client.one("select count(*) from t") == 4
    assert ran.ends(signal.SIGTERM) == 0


def test_a_killed_container_leaves_no_mount_in_the_way(ran):
    set_up(ran)
    ran.start()
    wait_for(ran.healthy, 30, f"the health check; {ran.log()}")
    sql(ran, "create table t(a); insert into t values (1)")
    ran.ends(signal.SIGKILL)

    def restarted():
        """Restarts the container until it stays up, as a restart policy does."""
        if ran.process.poll() is not None:
            ran.start()
        return ran.healthy()

    wait_for(restarted, 60, f"the health check; {ran.log()}")
    assert sql(ran, "select count(*) from t") == "1"
    assert ran.ends(signal.SIGTERM) == 0
