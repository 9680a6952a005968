"""The program of the soak's members and of its non-member host."""

import asyncio
import itertools
import os
import sys
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import Any

import psutil

from casty import DistributedActorSystem, Gap, Presence, SystemStoppedError
from casty.raft_host.apply import recent_commands
from stress.soak.app import (
    KEY_SECONDS,
    Counts,
    Errand,
    Relay,
    Room,
    Tally,
    TopicCheck,
    Total,
    Trip,
    run_errand,
)


def usage() -> dict[str, int]:
    """Return what this process could leak."""
    process = psutil.Process()
    return {
        "KiB": process.memory_info().rss >> 10,
        "objects": sys.getallocatedblocks(),  # if only the memory grows, the heap may just be fragmented
        "tasks": len(asyncio.all_tasks()),
        "files": process.num_fds(),
    }


@asynccontextmanager
async def serve(system: DistributedActorSystem, is_member: bool) -> AsyncIterator[Callable[[], dict[str, Any]]]:
    """Run the node with a publisher and a subscriber, and yield a function that returns its status report."""
    # At its usual size, this buffer would take half an hour to fill, and again after each installed snapshot.
    recent_commands.BYTES_MAX = 2 << 20
    counts = Counts(system)
    if is_member:
        system.set_apply_callback(counts.apply, version=1, clients=True, idempotency_seconds=KEY_SECONDS)
        system.set_snapshot_callbacks(counts.save, counts.restore)
        system.replicate("tally", Tally, changes=True)
        system.replicate("total", Total)
        Trip.declare(system, "trip")
        system.singleton("lobby", partial(Room, "lobby"))
        await system.spawn(Relay, system, counts, name="relay")
    system.distribute("room", Room)
    system.worker(Errand, run_errand)
    name = str(system.node_id)
    publisher = os.urandom(8).hex()
    check = TopicCheck()
    present: list[str] = []

    async def publish() -> None:
        topic = system.topic("numbers", tuple[str, int])
        with suppress(SystemStoppedError):
            for number in itertools.count():
                await topic.publish((publisher, number))
                await asyncio.sleep(0.2)

    async def subscribe() -> None:
        async with system.topic("numbers", tuple[str, int]).subscribe(present_as=name) as events:
            async for event in events:
                match event:
                    case Gap():
                        check.record_gap()
                    case Presence(names=names):
                        present[:] = sorted(names)
                    case (source, number):
                        check.record(source, number)

    def report() -> dict[str, Any]:
        return {
            "is_ready": system.health().is_ready,
            "counts": counts.by_series,
            "checksums": list(counts.checksums.items()),
            "present": present,
            "publisher": publisher,
            "received": {source: number for source, (number, _) in check.latest.items()},
            "topic": check.events,
            "repeated": check.repeated[:5],
            "skipped": check.skipped[:5],
            "http": str(http),
            "usage": usage(),
        }

    # If one of these tasks fails, the node exits, which fails the soak.
    async with system, asyncio.TaskGroup() as group:
        http = await system.serve_http(0)
        tasks = [group.create_task(publish()), group.create_task(subscribe())]
        yield report
        for task in tasks:
            task.cancel()
