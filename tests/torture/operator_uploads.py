"""An application that stores large files with a row for each, and knows which of them were acknowledged."""

import hashlib
import itertools
import random
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from threading import Event

from operator_site import PATIENCE, OperatedSite

from harness import run, shell, wait_for
from harness.images import refuses_write
from harness.machine import Machine

DB = "app/app.db"
# A row that only machines write which must not.
REFUSED = "refused"
# Older files are checked and removed, so that the disks last for a long run.
FILES_MAX = 12
# After a stop that `can-stop` has allowed, the others have to write again within this many seconds.
TAKEOVER_TIMEOUT = 20


class Uploads:
    def __init__(self, site: OperatedSite, seed: int, file_mib: int) -> None:
        self.site, self.rng, self.file_bytes = site, random.Random(seed), file_mib << 20
        self.names = map("file-{}".format, itertools.count())
        # The SHA-256 of each file that has to exist.
        self.files: dict[str, str] = {}
        self.rows: set[str] = set()
        first = self.current(site.members[0])
        run("mkdir", first.mount / "app")
        first.sql(DB, "CREATE TABLE uploads(name)", timeout=PATIENCE)

    def current(self, machine: Machine) -> Machine:
        def has_caught_up() -> bool:
            return machine.serves() and machine.ask("/barrier", "POST", PATIENCE)[0] == 200

        wait_for(has_caught_up, PATIENCE, f"a barrier on {machine}")
        return machine

    def attempt(self) -> bool:
        """Uploads to any member. That can fail, because the member may be down."""
        machine, name = self.rng.choice(self.site.members[:]), next(self.names)
        if not machine.is_ready():
            return False
        content = self.rng.randbytes(self.rng.randint(self.file_bytes // 2, self.file_bytes))
        (source := self.site.directory / "upload").write_bytes(content)
        copy = ["dd", f"if={source}", f"of={machine.mount}/app/{name}", "bs=1M", "conv=fsync"]
        if run(*copy, check=False, deadline=PATIENCE).returncode:
            return False
        self.files[name] = hashlib.sha256(content).hexdigest()
        self.insert(machine, name)
        return True

    def insert(self, machine: Machine, name: str) -> bool:
        insert = f"INSERT INTO uploads VALUES ('{name}')"
        if shell(machine.db(DB), insert, check=False, deadline=PATIENCE).returncode == 0:
            self.rows.add(name)
        return name in self.rows

    def take_away(self, machine: Machine, stop: Callable[[Machine], object] = Machine.fail) -> None:
        """Stops the machine as soon as `can-stop` allows that, and checks that the answer was true."""
        self.site.wait_until_it_may_go(machine)
        stop(machine)
        self.check_survivor(self.rng.choice(self.site.running()))

    def check_survivor(self, survivor: Machine) -> None:
        what = f"a write on {survivor}, which can-stop has promised"
        wait_for(lambda: self.insert(survivor, next(self.names)), TAKEOVER_TIMEOUT, what)
        self.check_file(self.current(survivor), list(self.files)[-1])

    def check_refusal(self, machine: Machine) -> None:
        """The machine is an old copy or a clone, and must not write."""
        wait_for(lambda: machine.ask("/cluster")[0] == 200, PATIENCE, f"the start of {machine}")
        for _ in range(3):
            assert refuses_write(machine, DB, f"INSERT INTO uploads VALUES ('{REFUSED}')"), machine

    def add(self) -> None:
        wait_for(self.attempt, PATIENCE, "an upload that succeeds")

    @contextmanager
    def arriving(self) -> Iterator[None]:
        """A few uploads arrive during the block."""
        over = Event()

        def upload() -> None:
            for _ in range(FILES_MAX // 3):
                self.attempt()
                if over.wait(self.rng.uniform(0, 3)):
                    return

        with ThreadPoolExecutor() as pool:
            uploading = pool.submit(upload)
            try:
                yield
            finally:
                over.set()
            uploading.result()

    def check_file(self, machine: Machine, name: str) -> None:
        found = run("sha256sum", machine.mount / "app" / name, deadline=PATIENCE).stdout.split()[0]
        assert found == self.files[name], f"{name} has other content on {machine}"

    def check(self, machine: Machine) -> None:
        """no-lost-ack. Reading makes the node fetch what it lacks, so frequent checks would hide a lack of copies."""
        rows = self.current(machine).sql(DB, "SELECT name FROM uploads", timeout=PATIENCE)
        lost = self.rows - {name for (name,) in rows}
        assert not lost, f"{machine} lacks the rows {sorted(lost)}"
        assert [REFUSED] not in rows, f"{machine} has the row of a clone or an old copy"
        for name in self.files:
            self.check_file(machine, name)

    def remove_old(self) -> None:
        for name in list(self.files)[:-FILES_MAX]:
            machine = self.current(self.rng.choice(self.site.running()))
            self.check_file(machine, name)
            run("rm", machine.mount / "app" / name)
            del self.files[name]
