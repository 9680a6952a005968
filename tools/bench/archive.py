"""The `archive` group, which measures continuous backup to a directory.

It compares the throughput of clusters with and without an archive, finds the most that a node can lose with its
only disk, and measures the memory that the upload and restore of a large store take. `main` runs a node.
"""

from __future__ import annotations

import asyncio
import json
import shutil
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from datetime import UTC, datetime
from pathlib import Path
from random import Random
from typing import Any, Final

from child import Child, read_line, start

from bench import backups
from bench.counters import IN_FLIGHT, KEYS, for_each
from bench.large_store import LIMIT_BYTES, POLL_SECONDS, Archive
from bench.peers.casty_shop import Account, Audit, Transfer
from bench.replicated import TIMEOUT_SECONDS, report_of
from bench.results import Figure
from bench.systems import CASTY, variables_of
from casty import Client, DistributedActorSystem, connect
from casty.base.threads import run_in_thread
from casty.cli.console import program

WORKLOADS: Final = ("transfer", "loss", "memory")

THROUGHPUT_RATIO_MIN: Final = 0.9
LOST_SECONDS_MAX: Final = 15
EXTRA_MEMORY_MIB_MAX: Final = 300

PAIRS_PER_ROUND: Final = 4
TRANSFERS_PER_TURN: Final = 2 * IN_FLIGHT
"""Turns are short, so that a change in the background load affects both clusters."""

PAUSE_SECONDS: Final = 0.05
"""The pause between two writes of the steady traffic. It is so long that only time triggers an upload."""

UPLOAD_SECONDS_MAX: Final = 600
"""How long to wait for an upload before giving up."""


@asynccontextmanager
async def member(directory: Path, **options: object) -> AsyncIterator[Child]:
    """Run a node with the given options of `DistributedActorSystem`, and kill it when the block ends."""
    defaults = {"node_id": "n1", "expected_cluster_size": 1, "persistence_dir": str(directory)}
    code = f"from {__name__} import main; main()"
    child = await start("-c", code, json.dumps(defaults | options), variables=variables_of(CASTY))
    try:
        if not child.listen:
            raise RuntimeError(f"the node in {directory} did not start")
        yield child
    finally:
        await child.kill()


async def transfer(client: Client, name: str, source: int, target: int) -> None:
    message = Transfer(id=name, to=str(target), cents=1, at=datetime.now(UTC))
    await client.ref(f"account/{source}", Account).ask(message, timeout=TIMEOUT_SECONDS)


def create_archive(folder: str) -> Path:
    """Create an empty directory for an archive in `folder`, and return its path."""
    archive = Path(folder, "archive")
    archive.mkdir()
    return archive


def has_backup(archive: Path) -> bool:
    return any(archive.glob("*/backup.casty*"))


def parts_in(archive: Path) -> list[Path]:
    """Return the files of log entries in an archive, oldest first."""
    return sorted(archive.glob("*/log-*"))


async def wait_for_backup(archive: Path) -> None:
    """Wait until an archive has a complete backup. Raise TimeoutError if none arrives."""
    async with asyncio.timeout(UPLOAD_SECONDS_MAX):
        while not has_backup(archive):
            await asyncio.sleep(POLL_SECONDS)


async def restore(source: Path, directory: Path) -> int:
    """Run `casty restore` on a backup file or an archive, and return the command's peak RSS in bytes."""
    usage = await run_in_thread(backups.run_casty, "restore", str(source), str(directory), "--node-id", "n1")
    return usage.peak_bytes


