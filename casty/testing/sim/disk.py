"""Adds delays, failures and power cuts to `casty.testing.sim.files`."""

import errno
from collections.abc import Iterator
from pathlib import Path
from random import Random

from casty.testing.sim.files import CAPACITY, File, Names, PossibleContents, SimulatedDisk
from casty.testing.sim.threads import Threads

SYNCS = frozenset({"sync", "sync_data", "sync_directory"})


class HostDisk:
    """A simulated host's disk, whose files persist across process restarts."""

    def __init__(self, random: Random, sync_seconds: tuple[float, float]) -> None:
        self.random = random
        self.sync_seconds = sync_seconds
        self.stalled_until = 0.0
        """Syncs block until this time."""
        self.is_failing = False
        """Whether every disk operation fails, until the disk is repaired or replaced."""
        self.has_failed = False
        """Whether an operation has failed since the last repair."""
        self.syncs = 0
        self.capacity = CAPACITY
        self.files: SimulatedDisk = SimulatedDisk()

    def repair(self) -> None:
        """Clear all disk faults. Data lost in a failed sync stays lost."""
        self.is_failing = False
        self.stalled_until = 0.0
        self.files.failing_syncs = 0

    def replace(self) -> None:
        """Replace the disk with an empty one. The host must not have a running process."""
        self.repair()
        self.files = SimulatedDisk()

    def open(self, threads: Threads) -> ProcessDisk:
        """Open the disk for a new process, with the files as the last process or power cut left them."""
        disk = ProcessDisk(self, threads)
        for names, found in (
            (disk.cached_names, self.files.cached_names),
            (disk.durable_names, self.files.durable_names),
        ):
            names.update(found)
        disk.pending_names = list(self.files.pending_names)
        disk.inode_number = self.files.inode_number
        self.files = disk
        return disk

    def cut_power(self) -> None:
        """Simulate a power failure. Synced data survives, along with a random subset of unsynced changes."""
        names: Names = dict(self.files.durable_names)
        chance = self.random.choice((0.0, 0.5, 1.0))
        for change in self.files.pending_names:
            if self.random.random() < chance:
                change(names)
        after = SimulatedDisk()
        for name, file in names.items():
            content = _kept(file, self.random)
            after.durable_names[name] = File(content, content)
        after.cached_names = dict(after.durable_names)
        after.inode_number = self.files.inode_number
        self.files = after


def _kept(file: File, random: Random) -> bytes:
    if not file.pending:
        return file.durable
    chance = random.random()
    if chance < 0.3:
        return file.durable
    if chance < 0.5:
        return file.contents_if_synced()
    return random.choice(PossibleContents(file, random))


class ProcessDisk(SimulatedDisk):
    """One process's view of its host's disk."""

    def __init__(self, host: HostDisk, threads: Threads) -> None:
        super().__init__()
        self._host = host
        self._threads = threads
        self.before_call = self._take_time
        self.capacity = lambda: host.capacity

    @property
    def open_files(self) -> int:
        return len(self._open) + (self._lock_fd is not None)

    def _take_time(self, call: str) -> None:
        """Inject latency and failures before a disk operation. Only syncs take time."""
        host = self._host
        now = self._threads.clock.now
        self._threads.require_alive()
        if call in SYNCS:
            host.syncs += 1
            self._threads.sleep(max(0.0, host.stalled_until - now) + host.random.uniform(*host.sync_seconds))
        if host.is_failing:
            host.has_failed = True
            raise OSError(errno.EIO, "input/output error")

    def read_uncached(self, path: Path, piece_bytes: int) -> Iterator[bytes]:
        content = self.read(path)
        for start in range(0, len(content), piece_bytes):
            yield content[start : start + piece_bytes]
