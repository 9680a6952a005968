"""The `large` group, which measures a store 15 times the size of its memory limit.

The group follows one data directory through a restore, the first compatibility check, a deploy, a restart,
a snapshot, two log replays and the addition of a second member. Every member runs with the compatibility check
on.

Filling the store with messages would take too long, so its snapshot is generated and restored like a backup.
`main` runs a cluster member.
"""

import asyncio
import json
import resource
import shutil
import statistics
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, closing
from dataclasses import dataclass
from datetime import UTC, datetime
from itertools import batched, chain
from pathlib import Path
from random import Random
from typing import Any, ClassVar, Final

from child import Child, read_line, spawn, start

from bench.counters import for_each
from bench.internals import engine_of
from bench.peers.casty_shop import Account, Transfer
from bench.results import Figure
from bench.systems import CASTY, variables_of
from casty import DistributedActorSystem, ReplicatedActor, ReplicatedContext, Table, connect, embedded
from casty.cli.console import program
from casty.cluster.system import parts_of
from casty.raft.types import NodeId, Snapshot
from casty.raft_host.apply.snapshot_format import read_contents
from casty.raft_host.disk.restore import begin_new_cluster
from casty.raft_host.entries import MARK
from casty.replicated.store.blocks import BlockIndex
from casty.replicated.store.keys import ROWS, actor_key
from casty.replicated.store.memory import changes_limit
from casty.replicated.store.pager import FLUSH_SHARE, REPLAY_BYTES_MAX
from casty.serialization.packing import pack_values
from casty.storage.files import FileStorage

KEYS: Final = 2_100_000
KEYS_MIN: Final = 20_000
"""The smallest allowed `--keys`. A store with fewer keys would barely exceed `LIMIT_BYTES_MIN`."""
LIMIT_BYTES: Final = 64 << 20
"""The `max_store_size` for KEYS keys. It scales with the number of keys."""
LIMIT_BYTES_MIN: Final = 2 << 20
UNLIMITED_BYTES: Final = 1 << 40

RSS_OVERHEAD_BYTES: Final = 200 << 20
"""The memory that the manual tells operators to allow in addition to twice `max_store_size`."""

VALUE_BYTES: Final = 385
"""The size of each row's content. With its key, class name and framing, a row takes about 480 bytes."""
ROWS_PER_MESSAGE: Final = 20
MESSAGES_IN_FLIGHT: Final = 16

HOT_ROWS: Final = 1000
"""The number of rows that the hot replay updates repeatedly. They fit well within `LIMIT_BYTES_MIN`."""
FLUSH_FRACTION: Final = 0.9
"""How close the scattered replay's changes come to the size that triggers a snapshot."""

TIMEOUT_SECONDS: Final = 120.0
POLL_SECONDS: Final = 0.05
SETTLE_SECONDS: Final = 2.0
"""How long a member keeps running after its check is done, so that a pass that starts late is counted."""

HOT_ACCOUNTS: Final = 100
TRANSFERS: Final = 300
"""The number of transfers in one round."""


@dataclass(frozen=True)
class Document:
    """The value of a table row. Counting its instances shows how often a process has decoded a row."""

    instances: ClassVar[int] = 0

    content: bytes

    def __post_init__(self) -> None:
        Document.instances += 1


@dataclass(frozen=True)
class TitledDocument(Document):
    """The next version of `Document`. Deploying it affects every row."""

    title: str = ""


class Archive(ReplicatedActor[list[int]]):
    """An actor that updates the given rows of a large table. Its first message creates row 0."""

    def __init__(self) -> None:
        self.rows = Table[str, Document]()

    async def receive(self, msg: list[int], ctx: ReplicatedContext[list[int]]) -> None:
        if ctx.is_new:
            self.rows[row_name(0)] = Document(Random(0).randbytes(VALUE_BYTES))
        for name in map(row_name, msg):
            self.rows[name] = Document(self.rows[name].content[::-1])


def row_name(number: int) -> str:
    """Return a row's key. All keys have the same length, and sort by number."""
    return f"{number:012}"


def setup(system: DistributedActorSystem) -> None:
    system.replicate("archive", Archive)
    system.replicate("account", Account)


def setup_next_version(system: DistributedActorSystem) -> None:
    system.register_type(TitledDocument, f"{__name__}:Document")
    setup(system)


SETUPS: Final = {"current": setup, "next": setup_next_version}