class Side:
    """One of the two clusters whose throughput is compared."""

    def __init__(self, members: Sequence[Child], client: Client) -> None:
        self._members = members
        self._client = client
        self._leader = members[0]
        self._cpu_at_start = 0.0

    async def warm_up(self) -> None:
        """Create the accounts."""
        await for_each(range(KEYS), lambda key: transfer(self._client, "first", key, (key + KEYS // 2) % KEYS))

    async def start_counting(self) -> None:
        """Find the leader, and start counting its CPU time."""
        for each in self._members:
            report = await each.command("report")
            if report["role"] == "the leader":
                self._leader = each
                self._cpu_at_start = report["cpu"]
                return
        raise RuntimeError("the cluster has lost its leader")

    async def take_turn(self, turn: int) -> float:
        """Make `TRANSFERS_PER_TURN` transfers, which depend only on `turn`. Return the seconds they took."""
        rng = Random(turn)

        async def transfer_randomly(number: int) -> None:
            source, target = rng.sample(range(KEYS), 2)
            await transfer(self._client, f"{turn}-{number}", source, target)

        began = time.perf_counter()
        await for_each(range(TRANSFERS_PER_TURN), transfer_randomly)
        return time.perf_counter() - began

    async def stop_leader(self) -> float:
        """Shut the leader down, and return the CPU seconds counted, including its last upload."""
        report = await self._leader.command("stop")
        return float(report["cpu"] - self._cpu_at_start)


@asynccontextmanager
async def side_in(folder: Path, nodes: int, archive: Path | None) -> AsyncIterator[Side]:
    """Run a cluster of `nodes` members, with their data directories in `folder`."""
    async with AsyncExitStack() as stack:
        members: list[Child] = []
        for number in range(nodes):
            starting = member(
                folder / str(number),
                node_id=f"n{number}",
                seeds=[each.listen for each in members],
                expected_cluster_size=nodes,
                archive=None if archive is None else str(archive),
            )
            members.append(await stack.enter_async_context(starting))
        client = await stack.enter_async_context(connect([each.listen for each in members]))
        side = Side(members, client)
        await side.warm_up()
        yield side


async def measure_transfer(nodes: int, rounds: int, record: Callable[[Figure], None]) -> None:
    """Compare clusters with and without an archive, which take turns at the same transfers.

    Uploads are rare, so a median of the turns would omit them, and the ratio compares the total times instead.
    An upload can also fall into the other cluster's turn. The leader's CPU time counts it wherever it falls.
    """
    turns = rounds * PAIRS_PER_ROUND
    with tempfile.TemporaryDirectory() as folder:
        archive = create_archive(folder)
        async with (
            side_in(Path(folder, "archived"), nodes, archive) as archived,
            side_in(Path(folder, "plain"), nodes, None) as plain,
        ):
            await wait_for_backup(archive)
            await archived.start_counting()
            await plain.start_counting()
            seconds = {archived: 0.0, plain: 0.0}
            for turn in range(turns):
                for side in (archived, plain) if turn % 2 else (plain, archived):
                    seconds[side] += await side.take_turn(turn)
            cpu_ratio = await archived.stop_leader() / await plain.stop_leader()
        if not parts_in(archive):
            raise RuntimeError("the cluster did not archive any transfers")
    title = "transfers with an archive"
    ratio = seconds[plain] / seconds[archived]
    record(Figure(title, turns * TRANSFERS_PER_TURN / seconds[archived], None, "/s"))
    record(Figure(f"{title}: throughput, against none", ratio, THROUGHPUT_RATIO_MIN, "×", is_minimum=True))
    record(Figure(f"{title}: CPU time of the leader, against none", cpu_ratio, None, "×"))


async def measure_loss(record: Callable[[Figure], None]) -> None:
    """Measure the seconds of acknowledged writes that a single node loses with its disk, at the worst moment.

    That moment is just before an upload completes. To hit it exactly, the node is killed as soon as a new part
    appears in the archive, and the part is removed.
    """
    acknowledged: list[float] = []
    with tempfile.TemporaryDirectory() as folder:
        archive = create_archive(folder)
        directory = Path(folder, "data")
        async with member(directory, archive=str(archive)) as node, connect([node.listen]) as client:
            async with asyncio.timeout(UPLOAD_SECONDS_MAX):
                while len(parts_in(archive)) < 2:
                    await transfer(client, str(len(acknowledged)), 0, 1)
                    acknowledged.append(time.monotonic())
                    await asyncio.sleep(PAUSE_SECONDS)
            killed = time.monotonic()
            await node.kill()
        shutil.rmtree(directory)
        parts_in(archive)[-1].unlink()

        await restore(archive, directory)
        async with member(directory) as node, connect([node.listen]) as client:
            _, restored = await client.ref("account/0", Account).ask(Audit(), timeout=TIMEOUT_SECONDS)
    if not 0 < restored < len(acknowledged):
        raise RuntimeError(f"{restored} of {len(acknowledged)} transfers were restored; expected only some")
    lost_seconds = killed - acknowledged[restored]
    record(Figure("writes lost with the only disk, at the worst moment", lost_seconds, LOST_SECONDS_MAX, "s"))


async def measure_memory(keys: int, record: Callable[[Figure], None]) -> None:
    """Compare the peak memory of uploading and restoring a store of `keys` keys with that without an archive.

    The store stays on disk, because the peak of loading it into memory could hide that of the upload. Each
    node starts on a freshly restored directory, and both run for the same time.

    On Linux, no peak is lower than this process's own memory, so two small peaks can appear equal. The
    generated store compresses unusually well, which shortens the durations.
    """
    count = keys // 2
    with tempfile.TemporaryDirectory() as folder:
        backup = Path(folder, "backup")
        directory = Path(folder, "data")
        archive = create_archive(folder)
        await backups.generate(Path(folder, "template"), backup, count)
        status = await run_in_thread(backup.stat)
        record(Figure(f"{keys:,} keys: size of the store", status.st_size / 1e9, None, "GB"))
        file_peak = await restore(backup, directory)
        await run_in_thread(backup.unlink)

        async with member(directory, max_store_size=LIMIT_BYTES, archive=str(archive)) as node:
            began = time.monotonic()
            await update_row(node, count - 1)
            await wait_for_backup(archive)
            upload_seconds = time.monotonic() - began
            uploading = await node.command("stop")
        shutil.rmtree(directory)

        began = time.monotonic()
        archive_peak = await restore(archive, directory)
        restore_seconds = time.monotonic() - began
        async with member(directory, max_store_size=LIMIT_BYTES) as node:
            await asyncio.gather(update_row(node, count - 1), asyncio.sleep(upload_seconds))
            plain = await node.command("stop")

    for title, seconds, peak, reference, reference_name in (
        ("upload", upload_seconds, uploading["peak"], plain["peak"], "a node without an archive"),
        ("restore", restore_seconds, archive_peak, file_peak, "a restore from a file"),
    ):
        extra = (peak - reference) / 2**20
        record(Figure(f"{title}: duration", seconds, None, "s"))
        record(Figure(f"{title}: peak RSS", peak / 2**20, None, "MiB"))
        record(Figure(f"{title}: peak RSS above {reference_name}", extra, EXTRA_MEMORY_MIB_MAX, "MiB"))


async def update_row(node: Child, row: int) -> None:
    """Update a row of the generated table, which fails if the row is missing."""
    async with connect([node.listen]) as client:
        await client.ref("archive", Archive).ask([row], timeout=TIMEOUT_SECONDS)


async def serve(options: dict[str, Any]) -> None:
    """Run a node that answers each line of standard input with its `report_of`.

    The line `stop` is answered after a graceful shutdown.
    """
    system = DistributedActorSystem("127.0.0.1", 0, **options)
    backups.setup(system)
    system.replicate("account", Account)
    async with system:
        print(system.listen, flush=True)
        while await read_line() == "report\n":
            print(json.dumps(report_of(system)), flush=True)
    print(json.dumps(report_of(system)), flush=True)


@program
def main() -> int:
    asyncio.run(serve(json.loads(sys.argv[1])))
    return 0
