"""The containers of images/packaging/compose.yaml on three machines, run by crun.

No registry is reached from here, so the application's image is a stand-in: this machine's Python with counter.py.
Everything else comes from the file: entry point, volumes, capabilities, devices and environment.
"""

import os
import re
import shutil
import signal
from contextlib import ExitStack, suppress

import oci
import pytest
import yaml
from conftest import ROOT, need
from containers import Unpacked, crun_command

from harness import LONG, isolation, run, spawn, wait_for
from harness.guards import COUNTER, get
from harness.network import Network
from harness.processes import children

SERVICES = yaml.safe_load((ROOT / "images" / "packaging" / "compose.yaml").read_text())["services"]
NODE, APPLICATION = SERVICES["node"], SERVICES["vaultwarden"]
ADDRESS, PORT = "192.168.1.50", 8080
COPY = re.search(r"COPY --from=(\S+) /(\S+) /(\S+)", APPLICATION["build"]["dockerfile_inline"])
# The keys that `Host` carries out, and those that only say when an engine starts or stops a container.
KNOWN = {"image", "build", "entrypoint", "command", "environment", "volumes", "cap_add", "devices"}
KNOWN |= {
    "network_mode",
    "pid",
    "security_opt",
    "restart",
    "stop_grace_period",
    "depends_on",
    "healthcheck",
}


def test_the_file_uses_the_image_of_this_version():
    assert NODE["image"] == COPY[1] == oci.NAME
    for service in SERVICES.values():
        assert service.keys() <= KNOWN
        assert (service["network_mode"], service["restart"]) == ("host", "always")


def family_of(pid):
    with suppress(FileNotFoundError, ProcessLookupError):
        return [pid, *(each for child in children(pid) for each in family_of(child))]
    return [pid]


class Host:
    """A machine with a container engine. Its paths, such as /etc/litefs-py, are below `directory`."""

    def __init__(self, name, directory, network, image, cleanup):
        self.name, self.directory, self.network, self.cleanup = name, directory, network, cleanup
        self.config, self.processes = image.config["config"], {}
        self.address = f"{network.address(name)}:4321"
        image.extract(directory / "node" / "root")
        root = directory / "vaultwarden" / "root"
        for path in ("usr/bin", "tmp"):
            (root / path).mkdir(parents=True)
        shutil.copy(directory / "node" / "root" / COPY[2], root / COPY[3])
        shutil.copy(COUNTER[-1], root)
        shutil.copy("/usr/bin/python3", root / "usr/bin")
        for link in ("lib", "lib64"):
            (root / link).symlink_to(f"usr/{link}")
        self.mount = directory / "srv/litefs-py/litefs"
        self.mount.parent.mkdir(parents=True)
        cleanup.callback(run, "chattr", "-i", self.mount, check=False)
        for point, how in (
            (root, "private"),
            (directory / "node" / "root", "private"),
            (self.mount.parent, "shared"),
        ):
            run("mount", "--bind", f"--make-{how}", point, point)
            cleanup.callback(run, "umount", "--recursive", "--lazy", point, check=False)

    def command(self, service, arguments, more_volumes=()):
        described, volumes = SERVICES[service], []
        for volume in described["volumes"]:
            source, *rest = volume.split(":")
            (self.directory / source[1:]).mkdir(parents=True, exist_ok=True)
            volumes.append((self.directory / source[1:], *rest))
        environment = [f"{key}={value}" for key, value in described.get("environment", {}).items()]
        name = f"litefs-py-test-{os.urandom(8).hex()}"
        self.cleanup.callback(run, "crun", "delete", "--force", name, check=False)
        return self.network.inside(self.name) + crun_command(
            self.directory / service,
            name,
            [*described.get("entrypoint", self.config["Entrypoint"]), *arguments],
            [*self.config["Env"], *environment],
            [*volumes, *more_volumes],
            described["cap_add"],
            described.get("devices", ()),
            described.get("pid"),
        )

    def run_node(self, *arguments):
        """`docker compose run --rm node …`"""
        return run(*self.command("node", arguments)).stdout.strip()

    def exec_node(self, *arguments):
        """`docker compose exec node litefs-py …`. The answer is empty if it fails."""
        inside = ["nsenter", "--target", self.first("node"), "--mount", "--pid", "--net", "--root"]
        return run(*inside, *self.config["Entrypoint"], *arguments, check=False).stdout.strip()

    def first(self, service):
        def found():
            assert self.processes[service].poll() is None, self.log(service)
            for pid in children(self.processes[service].pid):
                with suppress(OSError), open(f"/proc/{pid}/comm") as name:
                    if name.read() == "litefs-py\n":
                        return pid
            return None

        return wait_for(found, LONG, f"the container {service}")

    def log(self, service):
        return (self.directory / f"{service}.log").read_text()

    def start(self, service, arguments, more_volumes=()):
        command = self.command(service, arguments, more_volumes)
        self.processes[service] = spawn(*command, log=self.directory / f"{service}.log")
        self.cleanup.callback(self.kill, service)

    def start_node(self):
        self.start("node", self.config["Cmd"])
        wait_for(self.is_serving, LONG, f"the node {self.name}")

    def is_serving(self):
        return os.path.ismount(self.mount) and "leader" in self.exec_node("member", "list")

    def start_application(self):
        libraries = [
            (path, path, "ro") for path in ("/usr/lib", "/usr/lib64") if os.path.exists(path)
        ]
        port = APPLICATION["environment"]["ROCKET_PORT"]
        self.start("vaultwarden", ["python3", "-S", "/counter.py", port], libraries)
        wait_for(
            lambda: self.first("vaultwarden") and "is ready to run" in self.log("vaultwarden"), LONG
        )

    def kill(self, service, how=signal.SIGKILL):
        """Returns the container's exit code."""
        if self.processes[service].poll() is None:
            first = self.first(service)
            # An engine kills the whole cgroup, which matters for a container with the host's processes.
            for pid in family_of(first) if how == signal.SIGKILL else [first]:
                with suppress(ProcessLookupError):
                    os.kill(pid, how)
        if service == "node" and how == signal.SIGKILL:
            isolation.end_mount(self.mount)
        return self.processes[service].wait(60)


