"""The store does not wait for the apply callback (ACTOR-74): full nodes in virtual time."""

import asyncio

import pytest

from casty import DistributedActorSystem, NotExecutedError
from casty.raft_host.apply import backlog
from casty.testing import Cluster
from tests.raft_host.harness import Lines, Members, Notes, commit
from tests.raft_host.inside import raft_host_of


async def lines_on(cluster: Cluster, name: str) -> list[object]:
    return await cluster.run_on(name, lambda node: node.ref("notes", Notes).ask(Lines()))


async def hold_lease(node: DistributedActorSystem) -> None:
    async with node.lease("work", duration=1):
        await asyncio.sleep(3)


@pytest.mark.extended
async def test_blocked_apply_callback_delays_only_the_calls_that_depend_on_it(cluster: Cluster) -> None:
    """ACTOR-74: Messages, queries and leases keep working, even on a leader whose callback hangs."""
    members = Members()
    system = await cluster.start(3, members)
    leader = await cluster.leader()
    members[leader].is_held = True
    appending = asyncio.create_task(commit(cluster, "value", timeout=60))
    await asyncio.sleep(1)
    applied = cluster.systems[leader].last_applied
    await system.ref("notes", Notes).ask("line")
    await cluster.run_on(leader, hold_lease)
    assert await lines_on(cluster, leader) == ["line"]
    with pytest.raises(NotExecutedError):
        await cluster.run_on(leader, lambda node: node.read_barrier())
    with pytest.raises(TimeoutError, match="entries are applied here"):
        await cluster.run_on(leader, lambda node: node.wait_ready(5))
    snapshot = asyncio.create_task(cluster.run_on(leader, lambda node: node.create_snapshot()))
    await asyncio.sleep(5)
    assert (cluster.systems[leader].last_applied, appending.done(), snapshot.done()) == (applied, False, False)
    members[leader].is_held = False
    await appending
    assert await snapshot
    await cluster.restart(leader)
    assert (members[leader].seen, members[leader].indexes) == (["value"], [])
    assert await lines_on(cluster, leader) == ["line"]


@pytest.mark.extended
@pytest.mark.parametrize("is_on_disk", [False, True])
async def test_snapshots_are_installed_while_the_callback_has_a_backlog(
    cluster: Cluster, is_on_disk: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """SNAP-6, ACTOR-74: The store loads each snapshot immediately, and its file is kept until the callback has
    read it.
    """
    if is_on_disk:
        monkeypatch.setattr(backlog, "MEMORY_BYTES_MAX", 0)
    members = Members()
    system = await cluster.start(3, members, kept_entries=0)
    await system.transfer_leadership("n1")
    members["n3"].is_held = True
    sent: list[object] = []

    async def write() -> None:
        for _ in range(5):
            sent.append(len(sent))
            await commit(cluster, sent[-1])
            await system.ref("notes", Notes).ask(sent[-1])

    for _ in range(2):
        await write()
        cluster.partition(["n1", "n2"], ["n3"])
        await asyncio.sleep(30)  # the connections time out, so nothing arrives late
        await write()
        assert await cluster.run_on("n1", lambda node: node.create_snapshot())
        cluster.heal()
        await asyncio.sleep(30)
        assert await lines_on(cluster, "n3") == sent
    await write()
    applier = raft_host_of(cluster.systems["n3"]).applier
    assert (len(applier.unrestored), members["n3"].seen) == (2, [])
    members["n3"].is_held = False
    await cluster.run_on("n3", lambda node: node.read_barrier())
    assert (members["n3"].seen, applier.unrestored) == (sent, [])
    assert len(members["n3"].indexes) == (1 + 5 if is_on_disk else 3 * 5)
