"""The storage backends under test: real files, simulated files and memory."""

import errno
from pathlib import Path
from random import Random
from typing import Protocol

from casty.base.disk import Disk, Sizes
from casty.raft.types import Recovered
from casty.storage.api import Storage
from casty.storage.files import FileStorage
from casty.storage.memory import MemoryStorage
from casty.testing.sim.files import SimulatedDisk
from tests.storage.histories import ME

SMALL = Sizes(segment_bytes_max=4096, room_bytes=1024, step_bytes=1000)
"""File sizes small enough that a short test creates and deletes segments."""

SIMULATED_PATH = Path("store")
"""The path to use on a simulated disk, which has only one directory."""


class FailingDisk(Disk):
    """A real disk whose next `failing_syncs` file syncs raise an I/O error."""

    def __init__(self) -> None:
        self.failing_syncs = 0

    def sync_data(self, fd: int) -> None:
        self._maybe_fail()
        super().sync_data(fd)

    def sync(self, fd: int) -> None:
        self._maybe_fail()
        super().sync(fd)

    def _maybe_fail(self) -> None:
        if self.failing_syncs:
            self.failing_syncs -= 1
            raise OSError(errno.EIO, "input/output error")


class Machine(Protocol):
    """A machine that holds one storage across restarts. Only one instance may be open at a time."""

    def open(self) -> Storage:
        """Open the storage as a newly started process would, without loading it."""
        ...

    def fail_next_sync(self) -> None: ...


class MachineWithFiles:
    """A `FileStorage` on a real or a simulated disk."""

    def __init__(self, path: Path, disk: FailingDisk | SimulatedDisk) -> None:
        self.path = path
        self.disk = disk
        self.random = Random(0)

    def open(self) -> Storage:
        return file_store(self.disk, self.path, self.random)

    def fail_next_sync(self) -> None:
        self.disk.failing_syncs = 1


class MachineWithMemory:
    """A machine whose `MemoryStorage` doubles as its disk."""

    def __init__(self) -> None:
        self.store = MemoryStorage(Random(0))

    def open(self) -> Storage:
        return self.store

    def fail_next_sync(self) -> None:
        self.store.fail_next_sync()


def file_store(disk: Disk, path: Path = SIMULATED_PATH, random: Random | None = None) -> FileStorage:
    random_bytes = (random or Random(0)).randbytes
    return FileStorage.open(path, ME, sizes=SMALL, disk=disk, random_bytes=random_bytes, threaded=False)


def loaded(machine: Machine) -> Storage:
    store = machine.open()
    store.load()
    return store


def recover(machine: Machine) -> Recovered:
    """Open, load and close the machine's storage, and return the state that it recovered."""
    store = machine.open()
    try:
        return store.load()
    finally:
        store.close()
