"""Events for stores that read from their snapshots: growth, crashes and damage (ACTOR-104, ACTOR-105)."""

import asyncio
import contextlib
import math
from collections.abc import Callable, Generator
from functools import partial
from itertools import count
from pathlib import Path
from unittest.mock import patch

from casty import Client
from casty.replicated.leader import sessions
from casty.replicated.store import blocks, pager, rank_set, sorted_file
from casty.testing.recorder import wrap
from casty.testing.sim.files import File
from casty.testing.sim.process import Host, Process
from tests.replicated.inside import store_of
from tests.simulation.apps import bank_clients, health, load
from tests.simulation.apps.crowd import Count
from tests.simulation.apps.node import Node
from tests.simulation.apps.plan import SESSIONS_MAX, Paging
from tests.simulation.apps.world import SYNC_SECONDS, World

ROW_BYTES = 2000
WRITERS = 4
GROWTH = 12
"""The data grows to this multiple of the size at which a store is paged."""
STEPS_MAX = 14
"""No snapshot has more steps, but on a busy member one snapshot may follow another."""
SNAPSHOTS = "a member takes a snapshot"


@contextlib.contextmanager
def tiny_sizes(paging: Paging | None) -> Generator[None]:
    """Shrink the sizes that users cannot set, so that a small store has many blocks and moves in many steps."""
    with contextlib.ExitStack() as patches:
        patches.enter_context(patch.object(sessions, "SESSIONS_MAX", SESSIONS_MAX))
        if paging is not None:
            patches.enter_context(patch.object(blocks, "BLOCK_BYTES", paging.block_bytes))
            patches.enter_context(patch.object(sorted_file, "CACHE_BYTES", paging.cache_bytes))
            patches.enter_context(patch.object(sorted_file, "CACHE_SHARE", 0))
            patches.enter_context(patch.object(rank_set, "WORD_BITS", 32))
            patches.enter_context(patch.object(pager, "STEP_KEYS", 2))
            patches.enter_context(patch.object(pager, "FLUSH_SHARE", paging.flush_bytes / paging.memory_bytes))
        yield


def _sizes(world: World) -> Paging:
    assert world.plan.paging is not None, "only paged seeds have these events"
    return world.plan.paging


async def _take_snapshot(node: Node) -> None:
    await node.started.create_snapshot()


def _newest(host: Host, suffix: str) -> tuple[str, File]:
    files = host.disk.files.cached_names
    name = max(each for each in files if each.endswith(suffix))
    return name, files[name]


def _overwrite(file: File, content: bytes) -> None:
    file.cached = content
    file.durable = content


def _flipped(content: bytes, offset: int) -> bytes:
    return content[:offset] + bytes([content[offset] ^ 1]) + content[offset + 1 :]


@contextlib.contextmanager
def _cold_rows(world: World, flushes: int = 2) -> Generator[str]:
    """Fill a new actor with enough rows for `flushes` snapshots, yield its name, and then check the rows."""
    name = load.new_name(world)
    rows = flushes * _sizes(world).flush_bytes // ROW_BYTES + 1

    async def write(client: Client, first: int) -> None:
        for key in range(first, rows, WRITERS):
            await client.ref(name).ask(["put", key, ROW_BYTES], timeout=10.0)

    async def fill(client: Client) -> None:
        await asyncio.gather(*(write(client, first) for first in range(WRITERS)))

    async def check(client: Client) -> None:
        found = await client.ref(name).ask(Count()), await client.ref(name).ask(["zeros"])
        if found != (rows, rows * ROW_BYTES):
            world.violate("a paged store loses nothing", f"{found} rows and bytes; expected {rows} rows")
        await client.ref(name).ask(["stop"])

    load.run_client(world, "a store grows beyond its memory", fill)
    yield name
    health.require_service(world)
    load.run_client(world, "a paged store serves cold rows", check)


