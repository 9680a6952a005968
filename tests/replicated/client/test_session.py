"""Calls in a session take effect exactly once and in order, and errors report the outcome accurately."""

import asyncio
import contextlib
import copy
import gc
import weakref
from collections.abc import Awaitable, Callable
from random import Random
from typing import Any

import pytest

from casty import (
    ActorFailedError,
    ActorNotFoundError,
    AskTimeoutError,
    CastyError,
    Client,
    DistributedActorSystem,
    MessageTooLargeError,
    NotExecutedError,
    ResultLostError,
    SerializationError,
    SystemStoppedError,
)
from casty.replicated.leader import sessions
from casty.replicated.protocol.requests import CLOSE
from casty.replicated.store.keys import REPLIES, SESSIONS
from casty.testing import Cluster
from tests.replicated.inside import RawClient, cut, followers, hold_commits, now, stored, until
from tests.replicated.scripts import ADD, COUNT, NOTES, Scripted, do, echo, note, read, setup
from tests.support import seeds

pytestmark = pytest.mark.extended

type Caller = DistributedActorSystem | Client
type Runner = Callable[[Callable[[Caller], Awaitable[Any]]], Awaitable[Any]]


@pytest.fixture(params=["leader", "follower", "node", "client"])
async def anywhere(
    request: pytest.FixtureRequest, cluster: Cluster, system: DistributedActorSystem, client: Client
) -> Runner:
    """Provide a function that runs a coroutine on a leader, follower, non-member or client, by parameter."""
    if request.param in ("node", "client"):
        return lambda work: work(system if request.param == "node" else client)
    node = await cluster.leader() if request.param == "leader" else (await followers(cluster))[0]
    return lambda work: cluster.run_on(node, work)


async def end_sessions(cluster: Cluster) -> None:
    """Close every session from another client, which is allowed because without TLS all share one owner."""
    async with cluster.connect() as other:
        for key in stored(cluster.systems[await cluster.leader()], SESSIONS):
            await RawClient(other).request(CLOSE, session=key[len(SESSIONS) :])


@pytest.mark.slow_except("leader", "client")
async def test_messages_take_effect_once_and_in_order_across_leader_changes(
    cluster: Cluster, system: DistributedActorSystem, anywhere: Runner
) -> None:
    """[ACTOR-45], [ACTOR-70], SESSION-2: This includes messages that are waiting for a session to open or
    reopen.
    """
    is_over = False

    async def work(caller: Caller) -> list[int]:
        calls: list[asyncio.Future[int]] = []
        while not is_over:
            calls.append(asyncio.ensure_future(caller.ref("it", Scripted).ask(ADD, timeout=30)))
            await asyncio.sleep(0.001)
        return await asyncio.gather(*calls)

    working = asyncio.ensure_future(anywhere(work))
    await asyncio.sleep(0.03)
    await end_sessions(cluster)
    for _ in range(4):
        await asyncio.sleep(0.04)
        await system.transfer_leadership()
    is_over = True
    counts = await working
    assert counts == list(range(1, len(counts) + 1))
    assert await system.ref("it", Scripted).ask(COUNT) == len(counts)


@pytest.mark.slow_except("follower", "node")
async def test_a_query_follows_the_earlier_messages_of_its_caller(anywhere: Runner) -> None:
    """[ACTOR-44], [ACTOR-70], SESSION-9: This includes messages to other actors, although `send` does not wait
    for the commit.
    """

    async def work(caller: Caller) -> None:
        first, second = caller.ref("it/a", Scripted), caller.ref("it/b", Scripted)
        await first.send(ADD)
        assert await first.ask(COUNT) == 1
        await first.send(do(lambda self, ctx: ctx.ref("it/b").send(ADD)))
        await second.send(note(1))
        assert [key async for key in caller.keys("it")] == ["a", "b"]
        await first.send(ADD)
        async with contextlib.aclosing(first.observe(COUNT)) as counts:
            assert await anext(counts) == 2

    await anywhere(work)


