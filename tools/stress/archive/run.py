"""A disaster drill: data is deleted, every disk is lost, and the cluster is restored from its archive.

Three members back up continuously to a directory, while clients place orders. The leader is killed, frozen
until it has a successor, and shut down gracefully. Then one customer's orders are deleted, and another leader
is killed. Finally, every member is killed with SIGKILL under traffic, and its data directory is removed.

`casty restore` recreates the cluster as it was a second before the deletion, as it was just after each of the
first three failovers, and at the end of the archive. Each restored cluster is started. It must have exactly the
writes that the clients made until that time, and accept new ones. The last must have a prefix of the clients'
history that includes the deletion, and the drill reports how many seconds of writes it has lost. That cluster
also takes over the archive, so a final restore must return the order that it has accepted.
"""

from __future__ import annotations

import argparse
import asyncio
import math
import random
import shutil
import signal
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import Final

from child import Child, spawn

from casty import DistributedActorSystem
from stress.archive.actors import Customer, DeleteOrders, Inspect, PlaceOrder
from stress.archive.history import Cut, Restored, Write, check_prefix, check_time, prices_after
from stress.nodes import CheckError, Nodes, polls, until_answered

MEMBERS: Final = ("n1", "n2", "n3")
CUSTOMERS: Final = 8
VICTIM: Final = 0
"""The customer whose orders are deleted."""

PAUSE_SECONDS_MAX: Final = 0.3
"""The longest pause between two writes of one client."""

CALL_SECONDS: Final = 10.0
TRANSACTION_SECONDS: Final = 10.0
"""A time limit that is long enough to keep a busy machine from aborting a transaction."""

STEADY_SECONDS: Final = 3.0
"""How long the traffic runs undisturbed between two steps of the drill."""

LAST_WAIT_SECONDS_MAX: Final = 10.0
"""The longest time from the last upload that the drill waits for until the loss of the disks."""


def add_options(parser: argparse.ArgumentParser) -> None:
    """Add nothing, because the drill has no options of its own."""


class Traffic:
    """Places orders continuously, with one client task for each customer, and records their history."""

    def __init__(self) -> None:
        self.history: dict[int, list[Write]] = {customer: [] for customer in range(CUSTOMERS)}
        self._deletion: asyncio.Future[Write] | None = None

    @asynccontextmanager
    async def running(self, client: DistributedActorSystem) -> AsyncIterator[None]:
        """Run the clients during the block. Calls in flight at its end stay unacknowledged."""
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(self._run_client(client, customer)) for customer in self.history]
            yield
            for task in tasks:
                task.cancel()

    async def run_steadily(self) -> None:
        """Wait until every client has completed a new write, and then for `STEADY_SECONDS`."""
        goals = {customer: len(writes) + 2 for customer, writes in self.history.items()}
        async for _ in polls(lambda: "the clients' writes are not being answered"):
            if all(len(self.history[customer]) >= goal for customer, goal in goals.items()):
                break
        await asyncio.sleep(STEADY_SECONDS)

    async def delete_orders(self) -> Write:
        """Make the victim's next write a deletion, and return it once it is acknowledged."""
        self._deletion = asyncio.get_running_loop().create_future()
        return await self._deletion

    async def _run_client(self, client: DistributedActorSystem, customer: int) -> None:
        while True:
            await asyncio.sleep(random.uniform(0, PAUSE_SECONDS_MAX))
            if customer == VICTIM and self._deletion is not None and not self._deletion.done():
                self._deletion.set_result(await self._write(client, customer, None))
            else:
                await self._write(client, customer, random.randrange(1, 100_000))

    async def _write(self, client: DistributedActorSystem, customer: int, cents: int | None) -> Write:
        writes = self.history[customer]
        write = Write(customer, len(writes), cents, began=time.time())
        writes.append(write)
        message = DeleteOrders() if cents is None else PlaceOrder(write.number, cents)
        actor = client.ref(f"customer/{customer}", Customer)
        request_id = f"write {customer}-{write.number}"
        write.transaction_time = await until_answered(
            lambda: actor.ask(message, timeout=CALL_SECONDS, idempotency_key=request_id)
        )
        write.acknowledged = time.time()
        return write


