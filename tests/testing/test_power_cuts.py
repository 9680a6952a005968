"""The states in which a power cut leaves a simulated disk, and the memory needed to choose one."""

import hashlib
import itertools
import tracemalloc
from collections.abc import Generator
from contextlib import contextmanager
from pathlib import Path
from random import Random

import pytest

from casty.testing.sim.disk import HostDisk
from casty.testing.sim.files import SECTOR, SimulatedDisk, disk_with

LOG = Path("log")


@contextmanager
def memory_limit(size: int) -> Generator[None]:
    """Fail if the block has more than `size` bytes allocated at any moment."""
    tracemalloc.start()
    try:
        yield
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak <= size


def disk_during_append(durable: bytes, unsynced: bytes, names: tuple[str, ...] = (LOG.name,)) -> SimulatedDisk:
    """Return a disk on which each named file holds `durable`, followed by `unsynced`."""
    disk = disk_with(dict.fromkeys(names, durable))
    for name in names:
        disk.write(disk.open(Path(name)), unsynced, len(durable))
    return disk


def disk_during_small_changes(random: Random) -> SimulatedDisk:
    """Return a disk with two files and a few unsynced changes: writes, truncations and perhaps a rename."""
    disk = disk_with({name: random.randbytes(random.randrange(8 * SECTOR)) for name in ("a", "b")})
    for _ in range(random.randint(1, 3)):
        fd = disk.open(Path(random.choice("ab")))
        offset = random.randrange(8 * SECTOR)
        size = random.randrange(8 * SECTOR)
        if random.random() < 0.3:
            disk.truncate(fd, offset)
        else:
            disk.write(fd, random.choice((bytes(size), random.randbytes(size))), offset)
    if random.random() < 0.3:
        disk.rename(Path("a"), Path("b"))
    return disk


@pytest.mark.parametrize(
    ("durable_size", "write_size"), [(0, 200_000), (1_000_000, 3_000)], ids=["large write", "large file"]
)
def test_power_cut_needs_only_a_few_copies_of_the_file(durable_size: int, write_size: int) -> None:
    durable = b"x" * durable_size
    unsynced = b"y" * write_size
    partial_writes = 0
    for seed in range(10):
        host = HostDisk(Random(seed), sync_seconds=(0, 0))
        host.files = disk_during_append(durable, unsynced)
        with memory_limit(6 * (durable_size + write_size)):
            host.cut_power()
        if host.files.read(LOG) not in (durable, durable + unsynced):
            partial_writes += 1
    assert partial_writes > 0


def test_sampling_power_cuts_builds_only_the_sampled_states() -> None:
    write_size = 50_000
    disk = disk_during_append(b"", b"y" * write_size, names=("a", "b"))
    with memory_limit(8 * 2 * write_size):
        count = sum(1 for _ in disk.power_cuts(Random(0), limit=10))
    assert count == 10


def test_power_cuts_tear_a_small_write_in_every_possible_way() -> None:
    disk = disk_during_append(b"", b"y" * 4 * SECTOR)
    found = {after.read(LOG) for after in disk.power_cuts(Random(0), limit=100)}
    torn = {b"".join(sectors) for sectors in itertools.product((bytes(SECTOR), b"y" * SECTOR), repeat=4)}
    cut_short = {b"y" * count * SECTOR for count in range(4)}
    assert found >= torn | cut_short


def test_seeds_keep_choosing_the_same_outcomes() -> None:
    """The simulators have pinned seeds, which reproduce their failures only while this digest is unchanged."""
    digest = hashlib.sha256()
    for seed in range(200):
        random = Random(seed)
        host = HostDisk(random, sync_seconds=(0, 0))
        host.files = disk_during_small_changes(random)
        disks = list(host.files.power_cuts(random, limit=10))
        host.cut_power()
        for disk in (*disks, host.files):
            for name, content in sorted(disk.state()):
                digest.update(f"{name} {len(content)} ".encode() + content)
    assert digest.hexdigest()[:16] == "0c78c19309657377"
