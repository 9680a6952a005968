"""Generates a large backup for the `archive` group, and measures the `casty` commands that read it.

Filling a store with messages would take too long, so the backup is generated from copies of one real actor
and one real row. Half of its keys are actors, and half are the rows of a single table.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal
from itertools import batched, chain
from pathlib import Path
from typing import NamedTuple

from bench.internals import engine_of
from bench.large_store import Archive, row_name, snapshot_of
from casty import DistributedActorSystem, ReplicatedActor, ReplicatedContext, embedded
from casty.log.entries import MARK
from casty.replicated.store.keys import ROWS, actor_key
from casty.storage import snapshots
from casty.values.packing import pack_values


@dataclass(frozen=True)
class Line:
    product: str
    price: Decimal


class Order(ReplicatedActor[str]):
    """An actor whose record is about as large as a row of `Archive`."""

    def __init__(self) -> None:
        self.created = datetime(2026, 1, 1, tzinfo=UTC)
        self.lines = [Line("tea", Decimal("4.50"))]
        self.note = ""

    async def receive(self, msg: str, ctx: ReplicatedContext[str]) -> None:
        self.note = msg


def setup(system: DistributedActorSystem) -> None:
    system.replicate("archive", Archive)
    system.replicate("order", Order)


class Usage(NamedTuple):
    """The resources that a process has used."""

    cpu_seconds: float
    peak_bytes: int
    """The peak RSS. On Linux, this is an upper bound: a child's peak starts at the memory of its parent."""


def run_casty(*arguments: str) -> Usage:
    """Run a `casty` command and return its costs. Raise RuntimeError if it fails."""
    command = [sys.executable, "-m", "casty", *arguments]
    silence = [(os.POSIX_SPAWN_OPEN, 1, os.devnull, os.O_WRONLY, 0)]
    pid = os.posix_spawn(sys.executable, command, os.environ, file_actions=silence)
    _, status, usage = os.wait4(pid, 0)
    if status:
        raise RuntimeError(f"`casty {arguments[0]}` exited with status {os.waitstatus_to_exitcode(status)}")
    peak_bytes = usage.ru_maxrss * (1 if sys.platform == "darwin" else 1024)
    return Usage(usage.ru_utime + usage.ru_stime, peak_bytes)


async def generate(template: Path, backup: Path, count: int) -> None:
    """Write a backup with `count` orders and an archive of `count` rows. `template` is a scratch directory."""
    first_order = f"order/{row_name(0)}"
    async with embedded(template, setup) as system:
        await system.ref("archive", Archive).ask([])
        await system.ref(first_order, Order).ask("x" * 310)
        await system.create_snapshot()
        snapshot = snapshot_of(system)
        store = engine_of(system).store
        archive = next(store.data.with_prefix(actor_key("archive")))
        head = pack_values([store.revision, store.time.to_bytes(8), *archive])  # spec REPLICA-5
        order = pack_values([*next(store.data.with_prefix(actor_key(first_order)))])
        row = pack_values([*next(store.data.with_prefix(ROWS))])

    def copies(item: bytes) -> Iterator[bytes]:
        pieces = item.split(row_name(0).encode())
        for numbers in batched(range(count), 2000):
            yield b"".join(row_name(number).encode().join(pieces) for number in numbers)

    size = len(head) + count * (len(order) + len(row))
    header = MARK + size.to_bytes(8) + b"\0"  # spec REQUEST-5
    file = snapshots.begin_file(backup, snapshot)
    for chunk in chain([header, head], copies(order), copies(row)):
        file.append(chunk)
    snapshots.name_file(backup, file, snapshot._replace(size=file.size, checksum=file.checksum))
