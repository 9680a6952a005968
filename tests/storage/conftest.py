from pathlib import Path

import pytest

from casty.testing.sim.files import SimulatedDisk
from tests.storage.stores import SIMULATED_PATH, FailingDisk, Machine, MachineWithFiles, MachineWithMemory


@pytest.fixture(params=["files", "simulated files", "memory"])
def machine(request: pytest.FixtureRequest, tmp_path: Path) -> Machine:
    """Provide each storage backend in turn, so that all of them must pass the same tests."""
    match request.param:
        case "files":
            return MachineWithFiles(tmp_path / "store", FailingDisk())
        case "simulated files":
            return MachineWithFiles(SIMULATED_PATH, SimulatedDisk())
        case _:
            return MachineWithMemory()
