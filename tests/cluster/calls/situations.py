"""The states in which a program may find a system, a node or a client.

Each situation is a function that brings about its state in virtual time, and then awaits `check` with the
targets, on their own event loop.
"""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any

import pytest

from casty import ActorFailedError, ActorRef, ActorSystem, DistributedActorSystem, HandshakeError, StorageError
from casty.testing import Cluster, expect_failure
from tests.cluster.calls.targets import (
    Command,
    Echo,
    Targets,
    client_targets,
    declare,
    full_mailboxes,
    intercept_nothing,
    local_targets,
    merged,
    node_refs,
    node_targets,
)
from tests.cluster.inside import stall_disk
from tests.network.inside import node_of

type Check = Callable[[Targets], Awaitable[None]]
type Situation = Callable[[Check], Coroutine[Any, Any, None]]

# ---------------------------------------------------------------------------------------------- a local system


async def local_system(check: Check) -> None:
    async with ActorSystem() as system:
        await check(merged(await local_targets(system), await full_mailboxes(system)))


async def local_system_with_an_interceptor(check: Check) -> None:
    async with ActorSystem(interceptor=intercept_nothing) as system:
        await check(merged(await local_targets(system), await full_mailboxes(system)))


async def stopped_local_system(check: Check) -> None:
    async with ActorSystem() as system:
        targets = await local_targets(system)
    await check(targets)


# ---------------------------------------------------------------------------------------- the life of one node


def _new_member(cluster_size: int = 1) -> DistributedActorSystem:
    seeds = [] if cluster_size == 1 else ["127.0.0.1:1"]
    return DistributedActorSystem("127.0.0.1", 0, seeds, cluster_size, node_id="n1", persistence_dir="/data")


async def before_any_spawn(check: Check) -> None:
    """The node has not started, and nothing has bound it to an event loop."""
    system = _new_member()
    await check(node_refs(system, declare(system)))
    await system.shutdown()


async def before_the_start(check: Check) -> None:
    system = _new_member()
    await check(await node_targets(system, declare(system)))
    await system.shutdown()


async def non_member_before_the_start(check: Check) -> None:
    system = DistributedActorSystem("127.0.0.1", 0, ["127.0.0.1:1"], node_id="n1", member=False)
    await check(await node_targets(system))
    await system.shutdown()


async def _starting(check: Check, seconds: float) -> None:
    system = _new_member()
    targets = await node_targets(system, declare(system))
    stall_disk(seconds)
    serving = asyncio.create_task(system.serve())
    await asyncio.sleep(0.01)
    await check(targets)
    await asyncio.sleep(seconds)
    await system.wait_ready()
    await system.shutdown()
    await serving


async def during_a_short_start(check: Check) -> None:
    """The node needs one second to read its data directory, which is less than any call's timeout."""
    await _starting(check, seconds=1)


async def during_a_long_start(check: Check) -> None:
    """The node is still reading its data directory when the calls time out."""
    await _starting(check, seconds=40)


async def before_the_cluster_forms(check: Check) -> None:
    """The node has started, but knows no leader, because the other two members never appear."""
    system = _new_member(cluster_size=3)
    targets = await node_targets(system, declare(system))
    async with system:
        await check(targets)


async def only_member(check: Check) -> None:
    system = _new_member()
    targets = await node_targets(system, declare(system))
    async with system:
        await system.wait_ready()
        await check(targets)


async def during_the_shutdown(check: Check) -> None:
    """An actor makes the calls from `on_stop`."""
    has_checked = False

    class Last(Echo):
        stop_timeout = None

        async def on_stop(self) -> None:
            nonlocal has_checked
            await check(targets)
            has_checked = True

    system = DistributedActorSystem("127.0.0.1", 0, [], 1, node_id="n1", shutdown_timeout=None)
    await system.spawn(Last)
    targets = await node_targets(system, declare(system))
    async with system:
        await system.wait_ready()
    assert has_checked


async def after_the_shutdown(check: Check) -> None:
    system = _new_member()
    targets = await node_targets(system, declare(system))
    async with system:
        await system.wait_ready()
    await check(targets)


async def after_a_shutdown_without_a_start(check: Check) -> None:
    system = _new_member()
    targets = await node_targets(system, declare(system))
    await system.shutdown()
    await check(targets)


async def after_a_raft_failure(check: Check) -> None:
    """The disk has failed, and the program has not left the node's `async with` block yet."""
    system = _new_member()
    targets = await node_targets(system, declare(system))
    with pytest.raises(StorageError, match="on fire"):  # noqa: PT012 (the block is what raises)
        async with system:
            await system.wait_ready()
            node_of(system).failure.set_error(StorageError("on fire"))
            with contextlib.suppress(asyncio.CancelledError):  # The failure cancels the block.
                await asyncio.Event().wait()
            task = asyncio.current_task()
            assert task is not None
            task.uncancel()
            await check(targets)


