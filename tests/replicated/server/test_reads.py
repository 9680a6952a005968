"""Tests that queries see all earlier writes, although a cluster's only voter skips the read barrier.

A read barrier is the step in which a member makes sure that it has applied every committed write.
"""

import asyncio
from dataclasses import dataclass

import pytest

from casty import DistributedActorSystem, NotSentError, Query, ReplicatedActor, ReplicatedContext
from casty.raft_host.calls.read_barriers import ReadBarriers
from casty.raft_host.members.disk_quota import DiskQuota
from casty.testing import Cluster
from tests.replicated.inside import calls_of


@dataclass(frozen=True)
class Total(Query[int]):
    pass


class Counter(ReplicatedActor[int | Total]):
    def __init__(self) -> None:
        self.total = 0

    async def receive(self, msg: int | Total, ctx: ReplicatedContext[int | Total]) -> None:
        if isinstance(msg, int):
            self.total += msg
        ctx.reply(self.total)


def declare(system: DistributedActorSystem) -> None:
    system.replicate("counter", Counter)


@pytest.mark.parametrize(("size", "needs_barrier"), [(1, False), (2, True)])
async def test_only_a_sole_voter_skips_the_read_barrier(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, size: int, needs_barrier: bool
) -> None:
    """[READ-2] Before a query, a member confirms that its data is current, unless it is the only voter.

    Either way, a query sees every write that was acknowledged before it.
    """
    system = await cluster.start(size, declare)
    counter = system.ref("counter/1", Counter)
    await counter.ask(0)
    barriers = calls_of(monkeypatch, ReadBarriers, "confirm_as_leader")
    for total in range(1, 4):
        await counter.ask(1)
        assert await counter.ask(Total()) == total
    assert bool(barriers) is needs_barrier


async def test_a_restarted_sole_voter_replays_its_log_before_it_answers(cluster: Cluster) -> None:
    """[READ-1] The first query after a single member's crash and restart sees all earlier writes."""
    system = await cluster.start(1, declare)
    counter = system.ref("counter/1", Counter)
    for _ in range(5):
        await counter.ask(1)
    await cluster.kill("n1")
    await cluster.restart("n1")
    assert await counter.ask(Total()) == 5


@pytest.mark.extended
async def test_a_leader_confirms_a_query_without_waiting_in_a_task(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    system = await cluster.start(3, declare)
    counter = system.ref("counter/1", Counter)
    await counter.ask(1)
    await asyncio.sleep(1)
    waits = calls_of(monkeypatch, ReadBarriers, "wait_for_store")
    assert await counter.ask(Total()) == 1
    assert not waits


@pytest.mark.extended
async def test_a_leader_that_cannot_commit_its_first_entry_refuses_a_query(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its followers answer heartbeats, so it keeps leading. A query that it held would keep its quota."""
    system = await cluster.start(3, declare)
    counter = system.ref("counter/1", Counter)
    await counter.ask(1)
    monkeypatch.setattr(DiskQuota, "accept_entries", lambda quota, request: None)
    await cluster.kill(await cluster.leader())
    with pytest.raises(NotSentError, match="no leader confirmed the read"):
        await counter.ask(Total(), timeout=20)
