"""A `Site` whose machines each have a `FaultyDisk`."""

from pathlib import Path

from harness.faulty_disk import FaultyDisk
from harness.guards import status_of, wait_for_state
from harness.processes import LONG, wait_for
from harness.site import Site, SiteMachine


class FaultySite(Site):
    def __init__(
        self, folder: Path, program: Path, disk_mib: int = 512, witness: bool = False
    ) -> None:
        super().__init__(folder, program, witness)
        self.disks = {
            machine: FaultyDisk(machine.folder / "disk", disk_mib) for machine in self.nodes
        }
        for machine, disk in self.disks.items():
            machine.data = disk.folder / "data"

    def run_application(
        self, name: str, holder: SiteMachine, *options: str, address: str | None = None
    ) -> dict:
        """Runs the application on `holder`, with the other nodes as standbys. Returns its first answer."""
        for machine in sorted(self.nodes, key=lambda machine: machine is not holder):
            self.guard(machine, name, *options, address=address).start()
            wait_for_state(machine, name, "running")
        self.wait_for_standbys(name)
        return self.answer("/count", host=holder.address)

    def wait_for_standbys(self, name: str) -> None:
        def are_known() -> bool:
            counts = {len(status_of(one, name).get("standbys", ())) for one in self.nodes}
            return counts == {len(self.nodes) - 1}

        wait_for(are_known, LONG, "all standbys")

    def repair_disks(self) -> None:
        for disk in self.disks.values():
            disk.repair()

    def clear(self) -> None:
        self.repair_disks()
        super().clear()
        for disk in self.disks.values():
            disk.remove()
