"""The leader: its batches, the answers that wait for them, and their limits."""

import asyncio

import pytest

from casty import (
    ActorFailedError,
    Client,
    DistributedActorSystem,
    NotExecutedError,
    ReplicatedActor,
)
from casty.raft_host.proposals import Proposals
from casty.replicated.execution.executor import Executor
from casty.replicated.leader import pipeline as leader_module
from casty.replicated.leader.pipeline import MAX_BATCHES_IN_FLIGHT
from casty.replicated.leader.sessions import Sessions
from casty.replicated.protocol.requests import EXPIRED, FAILED, OK, OUTDATED, QUERY, RENEW
from casty.replicated.scheduling import scheduler
from casty.serialization.packing import pack
from casty.testing import Cluster
from tests.cluster.harness import set_core_options
from tests.network.inside import node_of
from tests.replicated.inside import RawClient, calls_of, followers, hold_commits
from tests.replicated.scripts import ADD, COUNT, NOTES, Context, Do, Scripted, do, echo, note, setup

pytestmark = pytest.mark.extended


async def test_no_reply_is_sent_before_its_batch_is_applied(cluster: Cluster, raw: RawClient) -> None:
    """REPLICA-8: Failures, responses to duplicates and "expired" also wait for the batch."""
    session = await raw.open()
    await raw.message(session, 2, "it", ADD)
    await hold_commits(cluster)
    requests = [
        raw.message(session, 3, "it", ADD),
        raw.message(session, 4, "it", do(lambda self, ctx: 1 // 0)),
        raw.message(session, 2, "it", ADD),
        raw.message(session, 1, "it", ADD),
        raw.message(bytes(16), 1, "it", ADD),
    ]
    calls = [asyncio.create_task(request) for request in requests]
    done, _ = await asyncio.wait(calls, timeout=0.3)
    assert not done
    cluster.heal()
    assert [(await call).status for call in calls] == [OK, FAILED, OK, OUTDATED, EXPIRED]


async def test_a_leader_that_is_cut_off_answers_nothing_from_its_own_state(
    cluster: Cluster, system: DistributedActorSystem
) -> None:
    """REPLICA-8, REPLICA-11: The old leader's transactions are discarded, and their messages run again after
    the new leader's.
    """
    old, others = await cluster.leader(), await followers(cluster)
    await cluster.run_on(old, lambda member: member.ref("it").ask(ADD))
    cluster.partition([old], others)
    call = asyncio.create_task(cluster.run_on(old, lambda member: member.ref("it").ask(ADD, timeout=60)))
    assert await cluster.run_on(others[0], lambda member: member.ref("it").ask(ADD, timeout=30)) == 2
    cluster.heal()
    assert await call == 3
    await system.transfer_leadership(old)
    assert await system.ref("it").ask(ADD) == 4


async def test_a_query_needs_a_majority(cluster: Cluster, system: DistributedActorSystem) -> None:
    """[ACTOR-44], REPLICA-11: A partitioned leader or follower may have a stale store."""
    cluster.partition(*([name] for name in cluster.systems))
    for name in cluster.systems:
        with pytest.raises(NotExecutedError, match=r"no leader responded within 0\.1 s"):
            await cluster.run_on(name, lambda member: member.ref("it").ask(COUNT, timeout=0.1))


@pytest.mark.parametrize("work", ["clients", "timers", "outbox"])
async def test_only_lease_renewals_exceed_the_limit_of_inflight_batches(
    cluster: Cluster, client: Client, raw: RawClient, monkeypatch: pytest.MonkeyPatch, work: str
) -> None:
    """[ACTOR-71], REPLICA-15, LEASE-4: A lease renewal is proposed at once, even while other work and its own
    client's messages wait.
    """
    monkeypatch.setattr(scheduler, "SLICE_STEPS", 1)
    ref, token = client.ref("it", Scripted), await raw.take("x", 60_000)

    async def begin(self: Scripted, ctx: Context) -> None:
        for number in range(1000):
            if work == "timers":
                ctx.send_after(number / 10_000, ADD)
            elif work == "outbox":
                await ctx.self_ref.send(ADD)

    await hold_commits(cluster)
    batches = calls_of(monkeypatch, Proposals, "propose")
    await ref.send(do(begin))
    for _ in range(20):
        await asyncio.sleep(0.005)
        if work == "clients":
            await ref.send(ADD)
    assert len(batches) == MAX_BATCHES_IN_FLIGHT
    await ref.send(ADD)
    renewal = asyncio.create_task(raw.request(RENEW, "$lease/x", token))
    await asyncio.sleep(0.05)
    assert len(batches) == MAX_BATCHES_IN_FLIGHT + 1
    assert b"$lease/x" in batches[-1][1]
    cluster.heal()
    assert await renewal == (OK, pack(True))
    await asyncio.sleep(1)
    assert await ref.ask(COUNT) == (21 if work == "clients" else 1001)


async def test_a_batch_ends_between_transactions(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    """REPLICA-8: A transaction larger than a batch gets a batch of its own."""
    monkeypatch.setattr(leader_module, "BATCH_BYTES", 10_000)
    batches = calls_of(monkeypatch, Proposals, "propose")
    sizes = [*[3000] * 10, 50_000, *[3000] * 10]
    await asyncio.gather(
        *(client.ref(f"it/{n}", Scripted).ask(note(bytes(size))) for n, size in enumerate(sizes))
    )
    *_, usual, largest = sorted(len(data) for _, data, *_ in batches)
    assert 9000 < usual < 10_000
    assert 50_000 < largest < 51_000


def fill(size: int) -> Do:
    return do(lambda self, ctx: self.rows.update(a=bytes(size)))


@pytest.mark.parametrize("kind", ["state", "reply"])
async def test_a_transaction_may_almost_fill_an_entry(cluster: Cluster, kind: str) -> None:
    """[ACTOR-42], [ACTOR-63], REPLICA-8: A transaction of any size either commits or fails, even between other
    messages.
    """
    frame = 1 << 17
    await cluster.start(3, setup, max_frame_size=frame)
    leader, outcomes = await cluster.leader(), list[bool]()
    async with cluster.connect() as client:
        small = client.ref("it", Scripted)
        for size in [*range(frame - 2400, frame - 2000, 40), frame - 1500, frame - 1000, frame]:
            large = client.ref(f"it/{size}", Scripted).ask(fill(size) if kind == "state" else echo(bytes(size)))
            _, outcome, count = await asyncio.gather(
                small.ask(ADD), large, small.ask(ADD), return_exceptions=True
            )
            outcomes.append(not isinstance(outcome, BaseException))
            assert outcomes[-1] or (isinstance(outcome, ActorFailedError) and "TooLarge" in str(outcome))
            assert count == 2 * len(outcomes)
    assert outcomes == sorted(outcomes, reverse=True)
    assert set(outcomes) == {True, False}
    assert await cluster.leader() == leader


class Picky(ReplicatedActor[int | bytes]):
    """An actor that, given a number, sends itself a message of that size, and fails on receiving it."""

    async def receive(self, msg: int | bytes, ctx: Context) -> None:
        if not isinstance(msg, int):
            raise TypeError("x" * 9000)
        if ctx.key == "timer":
            ctx.send_after(0, bytes(msg))
        else:
            await ctx.self_ref.send(bytes(msg))


@pytest.mark.usefixtures("failing_actors")
async def test_a_stored_message_that_almost_fills_an_entry_can_become_a_dead_letter(cluster: Cluster) -> None:
    """[ACTOR-57], [ACTOR-58], REPLICA-14: The error's text is truncated to fit."""
    frame = 1 << 17
    system = await cluster.start(3, lambda system: system.replicate("picky", Picky), max_frame_size=frame)
    for key in ("timer", "outbox"):
        await system.ref(f"picky/{key}", Picky).ask(frame - 3000)
    await asyncio.sleep(1)  # a sent message runs after its sender has replied
    outbox = await system.ref("$replicas", node=await cluster.leader()).ask({"op": "outbox"})
    assert [100 < len(letter["error"]) < 2000 for letter in outbox["letters"]] == [True, True]


async def test_batch_refused_by_raft_loses_and_repeats_no_message(cluster: Cluster) -> None:
    """REPLICA-8, COMMIT-4: Raft refuses a large batch as overloaded but accepts a later, smaller one. Every
    message still runs once and in order.
    """

    def limit(system: DistributedActorSystem) -> None:
        setup(system)
        set_core_options(system, uncommitted_bytes_max=20_000)

    system = await cluster.start(3, limit)
    ref, notes = system.ref("it", Scripted), [bytes(12_000), b"a", b"b"]
    await ref.ask(ADD)
    leader = await hold_commits(cluster)
    await system.ref("it/other", Scripted).send(fill(12_000))
    for each in notes:
        await asyncio.sleep(0.02)
        await ref.send(note(each))
    cluster.heal()
    assert await ref.ask(NOTES) == notes
    assert node_of(cluster.systems[leader]).refused["overloaded"]


async def test_a_step_that_fails_halfway_changes_nothing(
    raw: RawClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """REPLICA-8: The step fails after its writes but before its sequence number is recorded.

    The next request proceeds.
    """

    def fail_once(*arguments: object) -> None:
        monkeypatch.undo()
        raise MemoryError

    session = await raw.open()
    monkeypatch.setattr(Sessions, "record", fail_once)
    query = asyncio.create_task(raw.request(QUERY, "it", pack(1), None))  # so the next two share a frame
    failed, behind = (asyncio.create_task(raw.message(session, serial, "it", ADD)) for serial in (1, 2))
    assert await asyncio.wait_for(behind, 5) == (OK, pack(1))
    await query
    assert failed.cancel()


async def test_many_messages_do_not_block_the_event_loop(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """[ACTOR-4], [ACTOR-71] The leader runs a burst of 800 messages in bounded slices, and yields to the event
    loop between them.
    """
    monkeypatch.setattr(scheduler, "SLICE_STEPS", 64)
    await cluster.start(1, setup)
    runs = calls_of(monkeypatch, Executor, "run")

    async def work(member: DistributedActorSystem) -> int:
        await member.ref("it").ask(ADD)
        calls, most = asyncio.gather(*(member.ref("it").ask(each) for each in (ADD, COUNT) * 400)), 0
        while not calls.done():
            before = len(runs)
            await asyncio.sleep(0)
            most = max(most, len(runs) - before)
        return most

    assert 64 <= await cluster.run_on("n1", work) < 128