def _paged_member(world: World) -> Host:
    """Choose a member, and make it move all its data to a snapshot."""
    host = world.rng.choice(list(world.store_limits))
    world.retry_on("a healthy cluster serves", host, Node.probe)
    world.retry_on(SNAPSHOTS, host, _take_snapshot)
    store = store_of(world.programs[host].started)
    world.wait_until("a large store is paged", lambda: store.data.is_paged, world.name_of(host))
    world.healthy_since = math.inf
    return host


def _churn(world: World, node: Node) -> None:
    """Write and delete for a moment, so that keys and ranges change while a snapshot is being saved."""

    async def churn(name: str) -> None:
        for key in range(3):
            await node.caller.ref(name).ask(["put", key, 10], timeout=2.0)
            await node.caller.ref(name).ask(["clear"], timeout=2.0)
        await node.caller.ref(name).ask(["stop"], timeout=2.0)

    node.start_task(churn(load.new_name(world)))


def outgrow(world: World) -> None:
    """Grow the data far beyond the memory limit. No write may be refused, and memory must stay bounded."""
    limit = _sizes(world).memory_bytes
    is_growing = True
    large_results = 4 * bank_clients.LARGE_BYTES * ("large results" in world.plan.work)

    def check_memory(node: Node, writes: object) -> None:
        size = store_of(node.started).data.size
        if is_growing and size > 2 * limit + large_results:
            world.violate("a paged store has a limit", f"{node.name} uses {size} bytes; its limit is {limit}")

    for node in world.running(world.store_limits):
        store_of(node.started).subscribe(partial(check_memory, node))
        _churn(world, node)
    with _cold_rows(world, GROWTH):
        is_growing = False
        load.require_progress(world, "data that is larger than memory")
        world.restart(_paged_member(world))


# ------------------------------------------------------------------------------------------------------ crashes


class CrashPoint:
    """Kills a process at one step of saving or installing a snapshot.

    The steps are the syncs, renames, creations and removals of files after the snapshot file was created.
    Sometimes the process lives a moment longer, to reach the writes and the work in memory between two steps.
    """

    def __init__(self, world: World, process: Process, step: int) -> None:
        self.is_armed = True
        self._world = world
        self._process = process
        self._steps_left = step
        self._has_begun = False
        wrap(process.files, "create", self._create)
        wrap(process.files, "before_call", self._before_call)

    def _create(self, create: Callable[[Path], int], path: Path) -> int:
        fd = create(path)
        self._has_begun |= ".snap" in path.name
        return fd

    def _before_call(self, proceed: Callable[[str], None], call: str) -> None:
        world = self._world
        if self.is_armed and self._has_begun and call not in ("write", "sync_data"):
            self._steps_left -= 1
            if self._steps_left < 0:
                self.is_armed = False
                world.counts[f"snapshot crashes at {call}"] += 1
                if world.rng.random() < 0.3:
                    world.clock.after(world.rng.uniform(0, 2 * SYNC_SECONDS[1]), self._kill)
                else:
                    world.clock.after(0, self._kill)
                    self._process.threads.sleep(1.0)
        proceed(call)

    def _kill(self) -> None:
        if not self._process.is_over:
            self._world.kill(self._process.host, power=self._world.rng.random() < 0.7)


def torn_snapshots(world: World) -> None:
    """Crash a member at the first step of a snapshot, then at the second, and so on until one completes."""
    with _cold_rows(world):
        host = _paged_member(world)
        is_install = world.plan.size > 1 and not world.plan.kept_entries and world.rng.random() < 0.5
        for step in count():
            if is_install:
                _miss_snapshot(world, host)
            if not _crashes_at(world, host, step):
                break
            world.start(host)
            world.retry_on("a member recovers from a torn snapshot", host, Node.probe)


def _miss_snapshot(world: World, host: Host) -> None:
    world.take_down([host])
    for other in world.members:
        if other is not host:
            world.retry_on("a majority serves", other, Node.probe)
            world.retry_on(SNAPSHOTS, other, _take_snapshot)
    world.bring_up()