async def measure(keys: int, rounds: int, show: Callable[[Figure], None]) -> None:
    """Measure a store of `keys` rows, and call `show` with each figure."""
    limit = max(LIMIT_BYTES_MIN, LIMIT_BYTES * keys // KEYS)
    with tempfile.TemporaryDirectory() as folder:
        directory = Path(folder, "paged")
        size = await generate(Path(folder, "template"), directory, keys)
        show(Figure(f"{keys:,} keys: size of the snapshot", size / 1e9, None, "GB"))
        show(Figure("max_store_size", limit / 2**20, None, "MiB"))
        indexing = statistics.median(indexing_seconds(directory) for _ in range(3))
        show(Figure("reading and indexing the snapshot: CPU time", indexing, None, "s"))

        scenario = Scenario(directory, keys, limit, indexing, show)
        await scenario.restore()
        await scenario.deploy()
        await scenario.restart(rounds)
        await scenario.replay()
        await scenario.add_member()
        target = (2 * limit + RSS_OVERHEAD_BYTES) / 2**20
        show(Figure("peak RSS of any paged member", scenario.peak_bytes / 2**20, target, "MiB"))


class Scenario:
    """The steps of the benchmark, which must run in order because they share one data directory.

    A start's CPU time is that of the whole process, including the interpreter's startup and imports.

    Args:
        directory: The restored data directory.
        keys: The number of rows in the store.
        limit: The members' `max_store_size`, in bytes.
        indexing: The CPU time of reading and indexing the snapshot, in seconds.
        show: A function that receives each figure.
    """

    def __init__(
        self, directory: Path, keys: int, limit: int, indexing: float, show: Callable[[Figure], None]
    ) -> None:
        self.peak_bytes = 0
        """The highest resident memory of any paged member so far."""
        self._directory = directory
        self._keys = keys
        self._limit = limit
        self._indexing = indexing
        self._show = show

    @asynccontextmanager
    async def _paged_member(
        self, directory: Path, seed: str = "", version: str = "current"
    ) -> AsyncIterator[Child]:
        """Run a member with the memory limit, and record its peak memory when the block ends."""
        async with member(directory, self._limit, seed, version) as child:
            yield child
            report = await child.command("report")
            self.peak_bytes = max(self.peak_bytes, report["peak"])

    async def restore(self) -> None:
        """Measure the first start after a restore, and the complete pass of the compatibility check."""
        async with self._paged_member(self._directory) as paged:
            started = await paged.command("started")
            checked = await paged.command("checked")
        if checked["decoded"] < self._keys:
            raise RuntimeError(f"the check decoded only {checked['decoded']:,} of {self._keys:,} rows")
        show = self._show
        title = "first answer after a restore"
        show(Figure(f"{title}: CPU time", started["cpu"], None, "s"))
        show(Figure(f"{title}, against reading and indexing", started["cpu"] / self._indexing, 2, "×"))
        title = "complete compatibility check, in the background"
        show(Figure(f"{title}: CPU time", checked["cpu"] - started["cpu"], None, "s"))
        show(Figure(f"{title}: duration", checked["time"] - started["time"] - SETTLE_SECONDS, None, "s"))

    async def deploy(self) -> None:
        """Measure the first start of a version that has changed the class of every row."""
        # The later steps need a directory in which the current version has finished its check.
        copy = self._directory.with_name("deployed")
        shutil.copytree(self._directory, copy)
        async with self._paged_member(copy, version="next") as paged:
            started = await paged.command("started")
        shutil.rmtree(copy)
        if not started["decoded"]:
            raise RuntimeError("the changed version answered without decoding a sample")
        show = self._show
        title = "first answer of a changed version"
        show(Figure(f"{title}: CPU time", started["cpu"], None, "s"))
        show(Figure(f"{title}, against reading and indexing", started["cpu"] / self._indexing, 2, "×"))

    async def restart(self, rounds: int) -> None:
        """Measure a restart with an almost empty log, then traffic on hot keys, and then a snapshot."""
        show = self._show
        # The copy includes the result of the check, so neither member decodes rows during the comparison.
        copy = self._directory.with_name("memory")
        shutil.copytree(self._directory, copy)
        async with self._paged_member(self._directory) as paged:
            started = await paged.command("started")
            checked = await paged.command("checked")
            show(Figure("records decoded by a restart with unchanged code", checked["decoded"], 0, ""))
            show(Figure("start after a snapshot: CPU time", started["cpu"], None, "s"))
            async with member(copy, UNLIMITED_BYTES) as plain:
                loaded = await plain.command("started")
                # The imports cost the same with any store, so they would tie this ratio to the number of keys.
                ratio = (started["cpu"] - started["import_cpu"]) / (loaded["cpu"] - loaded["import_cpu"])
                show(Figure("the same without imports, against a store in memory", ratio, 0.1, "×"))
                ratio = await transfer_ratio(paged, plain, rounds)
                show(Figure("leader CPU per transfer on hot keys, against a store in memory", ratio, 1.1, "×"))
            shutil.rmtree(copy)
            show(Figure("peak RSS of a store in memory", loaded["peak"] / 2**20, None, "MiB"))
            for figure in await paged.command(f"cycle {self._keys}"):
                show(Figure(*figure))

    async def replay(self) -> None:
        """Measure restarts after a crash that left a long log, first of hot and then of scattered updates."""
        show = self._show
        for pattern, command in (("hot", "write-hot"), ("scattered", f"write-scattered {self._keys}")):
            async with self._paged_member(self._directory) as paged:
                log_bytes = await paged.command(command)
            began = time.monotonic()
            async with self._paged_member(self._directory) as paged:
                seconds = time.monotonic() - began
                started = await paged.command("started")
                checked = await paged.command("checked")
            title = f"replay of {pattern} updates"
            show(Figure(f"{title}: size of the log", log_bytes / 2**20, None, "MiB"))
            show(Figure(f"{title}: CPU time until the first answer", started["cpu"], None, "s"))
            show(Figure(f"{title}: time until the first answer", seconds, None, "s"))
            show(Figure(f"{title}: records decoded", checked["decoded"], 0, ""))

    async def add_member(self) -> None:
        """Measure a new member that runs the leader's code, from its start until it reports being ready."""
        async with self._paged_member(self._directory) as leader:
            await leader.command("snapshot")  # the replay has been measured separately
            began = time.monotonic()
            async with self._paged_member(self._directory.with_name("new"), leader.listen) as new:
                command = ["-m", "casty", "members", "add", "n2", "--seeds", leader.listen]
                adding = Child(await spawn(sys.executable, *command, variables=variables_of(CASTY)))
                status = await adding.wait()
                await adding.kill()
                if status:
                    raise RuntimeError(f"`casty members add` exited with status {status}")
                ready = await new.command("started")
        show = self._show
        title = "new member until it is ready"
        show(Figure(f"{title}: CPU time", ready["cpu"], None, "s"))
        show(Figure(f"{title}: duration", ready["time"] - began, None, "s"))
        show(Figure(f"{title}, against reading and indexing", ready["cpu"] / self._indexing, 3, "×"))


async def generate(template: Path, directory: Path, keys: int) -> int:
    """Create a data directory whose archive has `keys` copies of a real row. Return the store's size."""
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
    chunks = chain([header, head], rows())
    begin_new_cluster(directory, NodeId("n1"), snapshot.last_included_term, snapshot, chunks, ())
    return size


def indexing_seconds(directory: Path) -> float:
    """Return the CPU time of reading, verifying and indexing a directory's snapshot, without saving the index.

    No member can serve a snapshot that it has not seen before with less work than this.
    """
    with closing(FileStorage.open(directory, NodeId("n1"))) as storage:
        snapshot = storage.load().snapshot
        assert snapshot is not None
        began = time.process_time()
        file = storage.open_snapshot(snapshot)
        extent = read_contents(file.read, snapshot.size).store
        BlockIndex.scan(file.verified_chunks(*extent))
        return time.process_time() - began


@asynccontextmanager
async def member(directory: Path, limit: int, seed: str = "", version: str = "current") -> AsyncIterator[Child]:
    """Run a member in another process, and kill it when the block ends. See `serve` for the arguments."""
    code = f"from {__name__} import main; main()"
    child = await start("-c", code, str(directory), str(limit), seed, version, variables=variables_of(CASTY))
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


async def update_rows(system: DistributedActorSystem, rng: Random, keys: int, messages: int) -> None:
    """Send concurrent messages, each of which updates random rows among the first `keys`."""
    archive = system.ref("archive", Archive)
    rows = [rng.choices(range(keys), k=ROWS_PER_MESSAGE) for _ in range(messages)]
    await asyncio.gather(*(archive.ask(each, timeout=None) for each in rows))


async def cycle(system: DistributedActorSystem, keys: int) -> list[Figure]:
    """Update random rows until the member has begun and finished a snapshot of its own accord."""
    rng = Random(0)
    snapshotter = parts_of(system).raft_host.applier.snapshotter
    old = snapshot_of(system)

    async def update_until(is_done: Callable[[], bool]) -> tuple[int, float]:
        began = time.perf_counter()
        rows = 0
        while not rows or not is_done():
            await update_rows(system, rng, keys, MESSAGES_IN_FLIGHT)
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
        Figure("the same during a snapshot, against between snapshots", ratio, 0.42, "×", is_minimum=True),
        Figure("duration of that snapshot", seconds_during, None, "s"),
        Figure("write amplification: snapshot bytes per changed byte", keys / rows_before, None, "×"),
    ]