# --------------------------------------------------------------------------------------- a cluster of three


class _Members:
    """Three members, of which "n1" leads and "n3" runs the actor "remote"."""

    outsider: DistributedActorSystem
    """A non-member node on the test's event loop. Set by `start`."""

    def __init__(self) -> None:
        self.cluster = Cluster()
        self._singletons: dict[str | None, ActorRef[object]] = {}

    @classmethod
    async def start(cls) -> _Members:
        members = cls()
        members.outsider = await members.cluster.start(3, members._set_up)
        await members.outsider.transfer_leadership("n1")
        await members.cluster.wait_ready()
        return members

    async def _set_up(self, system: DistributedActorSystem) -> None:
        self._singletons[system.node_id] = declare(system)
        if system.node_id == "n3":
            await system.spawn(Echo, name="remote")

    async def check_on(self, node: str, check: Check) -> None:
        async def there(system: DistributedActorSystem) -> None:
            await check(await node_targets(system, self._singletons[node]))

        await self.cluster.run_on(node, there)


async def leader(check: Check) -> None:
    members = await _Members.start()
    await members.check_on("n1", check)


async def follower(check: Check) -> None:
    members = await _Members.start()
    await members.check_on("n2", check)


async def non_member(check: Check) -> None:
    members = await _Members.start()
    await check(await node_targets(members.outsider))


async def dead_peer(check: Check) -> None:
    members = await _Members.start()
    await members.cluster.kill("n3")
    await asyncio.sleep(1)
    await members.check_on("n2", check)


async def frozen_peer(check: Check) -> None:
    members = await _Members.start()
    members.cluster.pause("n3")
    await members.check_on("n2", check)
    members.cluster.resume("n3")


async def partitioned_member(check: Check) -> None:
    members = await _Members.start()
    members.cluster.partition(["n2"], ["n1", "n3"])
    await asyncio.sleep(15)
    await members.check_on("n2", check)


async def removed_member(check: Check) -> None:
    members = await _Members.start()
    await members.outsider.change_members(remove=["n2"])
    await asyncio.sleep(3)
    await members.check_on("n2", check)


async def full_disks(check: Check) -> None:
    members = await _Members.start()
    for node in members.cluster.systems:
        members.cluster.resize_disk(node, 100_000)
    await asyncio.sleep(15)
    # A message to the replicated actor is either refused at once, or fails in the background. That depends on
    # the size of the type metadata, and therefore on which other tests have been imported.
    with expect_failure(ActorFailedError, match="disk space is too low", required=False):
        await members.check_on("n1", check)


async def overloaded_leader(check: Check) -> None:
    """So many commands wait for a slow apply callback that new ones would miss their timeout."""

    async def apply_slowly(command: object) -> None:
        await asyncio.sleep(0.1)

    system = _new_member()
    system.set_apply_callback(apply_slowly)
    targets = await local_targets(system)
    async with system:
        await system.wait_ready()
        for _ in range(20):  # The leader measures how long a command takes.
            await system.append_command(1, timeout=None)
        backlog = [asyncio.create_task(system.append_command(1, timeout=None)) for _ in range(300)]
        await asyncio.sleep(0.5)
        await check(targets)
        await asyncio.gather(*backlog)


async def new_command_class(check: Check) -> None:
    """Only the leader knows the class `Command`, as during the upgrade that introduces it."""

    async def there(system: DistributedActorSystem) -> None:
        system.register_type(Command, "command")
        await check(await local_targets(system))

    members = await _Members.start()
    await members.cluster.run_on("n1", there)


# ------------------------------------------------------------------------------------------------- a client


async def connected_client(check: Check) -> None:
    members = await _Members.start()
    async with members.cluster.connect() as client:
        await client.wait_ready()
        await check(client_targets(client))


async def closed_client(check: Check) -> None:
    members = await _Members.start()
    async with members.cluster.connect() as client:
        await client.wait_ready()
        targets = client_targets(client)
    await check(targets)


async def client_without_a_cluster(check: Check) -> None:
    members = await _Members.start()
    for node in list(members.cluster.systems):
        await members.cluster.kill(node)
    async with members.cluster.connect() as client:
        await check(client_targets(client))


async def refused_client(check: Check) -> None:
    members = await _Members.start()
    async with members.cluster.connect(cluster="another cluster") as client:
        with pytest.raises(HandshakeError):
            await client.wait_ready()
        await check(client_targets(client))
