"""Messages that queue up for a distributed actor: in a full mailbox, during a move, and at a graceful stop."""

import asyncio
import itertools
from collections import Counter

import pytest

from casty import (
    Actor,
    ActorStoppedError,
    Context,
    DistributedActorSystem,
    Mailbox,
    MailboxFullError,
    NotPermittedError,
    NotSentError,
)
from casty.cluster.system import parts_of
from casty.network import excess
from casty.sharding import handover, unconfirmed
from casty.types import DeadLetter, Lease
from tests.sharding.inside import ask_directly, shard_of, tables_of
from tests.sharding.rooms import Journal, Note, Room, Stop, host_of, request_id, room

pytestmark = pytest.mark.extended

HOUR = 3600.0
ONE_KEY_PER_SHARD = list({shard_of(str(key)): str(key) for key in range(3000)}.values())


async def send_notes(ref, numbers, seconds=0.0):
    for number in numbers:
        await ref.send(Note(number, seconds))


def shards_of(cluster):
    return Counter(tables_of(cluster.systems["n1"])["room"].owners)


# A host that stops.


@pytest.mark.parametrize("sender", ["node", "client"])
async def test_a_stopping_host_hands_its_backlog_over_ahead_of_later_sends(cluster, monkeypatch, sender):
    """[ACTOR-112] SHARD-9: The next host handles the backlog once, in order, and with the sender's context."""
    monkeypatch.setattr(handover, "BATCH_SIZE", 7)
    journal = Journal()
    letters: list[DeadLetter] = []
    options = {"on_dead_letter": letters.append, "context": [request_id]}
    system = await cluster.start(1, **options)
    old = await cluster.add_node(journal.host, shutdown_timeout=1, **options)
    ref = room(system if sender == "node" else cluster.connect(**options), "a")
    await ref.send(Note(-1, HOUR))
    for number in range(50):
        request_id.set(str(number))
        await ref.send(Note(number))
    await asyncio.sleep(0.5)
    journal.start_seconds = 10  # longer than the old host can wait
    stopping = asyncio.create_task(cluster.stop(old))
    await asyncio.sleep(0.1)
    await cluster.add_node(journal.host, **options)
    await send_notes(ref, range(50, 60))
    await stopping
    await host_of(ref)
    assert (journal.notes["a"], letters) == (list(range(60)), [])
    assert journal.request_ids[:50] == [str(number) for number in range(50)]


async def test_a_backlog_survives_a_rolling_restart(cluster):
    """[ACTOR-112] SHARD-9: A backlog moves on from host to host. Each stop cancels at most one handler."""
    journal = Journal()
    system = await cluster.start(3, journal.host, shutdown_timeout=1)
    await asyncio.sleep(1)
    ref = room(system, "a")
    await send_notes(ref, range(40), 0.5)
    for _ in range(3):
        await asyncio.sleep(0.2)
        (lease,) = journal.running
        owner = tables_of(cluster.systems["n1"])["room"].owners[shard_of("a")]
        await cluster.stop(owner)
        await cluster.restart(owner)
        assert lease not in journal.running
    await host_of(ref)
    notes = journal.notes["a"]
    assert notes == sorted(set(notes))
    assert len(notes) >= 37


async def test_an_ask_is_not_overtaken_by_a_send_that_is_handed_over(cluster):
    """[ACTOR-111] SHARD-9: An ask ahead of such a send fails without effect, and one behind it is retried."""
    journal = Journal()
    system = await cluster.start(1)
    old = await cluster.add_node(journal.host, shutdown_timeout=1)
    ref = room(system, "a")
    await host_of(ref)
    calls = [ref.send(Note(0, HOUR)), ref.ask(Note(1), timeout=30), ref.send(Note(2))]
    outcomes = asyncio.gather(*calls, ref.ask(Note(3), timeout=30), return_exceptions=True)
    await asyncio.sleep(0.1)
    await asyncio.gather(cluster.stop(old), cluster.add_node(journal.host))
    _, overtaken, _, retried = await outcomes
    assert isinstance(overtaken, ActorStoppedError)
    assert (overtaken.effect, retried, journal.notes["a"]) == ("no", 3, [2, 3])


