"""Three machines in network namespaces, with an application's directory on the leader and a plain one beside it."""

import os
import pickle
import re
import tempfile
import traceback
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path

from common import Bench, Skipped

from harness import LONG, isolation, run, wait_for
from harness.faulty_disk import FaultyDisk
from harness.guards import Guard, status_of, wait_for_state
from harness.site import Site

# What a consumer SSD or an SD card needs for a sync.
SLOW_SYNC_SECONDS = 0.005
DISK_MIB = 4096
# The flags of the guard, by what the rows say of them.
MODES = {"": [], ", with write-behind": ["--write-behind"]}


class GuardedSite:
    """With `is_simulated`, each machine and the plain directory have a simulated disk of their own."""

    def __init__(self, directory: Path, program: Path, is_simulated: bool) -> None:
        self.directory, self.plain = directory, directory / "plain"
        self.site = Site(
            directory, program, disk=partial(FaultyDisk, mib=DISK_MIB) if is_simulated else None
        )
        self.disks: list[FaultyDisk] = []
        if is_simulated:
            self.disks = [*self.site.disks.values(), FaultyDisk(self.plain, DISK_MIB)]
        self.plain.mkdir(exist_ok=True)
        self.holder = self.site.start().leader()
        # The clients run on the application's machine.
        with open(f"/run/netns/{self.holder.name}") as namespace:
            isolation.call("setns", namespace.fileno(), isolation.CLONE_NEWNET)

    def set_sync_seconds(self, seconds: float) -> None:
        for disk in self.disks:
            disk.set_sync_seconds(seconds)

    @contextmanager
    def guarded(
        self,
        name: str,
        command: Sequence[object],
        ports: tuple[int, int] | None = None,
        flags: Sequence[str] = (),
    ) -> Iterator[Guard]:
        """Runs the command under `litefs-py run` on the leader, with two standbys. Yields the leader's guard."""
        options = {"address": None, "command": list(command), "ports": ports or (None, None)}
        guards, flags = [], [*flags, "--local", str(self.site.directory)]
        for machine in sorted(self.site.nodes, key=lambda machine: machine is not self.holder):
            guards.append(self.site.guard(machine, name, *flags, **options).start())
            wait_for_state(machine, name, "running", deadline=4 * LONG)
        wait_for(lambda: len(status_of(self.holder, name)["standbys"]) == 2, LONG, "two standbys")
        yield guards[0]
        assert status_of(self.holder, name)["grants"] == 1, (
            f"{name} has moved during the measurement"
        )
        for guard in reversed(guards):
            guard.stop()

    def commits(self) -> int:
        """The entries of the Raft log so far: the transactions of all databases, and those of the files."""
        metrics = self.holder.by_socket("/metrics")[1]
        return int(float(re.search(r"^litefs_py_applied_index (\S+)", metrics, re.M)[1]))

    def written_bytes(self) -> int:
        """What the leader's daemon has given its disk so far."""
        counters = Path(f"/proc/{self.holder.daemon_pid()}/io").read_text()
        written, cancelled = re.findall(r"write_bytes: (\d+)", counters)
        return int(written) - int(cancelled)

    @contextmanager
    def fuse_requests(self) -> Iterator[Counter[str]]:
        """Counts the kernel's requests to the leader's mount by their kind. The counts are there after the block, and
        stay empty if the kernel has no tracepoint for them (Linux 6.12, fs/fuse/fuse_trace.h)."""
        counts: Counter[str] = Counter()
        tracefs = self.directory / "tracefs"
        if not tracefs.exists():
            tracefs.mkdir()
            run("mount", "-t", "tracefs", "nodev", tracefs, check=False)
        if not (tracefs / "events/fuse/fuse_request_send").exists():
            yield counts
            return
        instance = Path(tempfile.mkdtemp(prefix="litefs-py-", dir=tracefs / "instances"))
        try:
            event = instance / "events/fuse/fuse_request_send"
            (instance / "buffer_size_kb").write_text("16384")
            (event / "filter").write_text(
                f"connection == {os.minor(self.holder.mount.stat().st_dev)}"
            )
            (event / "enable").write_text("1")
            yield counts
            (event / "enable").write_text("0")
            counts.update(re.findall(r"\(FUSE_(\w+)\)", (instance / "trace").read_text()))
        finally:
            instance.rmdir()


def in_site(bench: Bench, measure: Callable[[GuardedSite], None], is_simulated: bool) -> None:
    """Calls `measure` in a process with namespaces of its own, whose end removes the site. Keeps the rows that it notes."""
    if why := isolation.why_not(bench.options.program):
        raise Skipped(why)
    bench.remove_cluster()
    with tempfile.TemporaryDirectory(dir=bench.directory) as temporary:
        directory = Path(temporary).resolve()
        if (child := os.fork()) == 0:
            code = 1
            try:
                isolation.enter()
                site = GuardedSite(directory, bench.options.program.resolve(), is_simulated)
                try:
                    measure(site)
                finally:
                    site.set_sync_seconds(0)
                    site.site.clear()
                    for disk in site.disks[-1:]:
                        disk.remove()
                (directory / "rows").write_bytes(pickle.dumps(bench.rows))
                code = 0
            except BaseException:
                traceback.print_exc()
            finally:
                os._exit(code)
        assert os.waitpid(child, 0)[1] == 0, "the reason is printed above"
        bench.rows[:] = pickle.loads((directory / "rows").read_bytes())
