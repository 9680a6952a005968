"""Functions with which `write.py` saves the kinds of record that 2.0 added, for later releases to read."""

import asyncio
from collections.abc import Mapping
from contextlib import suppress
from functools import partial

from casty import ApplyError, DistributedActorSystem, JobContext
from casty.network.joining import MetMember
from casty.raft_host.members import met_file
from casty.testing import Cluster, run
from tests.compatibility import ledger, shop
from tests.compatibility.releases import CURRENT, DATA, read_directory, write_directory, write_zip

MET = frozenset({MetMember("n2", "10.0.0.2:8001"), MetMember("n3", "n3.example.com:8001")})
"""The members that the new member has met, under the cluster name "shop"."""


async def write_rejected_command(cluster: Cluster) -> None:
    """Append a command that the callback rejects. No snapshot may follow, or a restart would not replay it."""
    with suppress(ApplyError):
        await cluster.run_on("n1", lambda node: node.append_command(shop.REJECTED_COMMAND))


async def write_ledger(system: DistributedActorSystem) -> None:
    """Fill a ledger, and leave an aborted job whose `Failed` is held back by a pause."""

    async def settle(job: ledger.Settle, ctx: JobContext) -> None:
        await asyncio.sleep(1)
        await system.ref("cart/empty").ask("checkout")

    system.worker(ledger.Settle, settle)
    await system.ref("ledger/full").ask("fill")
    await system.ref("ledger/aborted").ask("settle")
    await asyncio.sleep(0.5)
    await shop.cli(system, "actors", "pause", "ledger")
    await asyncio.sleep(2)


def write_crashes() -> None:
    """Save a data directory whose process has crashed three times, the last two in the same message."""
    files = run(_crash_while_idle)
    files = run(partial(_crash_in_message, files, at=10, has_timer=False))
    files = run(partial(_crash_in_message, files, at=20, has_timer=True))
    write_zip(CURRENT.crashes, files)


async def _crash_while_idle() -> dict[str, bytes]:
    system = DistributedActorSystem("127.0.0.1", 0, [], 1, node_id="n1", persistence_dir=DATA)
    async with system:
        await system.wait_ready()
        return read_directory()


async def _crash_in_message(files: Mapping[str, bytes], *, at: float, has_timer: bool) -> dict[str, bytes]:
    """Start a node on `files`, and return its directory as a crash in the poison message would leave it."""
    await asyncio.sleep(at)
    write_directory(DATA, files)
    copies: list[dict[str, bytes]] = []
    system = DistributedActorSystem("127.0.0.1", 0, [], 1, node_id="n1", persistence_dir=DATA)
    ledger.setup_poison(system, lambda: copies.append(read_directory()))
    async with system:
        await system.wait_ready()
        if not has_timer:
            await system.ref("fragile/one").ask("start")
        await asyncio.sleep(5)
    [copy] = copies
    return copy


async def write_met() -> None:
    """Save the file in which a new member lists the members of an existing cluster."""
    write_directory(DATA, {})
    met_file.write(DATA, "shop", MET)
    CURRENT.met.write_bytes(read_directory()[met_file.FILE])
