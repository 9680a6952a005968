"""The `large` group, which compares a store 17 times its memory limit with one held entirely in memory.

Filling the store with messages would take most of an hour, so its snapshot is generated and restored like a
backup. `main` runs a cluster member.
"""

from __future__ import annotations

import asyncio
import json
import statistics
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from contextlib import asynccontextmanager
from datetime import UTC, datetime
from itertools import batched, chain
from pathlib import Path
from random import Random
from typing import Final

from child import Child, read_line, start

from bench.counters import for_each
from bench.internals import engine_of
from bench.peers.casty_shop import Account, Transfer
from bench.replicated import TIMEOUT_SECONDS, report_of
from bench.results import Figure
from bench.systems import CASTY, variables_of
from casty import DistributedActorSystem, ReplicatedActor, ReplicatedContext, Table, connect, embedded
from casty.cli.console import program
from casty.cluster.system import parts_of
from casty.log.disk.restore import begin_new_cluster
from casty.log.entries import MARK
from casty.raft.types import NodeId, Snapshot
from casty.replicated.store.keys import ROWS, actor_key
from casty.values.packing import pack_values

KEYS: Final = 10_000_000
KEYS_MIN: Final = 20_000
"""The smallest allowed `--keys`. A store with fewer keys would barely exceed `LIMIT_BYTES_MIN`."""
LIMIT_BYTES: Final = 256 << 20
"""The `max_store_size` for KEYS keys. It scales with the number of keys."""
LIMIT_BYTES_MIN: Final = 2 << 20
UNLIMITED_BYTES: Final = 1 << 40

VALUE_BYTES: Final = 424
"""The size of each row's value. With its key and framing, a row takes about 470 bytes."""
ROWS_PER_MESSAGE: Final = 20
MESSAGES_IN_FLIGHT: Final = 16

HOT_ACCOUNTS: Final = 100
TRANSFERS: Final = 300
"""The number of transfers in one round."""


class Archive(ReplicatedActor[list[int]]):
    """An actor that reads and updates the given rows of a large table. Its first message creates row 0."""

    def __init__(self) -> None:
        self.rows = Table[str, bytes]()

    async def receive(self, msg: list[int], ctx: ReplicatedContext[list[int]]) -> None:
        if ctx.is_new:
            self.rows[row_name(0)] = Random(0).randbytes(VALUE_BYTES)
        for name in map(row_name, msg):
            self.rows[name] = self.rows[name][::-1]


def row_name(number: int) -> str:
    """Return a row's key. All keys have the same length, and sort by number."""
    return f"{number:012}"


def setup(system: DistributedActorSystem) -> None:
    system.replicate("archive", Archive)
    system.replicate("account", Account)