@pytest.mark.parametrize("how", ["timeout", "cancellation"])
@pytest.mark.slow_except("leader-timeout", "client-cancellation")
async def test_query_settles_whether_an_abandoned_ask_took_effect(anywhere: Runner, how: str) -> None:
    """[ACTOR-70], [ACTOR-75], SESSION-9: An abandoned ask cannot take effect after a later query has shown that
    it
    did not, so a retry is safe.
    """

    async def work(caller: Caller) -> None:
        await caller.ref("it/warm", Scripted).ask(ADD)
        for number in range(10):
            bill = caller.ref(f"it/{number}", Scripted)
            with pytest.raises(TimeoutError) as caught:  # shorter than a write to the disk
                await (
                    bill.ask(ADD, timeout=0.0004)
                    if how == "timeout"
                    else asyncio.wait_for(bill.ask(ADD), 0.0004)
                )
            assert how != "timeout" or (
                isinstance(caught.value, AskTimeoutError) and caught.value.effect == "maybe"
            )
            at_once = await bill.ask(COUNT)
            await asyncio.sleep(1)
            assert await bill.ask(COUNT) == at_once

    await anywhere(work)


@seeds(6)
@pytest.mark.slow_except("0", "1")
async def test_reported_outcomes_match_actual_effects_under_faults(
    cluster: Cluster, client: Client, seed: int
) -> None:
    """[ACTOR-70], [ACTOR-75], SESSION-2, SESSION-9: What a query shows about earlier messages is final."""
    random, ref = Random(seed), client.ref("it", Scripted)
    effects: dict[int, str] = {}
    views: list[tuple[int, list[int]]] = []

    async def ask(number: int) -> None:
        try:
            await ref.ask(note(number), timeout=random.choice((0.002, 0.01, 0.3, 10)))
            effects[number] = "yes"
        except CastyError as error:
            effects[number] = error.effect

    async def look(earlier: int) -> None:
        with contextlib.suppress(NotExecutedError):
            views.append((earlier, await ref.ask(NOTES, timeout=20)))

    async def disturb() -> None:
        for _ in range(4):
            await asyncio.sleep(random.random() / 2)
            leader = await cluster.leader()
            match random.randrange(4):
                case 0:
                    cut(cluster, "test", leader)
                case 1:
                    cut(cluster, leader, "test")
                case 2:
                    await hold_commits(cluster)
                case _:
                    await end_sessions(cluster)
            await asyncio.sleep(random.choice((0.05, 2.5)))
            cluster.heal()

    async with asyncio.TaskGroup() as group:
        group.create_task(disturb())
        for number in range(150):
            group.create_task(ask(number))
            if random.random() < 0.2:
                group.create_task(look(number))
            await asyncio.sleep(random.choice((0, 0.003, 0.15)))
    await asyncio.sleep(5)
    notes = await ref.ask(NOTES)
    assert notes == sorted(set(notes))
    assert all(
        effect == "maybe" or (number in notes) == (effect == "yes") for number, effect in effects.items()
    )
    assert {"yes", "maybe"} <= set(effects.values())
    assert views
    for earlier, seen in views:
        assert [each for each in seen if each <= earlier] == [each for each in notes if each <= earlier]