def _crashes_at(world: World, host: Host, step: int) -> bool:
    """Let a member catch up and take a snapshot. Return whether its first snapshot reached the crash point."""
    process = host.process
    assert process is not None, "the member must be running, since no faults are active"
    point = CrashPoint(world, process, step)
    if world.running([host]):
        _churn(world, world.programs[host])
        world.try_on(host, Node.probe)
        world.try_on(host, _take_snapshot)
    else:
        world.retry_on("a member catches up", host, Node.probe)
    world.wait(0.1, lambda: process.is_over)
    if point.is_armed or step >= STEPS_MAX:
        point.is_armed = False
        return False
    world.wait_until("a killed process ends", lambda: process.is_over, world.name_of(host))
    return True


# ------------------------------------------------------------------------------------------------------- damage


def bad_index(world: World) -> None:
    """Restart a member with a snapshot index that is corrupt, truncated, missing or outdated."""
    with _cold_rows(world):
        host = _paged_member(world)
        earlier = _newest(host, ".idx")[1].cached
        for damage in world.rng.sample(("corrupt", "truncated", "missing", "earlier"), 3):
            world.retry_on("a member rebuilds its index", host, Node.probe)
            world.retry_on(SNAPSHOTS, host, _take_snapshot)
            name, file = _newest(host, ".idx")
            world.kill(host, power=False)
            world.note(f"{name} is {damage}", host)
            offset = world.rng.randrange(len(file.cached))
            if damage == "corrupt":
                _overwrite(file, _flipped(file.cached, offset))
            elif damage == "truncated":
                _overwrite(file, file.cached[:offset])
            elif damage == "earlier":
                _overwrite(file, earlier)
            else:
                host.disk.files.cached_names.pop(name)
                host.disk.files.durable_names.pop(name, None)
            world.start(host)


def bad_block(world: World) -> None:
    """Flip a bit in a cold row. The member must stop with a clear error, and is then replaced."""
    with _cold_rows(world) as actor:
        host = _paged_member(world)
        others = [each for each in world.hosts if each is not host]

        async def read(node: Node) -> None:
            zeros = await node.caller.ref(actor).ask(["zeros"], timeout=5.0)
            if zeros % ROW_BYTES:
                world.violate("corrupt data is never returned", f"{node.name} has read {zeros} zeros")

        world.failures.clear()
        world.damaged = host
        world.programs[host].may_fail = True
        names = _damage_row(world, host)
        if world.rng.random() < 0.3:
            world.kill(host, power=False)
        world.try_on(world.clients[0], read)
        deadline = world.clock.now + health.RECONNECT_SECONDS
        while not world.wait(0.5, lambda: world.failures):
            if host.disk.files.cached_names.keys().isdisjoint(names):
                # A snapshot from the leader has replaced the file. If instead the damage was copied into a
                # new file, the model finds it with the next batch.
                world.damaged = None
                return
            if world.clock.now > deadline:
                world.fail("a bad block stops its member", f"{world.name_of(host)} still runs")
            world.try_on(host, Node.probe)
            world.try_on(host, _take_snapshot)  # which reads every block
        error = world.failures[0]
        remedy = f"casty members replace {world.name_of(host)} "
        if remedy not in error or not any(name in error for name in names):
            world.fail("the error names the damaged file and the remedy", error)
        world.take_down([host])
        world.retry_on("the other members carry on", others[-1], read)
        host.disk.replace()
        world.damaged = None
        world.joiners.append(host)
        world.bring_up()
        added = [world.name_of(host)]
        world.wait(health.RECONNECT_SECONDS)
        world.retry_on(
            "a damaged member is replaced", others[0], lambda node: node.started.change_members(added)
        )


def _damage_row(world: World, host: Host) -> list[str]:
    """Flip a bit of one row in each of a member's snapshots, and return their names."""
    files = host.disk.files.cached_names
    names = [name for name in files if name.endswith(".snap") and bytes(ROW_BYTES) in files[name].cached]
    assert names, "the rows are in a snapshot"
    for name in names:
        content = files[name].cached
        offset = content.rindex(ROW_BYTES.to_bytes(2) + bytes(ROW_BYTES)) + world.rng.randrange(2, ROW_BYTES)
        _overwrite(files[name], _flipped(content, offset))
        world.note(f"{name} is corrupt at offset {offset}", host)
    return names