async def measure(keys: int, rounds: int, show: Callable[[Figure], None]) -> None:
    """Measure a store of `keys` rows, and call `show` with each figure."""
    limit = max(LIMIT_BYTES_MIN, LIMIT_BYTES * keys // KEYS)
    with tempfile.TemporaryDirectory() as folder:
        on_disk = Path(folder, "paged")
        in_memory = Path(folder, "memory")
        size = await generate(Path(folder, "template"), [on_disk, in_memory], keys)
        show(Figure(f"{keys:,} keys: size of the snapshot", size / 1e9, None, "GB"))
        show(Figure("max_store_size", limit / 2**20, None, "MiB"))
        async with member(on_disk, limit) as paged:
            first = await paged.command("report")
        show(Figure("first start after a restore: CPU time", first["cpu"], None, "s"))
        async with member(on_disk, limit) as paged:
            started = await paged.command("report")
            show(Figure("start after a snapshot: CPU time", started["cpu"], None, "s"))
            async with member(in_memory, UNLIMITED_BYTES) as plain:
                loaded = await plain.command("report")
                ratio = started["cpu"] / loaded["cpu"]
                show(Figure("start after a snapshot, against a store in memory", ratio, 0.1, "×"))
                ratio = await transfer_ratio(paged, plain, rounds)
                show(Figure("leader CPU per transfer on hot keys, against a store in memory", ratio, 1.1, "×"))
            show(Figure("peak RSS of a store in memory", loaded["peak"] / 2**20, None, "MiB"))
            for figure in await paged.command(f"cycle {keys}"):
                show(Figure(*figure))
            last = await paged.command("report")
        show(Figure("peak RSS", max(first["peak"], last["peak"]) / 2**20, 600, "MiB"))


async def generate(template: Path, directories: Iterable[Path], keys: int) -> int:
    """Create data directories whose archive has `keys` copies of a real row. Return the store's size."""
    async with embedded(template, setup) as system:
        await system.ref("archive", Archive).ask([])
        await system.create_snapshot()
        snapshot = snapshot_of(system)
        store = engine_of(system).store
        record = next(store.data.with_prefix(actor_key("archive")))
        key, value = next(store.data.with_prefix(ROWS))
        head = pack_values([store.revision, store.time.to_bytes(8), *record])  # spec REPLICA-5
    row = pack_values([key, value])
    pieces = row.split(row_name(0).encode())

    def rows() -> Iterator[bytes]:
        for numbers in batched(range(keys), 2000):
            yield b"".join(row_name(number).encode().join(pieces) for number in numbers)

    size = len(head) + keys * len(row)
    header = MARK + size.to_bytes(8) + b"\0"  # spec REQUEST-5
    for directory in directories:
        chunks = chain([header, head], rows())
        begin_new_cluster(directory, NodeId("n1"), snapshot.last_included_term, snapshot, chunks, ())
    return size


@asynccontextmanager
async def member(directory: Path, limit: int) -> AsyncIterator[Child]:
    """Run a member in another process, and kill it when the block ends."""
    code = f"from {__name__} import main; main()"
    child = await start("-c", code, str(directory), str(limit), variables=variables_of(CASTY))
    try:
        if not child.listen:
            raise RuntimeError(f"the member in {directory} did not start")
        yield child
    finally:
        await child.kill()


async def transfer_ratio(paged: Child, plain: Child, rounds: int) -> float:
    """Return the median ratio of the CPU times that two members, taking turns, spend on the same transfers."""
    ratios = [
        await transfer_seconds(paged, seed) / await transfer_seconds(plain, seed) for seed in range(rounds + 1)
    ]
    return statistics.median(ratios[1:])  # the first round creates the accounts


async def transfer_seconds(leader: Child, seed: int) -> float:
    """Return the leader's CPU time for one round of transfers."""
    rng = Random(seed)
    async with connect([leader.listen]) as client:

        async def transfer(number: int) -> None:
            source, target = rng.sample(range(HOT_ACCOUNTS), 2)
            message = Transfer(id=f"{seed}-{number}", to=str(target), cents=1, at=datetime.now(UTC))
            await client.ref(f"account/{source}", Account).ask(message, timeout=TIMEOUT_SECONDS)

        before = await leader.command("report")
        await for_each(range(TRANSFERS), transfer)
        after = await leader.command("report")
    return float(after["cpu"] - before["cpu"])


async def cycle(system: DistributedActorSystem, keys: int) -> list[Figure]:
    """Update random rows until the member has begun and finished a snapshot of its own accord."""
    rng = Random(0)
    archive = system.ref("archive", Archive)
    snapshotter = parts_of(system).raft_host.applier.snapshotter
    old = snapshot_of(system)

    async def update_until(is_done: Callable[[], bool]) -> tuple[int, float]:
        began = time.perf_counter()
        rows = 0
        while not rows or not is_done():
            messages = [rng.choices(range(keys), k=ROWS_PER_MESSAGE) for _ in range(MESSAGES_IN_FLIGHT)]
            await asyncio.gather(*(archive.ask(each, timeout=None) for each in messages))
            rows += ROWS_PER_MESSAGE * MESSAGES_IN_FLIGHT
            if snapshotter.failure:
                raise RuntimeError(f"the snapshot failed: {snapshotter.failure}")
        return rows, time.perf_counter() - began

    rows_before, seconds_before = await update_until(
        lambda: snapshotter.is_saving or snapshot_of(system) != old
    )
    # Under this load, the next snapshot may begin at once, so wait for this one in particular.
    saving = vars(snapshotter)["_saving"]
    rows_during, seconds_during = await update_until(lambda: saving.done())
    rate = rows_before / seconds_before
    ratio = rows_during / seconds_during / rate
    return [
        Figure("updates of random keys between snapshots", rate, None, "/s"),
        Figure("the same during a snapshot, against between snapshots", ratio, 0.5, "×", is_minimum=True),
        Figure("duration of that snapshot", seconds_during, None, "s"),
        Figure("write amplification: snapshot bytes per changed byte", keys / rows_before, None, "×"),
    ]


def snapshot_of(system: DistributedActorSystem) -> Snapshot:
    """Return the member's latest snapshot."""
    raft = parts_of(system).raft_host.raft
    assert raft is not None and raft.snapshot is not None
    return raft.snapshot


async def serve(directory: str, limit: str) -> None:
    """Run a member that answers the lines `cycle KEYS` and `report` until its standard input ends."""
    async with embedded(directory, setup, port=0, max_store_size=int(limit), accept_unreadable=True) as system:
        await system.ref("archive", Archive).ask([0], timeout=TIMEOUT_SECONDS)
        # The compatibility check would decode every row in the background, and hide the costs to be compared.
        # The group `check` measures it.
        vars(engine_of(system).check)["_task"].cancel()
        print(system.listen, flush=True)
        while line := await read_line():
            match line.split():
                case ["cycle", keys]:
                    print(json.dumps(await cycle(system, int(keys))), flush=True)
                case _:
                    print(json.dumps(report_of(system)), flush=True)


@program
def main() -> int:
    asyncio.run(serve(*sys.argv[1:]))
    return 0