@pytest.mark.slow_except("follower", "client")
async def test_an_error_says_whether_the_message_has_an_effect(cluster: Cluster, anywhere: Runner) -> None:
    """[ACTOR-45], [ACTOR-75] Each error is the same for all kinds of caller, is raised immediately, and delays
    no later message.
    """
    long = bytes(1 << 24)
    errors: list[tuple[str, Any, type[CastyError], str]] = [
        ("it", do(lambda self, ctx: 1 // 0), ActorFailedError, "ZeroDivisionError"),
        ("it", 5, ActorFailedError, "Scripted accepts Do or Read, not int"),
        ("it", echo(long), ActorFailedError, r"MessageTooLargeError: .* 16,777,\d+ bytes"),
        ("it", object(), SerializationError, "object"),
        ("it", long, MessageTooLargeError, r"16,777,\d+ bytes; the limit is"),
        ("other", ADD, ActorNotFoundError, "unknown actor type 'other'"),
    ]

    async def work(caller: Caller) -> None:
        began = now()
        for count, (name, message, kind, text) in enumerate(errors, 1):
            failing = asyncio.ensure_future(caller.ref(name, Scripted).ask(message, timeout=30))
            await asyncio.sleep(0)
            assert await caller.ref("it", Scripted).ask(ADD, timeout=30) == count
            with pytest.raises(kind, match=text) as caught:
                await failing
            assert caught.value.effect == "no"
        assert now() - began < 1

    await anywhere(work)


async def test_a_cluster_without_classes_refuses_a_message_at_once(cluster: Cluster) -> None:
    """REPLICA-10: The test first waits out the startup period, in which the program may still
    declare a class.
    """
    system = await cluster.start(3)
    await asyncio.sleep(3)
    with pytest.raises(ActorNotFoundError):
        await system.ref("nowhere").ask(1, timeout=0.5)


async def test_request_too_large_for_the_leader_does_not_close_the_connection(cluster: Cluster) -> None:
    """SESSION-8: A request that is too large fails alone, without disturbing other calls. An oversized reply
    has
    its own error.
    """
    system = await cluster.start(3, setup, max_frame_size=1 << 20)
    async with cluster.connect() as client:
        for ref in (system.ref("it"), client.ref("it")):
            with pytest.raises(MessageTooLargeError, match="the limit is 1,047,552"):
                await ref.ask(bytes(1 << 20))
            assert len(await ref.ask(echo(bytes(1_000_000)))) == 1_000_000
            long = read(lambda self, ctx: bytes(1 << 24))
            with pytest.raises(ResultLostError, match="reply cannot be sent"):
                await ref.ask(long)
            with pytest.raises(ResultLostError, match="reply cannot be sent"):
                await anext(ref.observe(long))


async def test_a_timeout_says_whether_the_message_was_sent(cluster: Cluster, client: Client) -> None:
    """[ACTOR-75] The error gives the reason for this message, not an earlier failure to open the session."""
    ref, names = client.ref("it", Scripted), list(cluster.systems)
    for name in names:
        await cluster.kill(name)
    with pytest.raises(NotExecutedError, match="no leader is known") as refused:
        await ref.ask(ADD, timeout=1)
    assert not isinstance(refused.value, TimeoutError)
    await asyncio.gather(*map(cluster.restart, names))
    assert await ref.ask(ADD) == 1
    await hold_commits(cluster)
    with pytest.raises(
        AskTimeoutError, match=r"may have taken effect.*within 0\.1 s: the request is still pending"
    ):
        await ref.ask(ADD, timeout=0.1)
    with pytest.raises(NotExecutedError, match="an earlier message from this client is still pending"):
        await ref.ask(COUNT, timeout=0.1)


async def test_a_query_that_times_out_during_an_outage_is_explained_and_released(
    cluster: Cluster, client: Client
) -> None:
    """[ACTOR-75] The query waits behind a message, and behind another query, neither of which ends."""
    ref = client.ref("it", Scripted)
    assert await ref.ask(ADD) == 1
    for name in list(cluster.systems):
        await cluster.kill(name)
    waiting = [asyncio.create_task(ref.ask(message, timeout=None)) for message in (ADD, COUNT)]
    await asyncio.sleep(10)

    async def fail_a_query() -> weakref.ref[object]:
        query = copy.copy(COUNT)
        with pytest.raises(NotExecutedError, match="no leader is known"):
            await ref.ask(query, timeout=0.1)
        return weakref.ref(query)

    failed_query = await fail_a_query()
    await asyncio.sleep(1)
    gc.collect()
    assert failed_query() is None
    for task in waiting:
        task.cancel()


@pytest.mark.usefixtures("system")
async def test_a_query_on_a_member_names_the_missing_leader(cluster: Cluster) -> None:
    """[ACTOR-75] A member answers queries itself, so nothing refuses this one."""
    await cluster.kill("n1")
    await cluster.kill("n2")
    await asyncio.sleep(10)
    with pytest.raises(NotExecutedError, match="no leader is known"):
        await cluster.run_on("n3", lambda member: member.ref("it", Scripted).ask(COUNT, timeout=0.5))


async def test_outcome_is_unknown_when_the_calling_node_stops(
    cluster: Cluster, system: DistributedActorSystem
) -> None:
    """[ACTOR-75] The leader already has the message, so it takes effect."""
    ref, leader = system.ref("it", Scripted), await cluster.leader()
    await ref.ask(ADD)
    cut(cluster, leader, "test")
    call = asyncio.ensure_future(ref.ask(ADD, timeout=60))
    await asyncio.sleep(0.1)
    await system.shutdown()
    with pytest.raises(AskTimeoutError, match="this node has shut down"):
        await call
    with pytest.raises(SystemStoppedError):
        await ref.ask(ADD)
    assert await cluster.run_on(leader, lambda member: member.ref("it").ask(COUNT)) == 2


async def test_a_message_is_not_repeated_in_the_next_session(cluster: Cluster, client: Client) -> None:
    """SESSION-3, SESSION-4: The reply is lost with the leader, and the session expires before the retry
    arrives.
    """
    ref, leader = client.ref("it", Scripted), await cluster.leader()
    others = await followers(cluster)
    await ref.ask(ADD)
    (key,) = stored(cluster.systems[leader], SESSIONS)
    cut(cluster, leader, "test")
    call = asyncio.ensure_future(ref.ask(ADD, timeout=60))
    await asyncio.sleep(0.1)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(sessions, "SESSIONS_MAX", 1)
        await cluster.run_on(others[0], lambda member: member.ref("it/other").ask(ADD))
    assert key not in stored(cluster.systems[leader], SESSIONS)
    await cluster.kill(leader)
    with pytest.raises(AskTimeoutError, match="the client's session has expired"):
        await call
    assert await ref.ask(ADD) == 3


async def test_abandoned_message_does_not_delay_others(cluster: Cluster, client: Client) -> None:
    """SESSION-2: The abandoned message never arrives, and later messages stop naming it as their
    predecessor.
    """
    ref, leader = client.ref("it", Scripted), await cluster.leader()
    await ref.ask(note("first"))
    cut(cluster, "test", leader)
    revision = do(lambda self, ctx: ctx.time)
    calls = [ref.ask(note(number), timeout=0.1) if number % 2 else ref.ask(revision) for number in range(20)]
    outcomes = asyncio.gather(*calls, return_exceptions=True)
    await asyncio.sleep(0.2)
    await cluster.kill(leader)
    assert [type(each) for each in await outcomes] == [float, AskTimeoutError] * 10
    assert len({each for each in await outcomes if isinstance(each, float)}) <= 2  # the messages share batches
    assert await ref.ask(NOTES) == ["first"]


async def test_large_replies_survive_a_failover(cluster: Cluster, system: DistributedActorSystem) -> None:
    """SESSION-5: Members discard the replies soon after the client has them, even if it sends nothing more."""
    ref, sizes = system.ref("it", Scripted), [70_000, 1, 2_000_000, 70_001]
    await ref.ask(ADD)
    leader = await cluster.leader()
    cut(cluster, leader, "test")
    messages = [do(lambda self, ctx, size=size: self.notes.append(size) or bytes(size)) for size in sizes]
    calls = asyncio.gather(*(ref.ask(message, timeout=60) for message in messages))
    await asyncio.sleep(0.5)
    await cluster.kill(leader)
    assert list(map(len, await calls)) == await ref.ask(NOTES) == sizes
    await asyncio.sleep(5)
    for member in cluster.systems.values():
        assert sum(map(len, stored(member, REPLIES).values())) < 100


async def test_retry_after_reply_eviction_reports_unknown_outcome(
    cluster: Cluster, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """[ACTOR-75], SESSION-5: The message may have succeeded or failed, and it does not run again."""
    monkeypatch.setattr(sessions, "REPLY_BYTES_MAX", 1)
    ref, leader = client.ref("it", Scripted), await cluster.leader()
    await ref.ask(ADD)
    cut(cluster, leader, "test")
    calls: list[asyncio.Future[int]] = []
    for _ in range(2):
        calls.append(asyncio.ensure_future(ref.ask(ADD, timeout=30)))
        await asyncio.sleep(0.1)
    await cluster.kill(leader)
    with pytest.raises(AskTimeoutError, match="no longer has its reply") as caught:
        await calls[0]
    assert (caught.value.effect, await calls[1]) == ("maybe", 3)


async def test_a_member_gets_replies_while_it_is_removed_and_added(
    cluster: Cluster, system: DistributedActorSystem
) -> None:
    """[ACTOR-44], [ACTOR-45] A removed member no longer receives the log, so it must not read its own store."""

    async def work(member: DistributedActorSystem) -> tuple[int, int]:
        return await member.ref("it").ask(ADD), await member.ref("it").ask(COUNT)

    node = (await followers(cluster))[0]
    await system.change_members(remove=[node])
    await until(lambda: len(cluster.systems[node].members) == 2)
    assert await cluster.run_on(node, work) == (1, 1)
    await system.change_members(add=[node])
    assert await cluster.run_on(node, work) == (2, 2)


@pytest.mark.slow_except("leader", "client")
async def test_a_burst_of_sends_loses_nothing(anywhere: Runner) -> None:
    """[ACTOR-45] The burst exceeds the limits on a session and on sends in flight, and a later ask is still
    answered.
    """

    async def work(caller: Caller) -> None:
        ref = caller.ref("it", Scripted)
        for _ in range(1500):
            await ref.send(ADD)
        assert (await ref.ask(ADD), caller.dead_letter_count) == (1501, 0)

    await anywhere(work)