@pytest.mark.parametrize("shutdown_timeout", [1, None])
async def test_a_backlog_that_the_next_host_cannot_fetch_is_reported(cluster, shutdown_timeout):
    """[ACTOR-112] SHARD-9: If the two hosts cannot reach each other, the shard opens without its backlog."""
    journal = Journal()
    letters: list[DeadLetter] = []
    system = await cluster.start(1)
    old = await cluster.add_node(journal.host, shutdown_timeout=shutdown_timeout, on_dead_letter=letters.append)
    await room(system, "a").send(Note(0, HOUR))
    await send_notes(room(system, "a"), [1, 2])
    await asyncio.sleep(0.5)
    stopping = asyncio.create_task(cluster.stop(old))
    new = await cluster.add_node(journal.host)
    cluster.partition([old], [new])
    await stopping
    assert await host_of(room(system, "a")) == new
    assert [(each.message, each.may_be_handled) for each in letters] == [(Note(1), False), (Note(2), False)]
    assert journal.notes["a"] == []


async def test_a_client_cannot_ask_for_a_backlog(cluster):
    """SHARD-9: Only a node that could be a host may send the operation "hand over"."""
    await cluster.start(1, Journal().host)
    async with cluster.connect() as client:
        await host_of(room(client, "a"))
        with pytest.raises(NotPermittedError, match="only a host"):
            await ask_directly(client, "room/a", ["hand over", 1, shard_of("a")])


# A host that stays.


async def test_a_hung_actor_is_not_cancelled_and_blocks_no_other_key(cluster):
    """[ACTOR-112] A new host gets no shard with a hung actor until that actor has finished."""
    journal = Journal()
    system = await cluster.start(1)
    old = await cluster.add_node(journal.host)
    await asyncio.gather(*(room(system, key).send(Note(1, 15)) for key in ONE_KEY_PER_SHARD))
    await asyncio.sleep(1)
    new = await cluster.add_node(journal.host)
    for _ in range(12):
        await asyncio.gather(*(room(system, f"other{key}").ask(Note(0), timeout=0.5) for key in range(10)))
        await asyncio.sleep(1)
    await asyncio.sleep(4)
    assert [journal.notes[key] for key in ONE_KEY_PER_SHARD] == [[1]] * 256
    assert shards_of(cluster) == {old: 128, new: 128}


async def test_a_shard_reopens_if_an_actor_hangs_during_its_move(cluster, monkeypatch, caplog):
    """[ACTOR-111] [ACTOR-112] SHARD-4: The other keys then get their refused calls in order.

    They do although their caller still waits for the hung actor.
    """
    monkeypatch.setattr(Room, "stop_timeout", 1.0)
    journal = Journal()
    system = await cluster.start(1)
    old = await cluster.add_node(journal.host)
    for key in ONE_KEY_PER_SHARD:
        await send_notes(room(system, key), [1, 2, 3, 4], 0.6)
    hung = asyncio.gather(*(room(system, key).ask(Note(5, 15), timeout=None) for key in ONE_KEY_PER_SHARD))
    await asyncio.sleep(0.3)
    await cluster.add_node(journal.host)
    neighbor = next(f"n{key}" for key in itertools.count() if shard_of(f"n{key}") == 255)
    for number in range(60):
        await room(system, neighbor).send(Note(number))
        await asyncio.sleep(0.1)
    assert journal.notes[neighbor] == list(range(60))
    assert len(journal.leases[neighbor]) > 1
    assert shards_of(cluster) == {old: 256}
    assert "did not stop in time for a move" in caplog.text
    assert await hung == [5] * 256


async def test_actors_that_are_slower_than_their_stop_timeout_move_in_the_end(cluster, monkeypatch):
    """[ACTOR-112] Each attempt to move them waits longer, and none loses a message."""
    monkeypatch.setattr(Room, "stop_timeout", 0.5)
    journal = Journal()
    system = await cluster.start(1)
    await cluster.add_node(journal.host)

    async def keep_busy(key):
        for number in range(8):
            await room(system, key).send(Note(number, 1.5))
            await asyncio.sleep(1.4)

    sending = asyncio.gather(*map(keep_busy, ONE_KEY_PER_SHARD))
    await asyncio.sleep(1)
    new = await cluster.add_node(journal.host)
    await sending
    assert shards_of(cluster)[new] > 100
    await asyncio.gather(*(host_of(room(system, key)) for key in ONE_KEY_PER_SHARD))
    assert all(journal.notes[key] == list(range(8)) for key in ONE_KEY_PER_SHARD)


# The sender.


async def test_a_send_outlasts_a_slow_move(cluster):
    """[ACTOR-111] SHARD-7: The sends of a node and a client wait while the shard's owner is connected."""
    journal = Journal()
    system = await cluster.start(1)
    old = await cluster.add_node(journal.host, shutdown_timeout=120)
    await send_notes(room(system, "a"), range(45), 1)
    await asyncio.sleep(0.5)
    stopping = asyncio.gather(cluster.stop(old), cluster.add_node(journal.host))
    await asyncio.sleep(1)
    await room(system, "a").send(Note(45))
    await room(cluster.connect(), "a").send(Note(46))
    await stopping
    await host_of(room(system, "a"))
    assert sorted(journal.notes["a"]) == list(range(47))


