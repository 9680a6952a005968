"""The `export` group, which measures the memory and CPU time of `casty export` on a large backup.

Filling a store with messages would take too long, so the backup is generated from copies of one real actor
and one real row. Half of its keys are actors, and half are the rows of a single table.
"""

from __future__ import annotations

import os
import sqlite3
import sys
import tempfile
from collections.abc import Callable, Iterator
from contextlib import closing
from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal
from itertools import batched, chain
from pathlib import Path
from typing import Final, NamedTuple

from bench.internals import engine_of
from bench.large_store import Archive, row_name, snapshot_of
from bench.results import Figure
from casty import DistributedActorSystem, ReplicatedActor, ReplicatedContext, embedded
from casty.base.threads import run_in_thread
from casty.log.entries import MARK
from casty.replicated.store.keys import ROWS, actor_key
from casty.storage import snapshots
from casty.values.packing import pack_values

MEMORY_MIB_MAX: Final = 200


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


async def measure(keys: int, show: Callable[[Figure], None]) -> None:
    """Export a backup of `keys` actors and rows in another process, and call `show` with each figure."""
    count = keys // 2
    with tempfile.TemporaryDirectory() as folder:
        backup = Path(folder, "backup")
        await generate(Path(folder, "template"), backup, count)
        for figure in await run_in_thread(run_export, backup, count):
            show(figure)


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


def run_export(backup: Path, count: int) -> list[Figure]:
    """Run `casty export`, check that both tables have `count` rows, and return the command's costs."""
    database = backup.with_name("export.db")
    usage = run_casty("export", str(backup), str(database))
    with closing(sqlite3.connect(database)) as connection:
        for table in ("order", "archive.rows"):
            (found,) = connection.execute(f'SELECT count(*) FROM "{table}"').fetchone()
            if found != count:
                raise RuntimeError(f"the exported table {table} has {found:,} of {count:,} rows")
    return [
        Figure(f"{2 * count:,} actors and rows: size of the backup", backup.stat().st_size / 1e9, None, "GB"),
        Figure("export: size of the database", database.stat().st_size / 1e9, None, "GB"),
        Figure("export: CPU time", usage.cpu_seconds, None, "s"),
        Figure("export: peak RSS", usage.peak_bytes / 2**20, MEMORY_MIB_MAX, "MiB"),
    ]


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