@pytest.fixture
def hosts(image, tmp_path):
    need("crun", "nsenter", "/usr/bin/python3", root=True, fuse=True)
    network, unpacked = Network(["n1", "n2", "n3", "client"], subnet="192.168.1"), Unpacked(image)
    with ExitStack() as cleanup:
        cleanup.callback(network.clear)
        network.make()
        hosts = [
            Host(name, tmp_path / name, network, unpacked, cleanup) for name in network.names[:3]
        ]
        for host in hosts:
            how = ["init", "--cluster", "app"]
            if host is not hosts[0]:
                token = wait_for(lambda: hosts[0].exec_node("token", "create"), LONG, "a token")
                how = ["join", token, "--server", hosts[0].address]
            host.run_node(
                *how, "--name", host.name, "--address", host.address, "--mount", "/srv/litefs"
            )
            host.start_node()
        wait_for(
            lambda: hosts[0].exec_node("member", "list").count("voter") == 2, LONG, "three voters"
        )
        yield hosts


def test_the_application_survives_the_loss_of_its_container_and_of_its_machine(hosts):
    first, second, _ = hosts

    def ask(path):
        with suppress(OSError):
            return first.network.call_inside("client", lambda: get(ADDRESS, PORT, path, 5))
        return {}

    def count_on(host):
        wait_for(lambda: ask("/").get("node") == host.name, 60, f"an answer from {host.name}")
        return wait_for(lambda: ask("/count").get("count"), LONG, "a count")

    first.start_application()
    counts = [count_on(first)]
    second.start_application()
    # `docker compose stop` hands the application over, and `restart: always` starts no second instance.
    assert first.kill("vaultwarden", signal.SIGTERM) == 0
    first.start_application()
    counts.append(count_on(second))
    for service in ("vaultwarden", "node"):
        second.kill(service)
    counts.append(count_on(first))
    assert counts == sorted(set(counts))
    assert APPLICATION["environment"]["DATA_FOLDER"] == "/srv/litefs/vaultwarden"
    query = "SELECT count(*), count(DISTINCT n), count(DISTINCT epoch) >= 3 FROM counts"
    rows = run(
        "sqlite3", "-cmd", ".timeout 20000", first.mount / "vaultwarden" / "counts.db", query
    )
    assert rows.stdout == f"{counts[-1]}|{counts[-1]}|1\n"