class Members:
    """The three member processes, which share one archive."""

    def __init__(self, nodes: Nodes, archive: Path) -> None:
        self._nodes = nodes
        self._archive = archive

    async def start(self, name: str) -> None:
        await self._nodes.start(
            name,
            {},
            expected_cluster_size=len(MEMBERS),
            transaction_timeout=TRANSACTION_SECONDS,
            archive=str(self._archive),
        )

    async def wait_for_leader(self, *, other_than: str = "") -> str:
        """Return the leader's name. The member `other_than` is not asked, so it may be frozen."""
        async for _ in polls(lambda: "the cluster has no leader"):
            for name in self._nodes.running:
                if name != other_than and (await self._nodes.report(name))["is_leader"]:
                    return name
        raise AssertionError("`polls` raises instead of ending")

    async def restart_leader(self, *, gracefully: bool) -> None:
        leader = await self.wait_for_leader()
        await self._nodes.end([leader], gracefully=gracefully)
        await self.start(leader)

    async def freeze_leader(self) -> None:
        """Freeze the leader until it has been deposed, and its successor has had time to extend the archive."""
        leader = await self.wait_for_leader()
        process = self._nodes.running[leader]
        process.signal(signal.SIGSTOP)
        await self.wait_for_leader(other_than=leader)
        await asyncio.sleep(STEADY_SECONDS)
        process.signal(signal.SIGCONT)

    async def commit_index(self) -> int:
        """Return the highest commit index of any member."""
        indexes: list[int] = [(await self._nodes.report(name))["commit_index"] for name in self._nodes.running]
        return max(indexes)

    async def wait_until_archived(self, index: int) -> None:
        """Wait until the leader has uploaded a log file whose first entry comes after `index`."""
        async for _ in polls(lambda: f"the archive has no segment after entry {index}; see the members' logs"):
            if any(first > index for first in first_indexes(self._archive)):
                return

    async def destroy(self) -> None:
        """Kill every member at once, and remove its data directory."""
        await self._nodes.end(MEMBERS)
        for name in MEMBERS:
            shutil.rmtree(self._nodes.folder / name)


def first_indexes(archive: Path) -> list[int]:
    """Return the index of the first log entry in each of an archive's log files."""
    return [int(part.name.removeprefix("log-")) for part in archive.glob("*/log-*")]


async def restore(
    nodes: Nodes, archive: Path, name: str, until: int | None, *, take_over: bool = False
) -> None:
    """Run `casty restore` to create the data directory of the node `name`. `until` is a Unix time."""
    command = ["restore", str(archive), str(nodes.folder / name), "--node-id", name]
    if until is not None:
        command += ["--until", datetime.fromtimestamp(until, UTC).isoformat()]
    if take_over:
        command.append("--take-over")
    log_path = nodes.folder / f"{name}.log"
    with log_path.open("ab") as log:
        process = Child(await spawn(sys.executable, "-m", "casty", *command, stdout=log, stderr=log))
    try:
        status = await process.wait()
    finally:
        await process.kill()
    if status:
        output = log_path.read_text(encoding="utf-8")
        raise CheckError(f"`casty {' '.join(command)}` exited with status {status}:\n{output}")


async def start_restored(nodes: Nodes, name: str, archive: Path | None) -> None:
    """Start the only member of a restored cluster. Only the owner of an archive may be configured with it."""
    options = {} if archive is None else {"archive": str(archive)}
    await nodes.start(name, {}, expected_cluster_size=1, transaction_timeout=TRANSACTION_SECONDS, **options)


async def check_new_owner(nodes: Nodes, archive: Path, traffic: Traffic, cut: Cut) -> None:
    """Check that a restore follows the cluster that took over at `cut`, which has stored one more order."""
    name = "new-owner"
    await restore(nodes, archive, name, None)
    await start_restored(nodes, name, None)
    async with nodes.client() as client:
        victim = client.ref(f"customer/{VICTIM}", Customer)
        query = Inspect(len(traffic.history[VICTIM]) + 1)
        restored = Restored(*await until_answered(partial(victim.ask, query, timeout=CALL_SECONDS)))
    await nodes.end([name], gracefully=True)
    expected = 1 + sum(write.customer == VICTIM for write in cut.kept)
    if restored.writes != expected:
        raise CheckError(f"the restore after the take-over has {restored.writes} writes; expected {expected}")


