"""Images of a machine's disk, as a hypervisor takes and restores them, and clones that boot from them."""

import shutil
import signal
import tempfile
from pathlib import Path

from harness import Machine, run, shell
from harness.witness import Witness

# How long a write that must fail waits for the lock, in seconds.
REFUSAL_TIMEOUT = 2


def parts_of(machine: Machine) -> dict[str, Path]:
    return {"data": machine.data, "tls": machine.directory / "tls", "config": machine.config}


def take_image(machine: Machine) -> Path:
    """The machine is paused meanwhile."""
    image = Path(tempfile.mkdtemp(prefix="image-", dir=machine.directory))
    machine.signal(signal.SIGSTOP)
    try:
        for name, path in parts_of(machine).items():
            run("cp", "--archive", "--sparse=always", path, image / name)
    finally:
        machine.signal(signal.SIGCONT)
    return image


def restore_image(machine: Machine, image: Path) -> None:
    """Uses the image up. The machine has to be off."""
    for name, path in parts_of(machine).items():
        run("rm", "-rf", path)
        run("mv", image / name, path)
    shutil.rmtree(image)


def boot_clone(original: Machine, image: Path, clone: Machine) -> None:
    """The clone has all files of the original, in its own directories."""
    restore_image(clone, image)
    config = clone.config.read_text().replace(f"{original.directory}/", f"{clone.directory}/")
    clone.config.write_text(config)
    clone.start(ready=False)


def cut_power(*machines: Machine) -> None:
    """None of them notices that another one ends."""
    pids = [pid for machine in machines for pid in machine.pids()]
    machines[0].signal(signal.SIGSTOP, pids)
    for machine in machines:
        machine.power_off()


def take_witness_image(witness: Witness) -> bytes:
    return (witness.data / "witness.json").read_bytes()


def restore_witness_image(witness: Witness, image: bytes) -> None:
    witness.stop(signal.SIGKILL)
    (witness.data / "witness.json").write_bytes(image)
    witness.start()


def refuses_write(machine: Machine, database: str, statement: str) -> bool:
    assert machine.is_alive(), machine.log()[-2000:]
    # A node that still trusts its write lock proposes the transaction, and would wait for a quorum that never comes.
    with machine.changed(write={"commit_timeout": "15s"}):
        done = shell(machine.db(database), statement, check=False, timeout=REFUSAL_TIMEOUT)
    return bool(done.returncode)
