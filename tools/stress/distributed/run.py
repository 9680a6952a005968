"""Busy distributed actors on hosts that join, restart and crash.

Three members host distributed actors called rooms. A non-member node calls `send` and `ask` on each room about
once a second, while:

1. Two non-member hosts join, and then all five hosts restart in turn. No call may fail or be lost.
2. A host is killed with SIGKILL. Only calls to its rooms may fail, and every room must answer again.

The hosts' journals must show that no two instances of a room overlapped, that the fencing token increased
whenever a room moved, and that messages were handled at most once and in order. A killed instance is
considered to be running until its lease has expired.

Then a non-member host and then the leader each start many idle actors and shut down. Each must run every
`on_stop` within its `shutdown_timeout`, and cause no election other than the leader's own transfer.

Finally, all five nodes get SIGTERM together while their counters are busy. After a restart, each counter's
checkpoint must include every message that the counter had answered.
"""

import argparse
import asyncio
import itertools
import json
import random
import time
from collections import defaultdict
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Any, Final

from casty import CastyError, DistributedActorSystem
from casty.replicated.protocol.shard_table import SHARDS
from stress.distributed.journal import instances_of, read_records, violations
from stress.distributed.node import SHUTDOWN_SECONDS, Checkpoint, Counter, Idle, Room
from stress.nodes import CheckError, Nodes, polls, retry, until_answered

MEMBERS: Final = ("n1", "n2", "n3")
NON_MEMBERS: Final = ("h1", "h2")

CALL_SECONDS: Final = 30.0
"""The timeout of each ask, which is longer than the failover after a crash."""

PAUSE_SECONDS_MAX: Final = 2.0
"""The longest pause between two asks to one room."""

COUNT_PAUSE_SECONDS_MAX: Final = 0.5
"""The longest pause between two asks to one counter."""

ACTIVATIONS_IN_FLIGHT: Final = 64