async def check_restore(
    nodes: Nodes, archive: Path, traffic: Traffic, name: str, until: int | None, *, take_over: bool = False
) -> Cut:
    """Restore and start a cluster, compare it with the clients' history, and return what it kept and lost."""
    await restore(nodes, archive, name, until, take_over=take_over)
    await start_restored(nodes, name, archive if take_over else None)
    async with nodes.client() as client:

        async def inspect(customer: int) -> Restored:
            actor = client.ref(f"customer/{customer}", Customer)
            query = Inspect(len(traffic.history[customer]) + 1)
            return Restored(*await until_answered(partial(actor.ask, query, timeout=CALL_SECONDS)))

        restored = {customer: await inspect(customer) for customer in traffic.history}
        cut = check_prefix(traffic.history, restored)
        if until is not None:
            check_time(cut, until)

        before = restored[VICTIM]
        order = PlaceOrder(len(traffic.history[VICTIM]), cents=1)
        victim = client.ref(f"customer/{VICTIM}", Customer)
        await until_answered(partial(victim.ask, order, timeout=CALL_SECONDS, idempotency_key="new order"))
        if await inspect(VICTIM) != (before.writes + 1, before.prices | {order.number: order.cents}):
            raise CheckError(f"the restored cluster {name} did not store a new order")
    await nodes.end([name], gracefully=True)
    return cut


async def fail_over(members: Members, traffic: Traffic) -> dict[str, int]:
    """Replace the leader in three ways. Return the first whole second after each fault, by its name."""
    faults: dict[str, Callable[[], Awaitable[None]]] = {
        "kill": partial(members.restart_leader, gracefully=False),
        "freeze": members.freeze_leader,
        "shutdown": partial(members.restart_leader, gracefully=True),
    }
    times: dict[str, int] = {}
    for name, fault in faults.items():
        times[name] = math.ceil(time.time())
        await fault()
        await traffic.run_steadily()
    return times


async def stress(options: argparse.Namespace, folder: Path) -> None:
    """Run the drill in `folder`. Raise CheckError if a check fails."""
    archive = folder / "archive"
    archive.mkdir()
    traffic = Traffic()
    async with Nodes("archive", folder) as nodes:
        members = Members(nodes, archive)
        for name in MEMBERS:
            await members.start(name)
        async with nodes.client() as client, traffic.running(client):
            await members.wait_until_archived(0)
            await traffic.run_steadily()
            fault_times = await fail_over(members, traffic)
            deletion = await traffic.delete_orders()
            deletion_index = await members.commit_index()
            await members.restart_leader(gracefully=False)
            await members.wait_until_archived(deletion_index)
            await asyncio.sleep(random.uniform(0, LAST_WAIT_SECONDS_MAX))
            destroyed = time.time()
            await members.destroy()
        chains = len(list(archive.glob("*/backup.casty*")))
        print(f"every disk is lost; chains: {chains}, segments: {len(first_indexes(archive))}", flush=True)

        cut = await check_restore(nodes, archive, traffic, "before-deletion", math.floor(deletion.began) - 1)
        orders = prices_after([write for write in cut.kept if write.customer == VICTIM])
        if not orders or deletion in cut.kept:
            raise CheckError("the restore to the second before the deletion did not bring the orders back")
        print(f"before the deletion: exactly {len(cut.kept):,} writes; {len(orders)} deleted orders are back")

        for fault, until in fault_times.items():
            cut = await check_restore(nodes, archive, traffic, f"after-{fault}", until)
            print(f"after the leader's {fault}: exactly {len(cut.kept):,} writes", flush=True)

        cut = await check_restore(nodes, archive, traffic, "end", None, take_over=True)
        if deletion not in cut.kept:
            raise CheckError(f"the restore to the end lacks {deletion}, although later entries were archived")
        lost = [write.acknowledged for write in cut.lost if write.acknowledged < math.inf]
        seconds = destroyed - min([destroyed, *lost])
        print(f"at the end: {len(cut.kept):,} writes; the last {seconds:.1f} s are lost ({len(lost)} writes)")

        await check_new_owner(nodes, archive, traffic, cut)
        print("after the take-over: the new owner's order is restored")