async def write_log(
    system: DistributedActorSystem, keys: int, messages: int, is_done: Callable[[], bool]
) -> int:
    """Take a snapshot, then call `update_rows` until `is_done()`. Return the bytes logged since the snapshot.

    Raises:
        RuntimeError: The member began another snapshot, so a restart would not replay all the updates.
    """
    await system.create_snapshot()
    snapshotter = parts_of(system).raft_host.applier.snapshotter
    snapshot = snapshot_of(system)
    rng = Random(1)
    while not is_done():
        await update_rows(system, rng, keys, messages)
        if snapshotter.is_busy or snapshot_of(system) != snapshot:
            raise RuntimeError("the member began a snapshot before the log to replay was complete")
    return snapshotter.unsaved_bytes


async def write_hot_log(system: DistributedActorSystem, limit: int) -> int:
    """Update a few rows until the log is twice as large as the memory limit. Return its size in bytes.

    Overwriting a row takes no more memory, so the limit does not trigger a snapshot.
    """
    snapshotter = parts_of(system).raft_host.applier.snapshotter
    return await write_log(system, HOT_ROWS, MESSAGES_IN_FLIGHT, lambda: snapshotter.unsaved_bytes >= 2 * limit)


async def write_scattered_log(system: DistributedActorSystem, keys: int, limit: int) -> int:
    """Update random rows until their memory almost triggers a snapshot. Return the log's size in bytes."""
    store = engine_of(system).store

    def is_almost_due() -> bool:
        threshold = min(FLUSH_SHARE * changes_limit(store.data, limit), REPLAY_BYTES_MAX)
        return store.data.size >= FLUSH_FRACTION * threshold

    # One message at a time cannot overshoot the threshold, even with the smallest limit.
    return await write_log(system, keys, 1, is_almost_due)