def add_options(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument
    add("--rooms", type=int, default=1000, help="the number of busy actors (default: %(default)s)")
    add("--idle", type=int, default=30_000, help="the number of actors on a large host (default: %(default)s)")


class Traffic:
    """Calls every `Room` actor repeatedly with numbered messages, and records which must have been handled."""

    def __init__(self, client: DistributedActorSystem, rooms: int) -> None:
        self.keys = [str(number) for number in range(rooms)]
        self.required = defaultdict[str, set[int]](set)
        """The sequence numbers of the messages that each room must have handled, by room key."""
        self.killed_rooms: set[str] = set()
        """The rooms whose calls may fail or be lost, because their host is killed."""
        self.calls = 0
        self.expected_failures = 0
        self.longest_seconds = 0.0
        self._client = client
        self._last_answered = dict.fromkeys(self.keys, 0.0)
        """When the latest successful ask to each room began."""
        self._is_stopping = False

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Call the rooms during the block, which is interrupted by CheckError if a call fails."""
        async with asyncio.TaskGroup() as tasks:
            for key in self.keys:
                tasks.create_task(self._call(key))
            yield
            self._is_stopping = True

    async def _call(self, key: str) -> None:
        room = self._client.ref(f"room/{key}", Room)
        for number in itertools.count(step=2):
            await asyncio.sleep(random.uniform(0, PAUSE_SECONDS_MAX))
            if self._is_stopping:
                return
            began = time.monotonic()
            self.calls += 2
            try:
                await room.send(number)
                await room.ask(number + 1, timeout=CALL_SECONDS)
            except CastyError as error:
                if key not in self.killed_rooms:
                    raise CheckError(f"call {number + 1} to room {key} failed: {error!r}") from None
                self.expected_failures += 1
                continue
            self.required[key].add(number + 1)
            if key not in self.killed_rooms:
                self.required[key].add(number)
            self._last_answered[key] = began
            self.longest_seconds = max(self.longest_seconds, time.monotonic() - began)

    async def wait_for_answers(self) -> None:
        """Wait until every room has answered an ask that began after this call."""
        since = time.monotonic()

        def silent() -> list[str]:
            return [key for key, began in self._last_answered.items() if began < since]

        async for _ in polls(lambda: f"{len(silent())} rooms no longer answer, such as {silent()[:5]}"):
            if not silent():
                return


class Hosts:
    """The node processes of this workload, all of which host rooms."""

    def __init__(self, nodes: Nodes) -> None:
        self.nodes = nodes

    async def start(self, name: str, *, hosts_idle: bool = False) -> None:
        parameters = {"folder": str(self.nodes.folder), "hosts_idle": hosts_idle}
        options: dict[str, object] = {"shutdown_timeout": SHUTDOWN_SECONDS}
        if name in MEMBERS:
            options["expected_cluster_size"] = len(MEMBERS)
        else:
            options["member"] = False
            options["persistence_dir"] = None
        await self.nodes.start(name, parameters, **options)

    async def reports(self) -> dict[str, dict[str, Any]]:
        return {name: await self.nodes.report(name) for name in self.nodes.running}

    async def wait_until_balanced(self) -> None:
        """Wait until the running nodes have divided all shards (groups of keys) of `Room` actors evenly."""
        shards: dict[str, int] = {}
        async for _ in polls(lambda: f"the shards were not divided evenly: {shards}"):
            for name, report in (await self.reports()).items():
                shards[name] = report["hosting"]["room"]["shards"]
            if sum(shards.values()) == SHARDS and max(shards.values()) - min(shards.values()) <= 1:
                return

    async def leadership(self) -> tuple[str, int]:
        """Wait for a leader, and return its name and term."""
        async for _ in polls(lambda: "the cluster has no leader"):
            for name, report in (await self.reports()).items():
                if report["is_leader"]:
                    return name, report["term"]
        raise AssertionError("`polls` raises instead of ending")

    def count_transfers(self, name: str) -> int:
        """Return how many leadership transfers a node has logged."""
        log = (self.nodes.folder / f"{name}.log").read_text(encoding="utf-8")
        return log.count("transferring leadership to")


async def deploy(hosts: Hosts, traffic: Traffic) -> None:
    """Add the non-member hosts, and then restart every host in turn."""
    for name in NON_MEMBERS:
        await hosts.start(name)
    await hosts.wait_until_balanced()
    await traffic.wait_for_answers()
    for name in (*MEMBERS, *NON_MEMBERS):
        await hosts.nodes.end([name], gracefully=True)
        await hosts.start(name)
        await hosts.wait_until_balanced()
        await traffic.wait_for_answers()
    print(
        f"scale-out and rolling restart: none of {traffic.calls:,} calls failed; "
        f"the longest took {traffic.longest_seconds:.1f} s",
        flush=True,
    )


async def crash(hosts: Hosts, traffic: Traffic, name: str) -> None:
    """Kill a host, and wait until its rooms answer on other hosts."""
    process = hosts.nodes.running[name].pid
    by_key = await asyncio.to_thread(read_records, hosts.nodes.folder)
    traffic.killed_rooms = {key for key, records in by_key.items() if records[-1].process == process}
    if not traffic.killed_rooms:
        raise CheckError(f"{name} runs no room, so killing it would check nothing; raise --rooms")
    await hosts.nodes.end([name])
    began = time.monotonic()
    await hosts.wait_until_balanced()
    seconds = time.monotonic() - began
    await traffic.wait_for_answers()
    print(
        f"SIGKILL: {len(traffic.killed_rooms):,} rooms moved after {seconds:.1f} s; "
        f"{traffic.expected_failures:,} asks to them failed",
        flush=True,
    )


def check_journals(folder: Path, traffic: Traffic) -> None:
    by_key = read_records(folder)
    if found := list(violations(by_key, traffic.required)):
        raise CheckError("\n".join([f"the journals show {len(found):,} violations:", *found[:10]]))
    instances = sum(len(instances_of(records)) for records in by_key.values())
    print(f"journals: none of {instances:,} instances overlapped another", flush=True)


async def shut_down_large_host(hosts: Hosts, client: DistributedActorSystem, name: str, actors: int) -> None:
    """Restart a node as the only host of `actors` idle actors, and check its graceful shutdown.

    It must stop every actor within its `shutdown_timeout`, and cause no election other than a leadership
    transfer. If the node is a member, it is made the leader first, because only a stalled leader would cause an
    election.
    """
    await hosts.nodes.end([name], gracefully=True)
    await hosts.start(name, hosts_idle=True)
    await hosts.wait_until_balanced()
    is_member = name in MEMBERS
    if is_member:
        await retry(partial(client.transfer_leadership, name))
    numbers = iter(range(actors))

    async def activate() -> None:
        for number in numbers:
            await client.ref(f"idle/{number}", Idle).ask(None, timeout=CALL_SECONDS)

    await asyncio.gather(*(activate() for _ in range(ACTIVATIONS_IN_FLIGHT)))
    _, old_term = await hosts.leadership()
    old_transfers = hosts.count_transfers(name)
    process = hosts.nodes.running[name].pid
    await hosts.nodes.end([name], gracefully=True)
    _, new_term = await hosts.leadership()
    shutdown = json.loads((hosts.nodes.folder / f"{process}.shutdown").read_text(encoding="utf-8"))
    outcome = f"{name} stopped {shutdown['stopped']:,} of {actors:,} actors in {shutdown['seconds']:.1f} s"
    if shutdown["stopped"] != actors or shutdown["seconds"] > SHUTDOWN_SECONDS:
        raise CheckError(f"{outcome}; its shutdown_timeout is {SHUTDOWN_SECONDS:g} s")
    has_transferred = hosts.count_transfers(name) > old_transfers
    expected_term = old_term + 1 if has_transferred else old_term
    if new_term != expected_term:
        raise CheckError(
            f"{outcome}, and caused an election: the term is {new_term} instead of {expected_term}"
        )
    print(f"large {'leader' if is_member else 'non-member'}: {outcome}, without an election", flush=True)


async def stop_together(hosts: Hosts, actors: int) -> None:
    """Send SIGTERM to every node while `actors` `Counter` actors are busy, and then restart the members.

    Raise CheckError unless each actor's saved count includes every message that it had answered.
    """
    for name in (*MEMBERS, *NON_MEMBERS):
        if name not in hosts.nodes.running:
            await hosts.start(name)
    await hosts.wait_until_balanced()
    answered = dict.fromkeys(range(actors), 0)
    is_stopping = False

    async def count(client: DistributedActorSystem, key: int) -> None:
        try:
            while True:
                answered[key] = await client.ref(f"counter/{key}", Counter).ask(None, timeout=CALL_SECONDS)
                await asyncio.sleep(random.uniform(0, COUNT_PAUSE_SECONDS_MAX))
        except CastyError as error:
            if not is_stopping:
                raise CheckError(f"a call to counter {key} failed before the signal: {error!r}") from None

    async with hosts.nodes.client() as client, asyncio.TaskGroup() as tasks:
        callers = [tasks.create_task(count(client, key)) for key in answered]
        async for _ in polls(lambda: "not all counters answer"):
            if min(answered.values()) >= 2:
                break
        is_stopping = True
        began = time.monotonic()
        await hosts.nodes.terminate_all()
        seconds = time.monotonic() - began
        for caller in callers:
            caller.cancel()

    for name in MEMBERS:
        await hosts.start(name)
    async with hosts.nodes.client() as client:
        checkpoints = [client.ref(f"checkpoint/{key}", Checkpoint) for key in answered]
        saved = await asyncio.gather(*(until_answered(partial(each.ask, None)) for each in checkpoints))
    if lost := [key for key in answered if saved[key] < answered[key]]:
        raise CheckError(f"{len(lost):,} of {actors:,} counters did not save their count, such as {lost[:5]}")
    print(
        f"SIGTERM to all: {actors:,} busy counters saved, and all nodes exited in {seconds:.1f} s", flush=True
    )


async def stress(options: argparse.Namespace, folder: Path) -> None:
    """Run the workload in `folder`. Raise CheckError if a check fails."""
    async with Nodes("distributed", folder) as nodes:
        hosts = Hosts(nodes)
        for name in MEMBERS:
            await hosts.start(name)
        await hosts.wait_until_balanced()
        async with nodes.client() as client:
            traffic = Traffic(client, options.rooms)
            async with traffic.running():
                await traffic.wait_for_answers()
                await deploy(hosts, traffic)
                await crash(hosts, traffic, "h2")
            check_journals(folder, traffic)
            await shut_down_large_host(hosts, client, "h1", options.idle)
            await shut_down_large_host(hosts, client, "n1", options.idle)
        await stop_together(hosts, options.rooms)