async def test_a_send_is_reported_when_the_quorum_is_lost(cluster):
    """[ACTOR-111] The table's owner is still connected, but without a leader it will not open the shard."""
    letters: list[DeadLetter] = []
    journal = Journal()
    await cluster.start(1)
    host = await cluster.add_node(journal.host, on_dead_letter=letters.append)
    await cluster.run_on(host, lambda system: host_of(room(system, "a")))
    await cluster.kill("n1")
    await asyncio.sleep(5)
    await cluster.run_on(host, lambda system: room(system, "a").send(Note(1)))
    await asyncio.sleep(31)
    assert [(each.message, each.may_be_handled) for each in letters] == [(Note(1), False)]


class Collector(Actor[list[int]]):
    """Replies with all the numbers that it has received. For `[-n]`, it sends itself the numbers below n."""

    mailbox = Mailbox(2)

    def __init__(self, key: str, lease: Lease) -> None:
        self.numbers: list[int] = []

    async def receive(self, msg: list[int], ctx: Context[list[int]]) -> None:
        if msg and msg[0] < 0:
            for number in range(-msg[0]):
                await ctx.system.ref("collector/a", Collector).send([number])
        else:
            self.numbers += msg
        ctx.reply(self.numbers.copy())


@pytest.mark.parametrize("is_host", [False, True])
async def test_a_message_is_copied_when_it_is_sent(cluster, is_host):
    """[ACTOR-111] The sender may reuse its list while the message waits for a host."""

    async def send(system: DistributedActorSystem) -> object:
        batch = [1, 2, 3]
        await system.ref("collector/a", Collector).send(batch)
        batch.clear()
        return await system.ref("collector/a", Collector).ask([])

    system = await cluster.start(1, lambda system: system.distribute("collector", Collector))
    assert await (cluster.run_on("n1", send) if is_host else send(system)) == [1, 2, 3]


# Full mailboxes.


@pytest.mark.parametrize("sender", ["host", "member", "non-member", "client"])
async def test_a_full_mailbox_loses_nothing_and_bounds_the_excess(cluster, monkeypatch, sender):
    """[ACTOR-5] [ACTOR-111] This also holds while the actor starts, and when it keeps restarting."""
    monkeypatch.setattr(Room, "mailbox", Mailbox(2))
    monkeypatch.setattr(excess, "PEER_BYTES_MAX", 10_000)
    monkeypatch.setattr(unconfirmed, "SENDS_MAX", 20)
    journal = Journal(start_seconds=0.05)

    async def flood(system):
        ref = room(system, "a")
        backlogs = []
        for number in range(200):
            await ref.send(Note(number, 0.01))
            if number % 5 == 0:
                await ref.send(Stop())
            backlogs.append(number - len(journal.notes["a"]))
        await host_of(ref)
        return max(backlogs)

    outsider = await cluster.start(2, lambda system: journal.host(system) if system.node_id == "n1" else None)
    await asyncio.sleep(1)
    if sender in ("host", "member"):
        backlog = await cluster.run_on("n1" if sender == "host" else "n2", flood)
    else:
        backlog = await flood(outsider if sender == "non-member" else cluster.connect())
    assert journal.notes["a"] == list(range(200))
    assert backlog < 60
    assert parts_of(cluster.systems["n1"]).mesh.excess.total == 0


async def test_a_send_raises_once_its_sender_can_wait_no_longer(cluster, monkeypatch):
    """[ACTOR-111] Every send that has returned is still handled, and other actors can still be called."""
    monkeypatch.setattr(Room, "mailbox", Mailbox(2))
    monkeypatch.setattr(unconfirmed, "SENDS_MAX", 5)
    journal = Journal()

    async def flood(system):
        ref = room(system, "a")
        await ref.ask(Note(0))
        await ref.send(Note(1, 70))
        await asyncio.sleep(1)
        await send_notes(ref, range(2, 10))
        with pytest.raises(NotSentError, match="room/a has stopped accepting messages"):
            await ref.send(Note(10))
        await room(system, "b").send(Note(0))
        await ref.ask(Note(11), timeout=60)

    await cluster.start(1, journal.host)
    await cluster.run_on("n1", flood)
    assert journal.notes == {"a": [*range(10), 11], "b": [0]}


async def test_an_actor_does_not_wait_for_its_own_mailbox(cluster, monkeypatch):
    """[ACTOR-5] A distributed actor may send itself more messages than its node would keep for others."""
    monkeypatch.setattr(unconfirmed, "SENDS_MAX", 5)
    system = await cluster.start(1, lambda system: system.distribute("collector", Collector))
    await system.ref("collector/a", Collector).ask([-20])
    assert await system.ref("collector/a", Collector).ask([]) == list(range(20))