def snapshot_of(system: DistributedActorSystem) -> Snapshot:
    """Return the member's latest snapshot."""
    raft = parts_of(system).raft_host.raft
    assert raft is not None and raft.snapshot is not None
    return raft.snapshot


def progress() -> dict[str, Any]:
    """Return this member's peak RSS in bytes, its CPU time, its clock, and its count of `Document`s."""
    peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * (1 if sys.platform == "darwin" else 1024)
    return {"peak": peak, "cpu": time.process_time(), "time": time.monotonic(), "decoded": Document.instances}


async def wait_until_checked(system: DistributedActorSystem) -> None:
    """Wait until the compatibility check has covered the whole store. Raise RuntimeError if it fails."""
    check = engine_of(system).check
    while not check.status()["is_done"]:
        await asyncio.sleep(POLL_SECONDS)
    await asyncio.sleep(SETTLE_SECONDS)
    if findings := check.status()["findings"]:
        raise RuntimeError(f"the member cannot read the generated store: {findings}")


async def serve(directory: str, limit: int, seed: str, version: str) -> None:
    """Run a member with a `max_store_size` of `limit` bytes, until its standard input ends.

    Without a `seed`, the member is an embedded node, and prints its address once it has answered a message.
    With one, it prints its address at once, and waits to be added to the seed's cluster as `n2`.
    `version` is a key of `SETUPS`.
    """
    import_seconds = time.process_time()
    if not seed:
        async with embedded(directory, SETUPS[version], port=0, max_store_size=limit) as system:
            await system.ref("archive", Archive).ask([], timeout=TIMEOUT_SECONDS)
            print(system.listen, flush=True)
            await answer_commands(system, limit, import_seconds)
        return
    system = DistributedActorSystem(
        "127.0.0.1", 0, [seed], node_id="n2", join_only=True, persistence_dir=directory, max_store_size=limit
    )
    SETUPS[version](system)
    async with system:
        print(system.listen, flush=True)
        await system.wait_ready()
        while not system.health().is_ready:
            await asyncio.sleep(POLL_SECONDS)
        await answer_commands(system, limit, import_seconds)


async def answer_commands(system: DistributedActorSystem, limit: int, import_seconds: float) -> None:
    """Answer each line of standard input with a line of JSON. Call this as soon as the member is ready."""
    started = {**progress(), "import_cpu": import_seconds}
    while line := await read_line():
        answer: object
        match line.split():
            case ["started"]:
                answer = started
            case ["report"]:
                answer = progress()
            case ["checked"]:
                await wait_until_checked(system)
                answer = progress()
            case ["snapshot"]:
                answer = await system.create_snapshot()
            case ["cycle", keys]:
                answer = await cycle(system, int(keys))
            case ["write-hot"]:
                answer = await write_hot_log(system, limit)
            case ["write-scattered", keys]:
                answer = await write_scattered_log(system, int(keys), limit)
            case _:
                raise ValueError(f"unknown command {line!r}")
        print(json.dumps(answer), flush=True)


@program
def main() -> int:
    directory, limit, seed, version = sys.argv[1:]
    asyncio.run(serve(directory, int(limit), seed, version))
    return 0
