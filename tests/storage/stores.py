"""The storage backends under test: real files, simulated files and memory."""

from __future__ import annotations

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
"""So that a short test sees segments come and go."""

SOMEWHERE = Path("store")
"""The directory of a simulated disk, which has only one."""


class FailingDisk(Disk):
    """A real disk, of which the next `failing_syncs` syncs of files fail."""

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
    """A place for one store, of which at most one is open."""

    def open(self) -> Storage:
        """The store as the next process opens it, not loaded yet."""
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
    """A `MemoryStorage`, which is its own disk."""

    def __init__(self) -> None:
        self.store = MemoryStorage(Random(0))

    def open(self) -> Storage:
        return self.store

    def fail_next_sync(self) -> None:
        self.store.fail_next_sync()


def file_store(disk: Disk, path: Path = SOMEWHERE, random: Random | None = None) -> FileStorage:
    random_bytes = (random or Random(0)).randbytes
    return FileStorage.open(path, ME, sizes=SMALL, disk=disk, random_bytes=random_bytes, threaded=False)


def loaded(machine: Machine) -> Storage:
    store = machine.open()
    store.load()
    return store


def found(machine: Machine) -> Recovered:
    """What the next process finds on the disk, which no process has open."""
    store = machine.open()
    try:
        return store.load()
    finally:
        store.close()