@pytest.mark.parametrize("is_leader_host", [False, True])
async def test_an_overloaded_actor_still_answers_some_asks_of_a_client(cluster, monkeypatch, is_leader_host):
    """[ACTOR-5] It refuses those whose turn comes late, rather than begin each just before its timeout."""
    monkeypatch.setattr(Room, "mailbox", Mailbox(2))
    journal = Journal()
    await cluster.start(1, journal.host if is_leader_host else lambda system: None)
    if not is_leader_host:
        await cluster.add_node(journal.host)
    ref = room(cluster.connect(), "a")
    await host_of(ref)

    async def ask(number):
        await asyncio.sleep(number * 0.02)
        return await ref.ask(Note(number, 0.1), timeout=1)

    outcomes = await asyncio.gather(*map(ask, range(200)), return_exceptions=True)
    late = Counter(map(type, outcomes[100:]))
    assert late[int] >= 15
    assert late[MailboxFullError] > 0


# Full mailboxes in a handover.


class ClosedGate(Actor[int]):
    """Never finishes its first message, so that the later ones stay excess."""

    mailbox = Mailbox(1)

    async def receive(self, msg: int, ctx: Context[int]) -> None:
        await asyncio.sleep(HOUR)


@pytest.mark.parametrize("paused", ["neither", "old", "new"])
async def test_a_handover_does_not_wait_for_room_in_a_mailbox(cluster, monkeypatch, paused):
    """[ACTOR-112] SHARD-9: That holds even if another actor has made one host stop reading the other."""
    monkeypatch.setattr(Room, "mailbox", Mailbox(2))
    monkeypatch.setattr(excess, "PEER_BYTES_MAX", 10_000)
    journal = Journal()
    letters: list[DeadLetter] = []

    async def set_up(system: DistributedActorSystem) -> None:
        journal.host(system)
        await system.spawn(ClosedGate, name="gate")

    system = await cluster.start(1)
    for _ in range(2):
        await cluster.add_node(set_up, shutdown_timeout=1, on_dead_letter=letters.append)
    await asyncio.sleep(3)
    ref = room(system, "a")
    old = await host_of(ref)
    (new,) = {"n2", "n3"} - {old}
    sender, reader = (old, new) if paused == "old" else (new, old)

    async def flood(system: DistributedActorSystem) -> None:
        for number in range(30):
            await system.ref("gate", ClosedGate, node=reader).send(number)

    if paused != "neither":
        await cluster.run_on(sender, flood)
    await ref.send(Note(-1, HOUR))
    await asyncio.sleep(0.5)
    await cluster.run_on(old, lambda system: send_notes(room(system, "a"), range(100), 0.5))
    await cluster.stop(old)
    await asyncio.sleep(60)
    assert journal.notes["a"] == list(range(100))
    assert [letter for letter in letters if letter.address != "gate"] == []


# Cycles of full mailboxes.


@pytest.mark.parametrize("boss", ["distributed", "ordinary"])
@pytest.mark.parametrize("verb", ["send", "ask"])
async def test_full_mailboxes_of_distributed_actors_do_not_deadlock(cluster, monkeypatch, boss, verb):
    """[ACTOR-5] A worker returns two results for each job, while its boss is still handing out jobs."""
    monkeypatch.setattr(unconfirmed, "SENDS_MAX", 5)
    results: list[int] = []

    class ResultReturner(Actor[tuple[str, int]]):
        mailbox = Mailbox(2)

        def __init__(self, key: str = "", lease: Lease | None = None) -> None:
            pass

        async def receive(self, msg: tuple[str, int], ctx: Context[tuple[str, int]]) -> None:
            match msg:
                case "start", count:
                    for number in range(count):
                        await getattr(ctx.system.ref("stage/worker", ResultReturner), verb)(("job", number))
                case "job", number:
                    for result in (2 * number, 2 * number + 1):
                        await boss_of(ctx.system).send(("result", result))
                    ctx.reply(None)
                case _, number:
                    results.append(number)

    def boss_of(system):
        if boss == "ordinary":
            return system.ref("boss", ResultReturner, node="n1")
        return system.ref("stage/boss", ResultReturner)

    async def set_up(system: DistributedActorSystem) -> None:
        system.distribute("stage", ResultReturner)
        await system.spawn(ResultReturner, name="boss")

    system = await cluster.start(1, set_up)
    await boss_of(system).send(("start", 50))
    await asyncio.sleep(3)
    assert results == list(range(100))
