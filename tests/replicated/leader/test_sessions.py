"""Sessions on the leader: each message takes effect once, even if a client retries or skips requests."""

import asyncio
from dataclasses import dataclass, field
from random import Random
from typing import Any

import pytest

from casty import Client, DistributedActorSystem, NotExecutedError
from casty.network.admission import CONNECTIONS_MAX
from casty.raft.types import Index, Millis
from casty.replicated.leader import sessions
from casty.replicated.leader.client_writes import ClientWrites
from casty.replicated.leader.sessions import IDLE_MILLIS, REPLIES_MAX, Sessions
from casty.replicated.protocol.requests import (
    CLOSE,
    EXPIRED,
    OK,
    OUT_OF_ORDER,
    OUTDATED,
    MessageRequest,
    Response,
)
from casty.replicated.scheduling.request_queues import QueuedFrame
from casty.replicated.store.keys import REPLIES, SESSIONS
from casty.replicated.store.pending import PendingState
from casty.replicated.store.state_machine import Store, revisions
from casty.serialization.packing import pack
from casty.testing import Cluster
from tests.replicated.inside import RawClient, cut, engine_of, stored
from tests.replicated.scripts import ADD, COUNT, Scripted, echo, setup
from tests.support import seeds


@dataclass
class Model:
    """A model of SESSION-2 for one session, whose messages increment a counter."""

    replies: dict[int, Response] = field(default_factory=dict[int, Response])
    first_open: int = 0
    is_closed: bool = False

    @property
    def last(self) -> int:
        return max(self.replies, default=0)

    def allowed(self, serial: int, after: int) -> set[Response]:
        if self.is_closed:
            return {Response(EXPIRED)}
        if serial < self.first_open:  # an acknowledged reply may still be there
            return {Response(OUTDATED), self.replies.get(serial, Response(OUTDATED))}
        if serial <= self.last:
            return {self.replies.get(serial, Response(OUTDATED))}
        if after > self.last and after >= self.first_open:
            return {Response(OUT_OF_ORDER)}
        self.replies[serial] = Response(OK, pack(len(self.replies) + 1))
        return {self.replies[serial]}


@pytest.mark.extended
@seeds(6)
@pytest.mark.slow_except("0")
async def test_session_handling_matches_a_reference_model(cluster: Cluster, seed: int) -> None:
    """SESSION-1, SESSION-2, SESSION-3, SESSION-5: The requests include duplicates, gaps and acknowledgments,
    and the members restart in between.
    """
    await cluster.start(1, setup)
    random, statuses = Random(seed), set[str]()
    async with cluster.connect() as client:
        raw = RawClient(client)
        models = {await raw.open(): Model() for _ in range(3)}
        for step in range(150):
            session, model = random.choice(list(models.items()))
            model.first_open = max(model.first_open, model.last + random.randint(-12, 2))
            serials = [max(1, model.last + random.randint(-4, 3)) for _ in range(random.randint(1, 5))]
            requests = [(serial, max(0, serial - random.randint(1, 2))) for serial in serials]
            address = f"it/{session.hex()}"
            calls = [
                raw.message(session, each, address, ADD, after, model.first_open) for each, after in requests
            ]
            for request, response in zip(requests, await asyncio.gather(*calls), strict=True):
                assert response in model.allowed(*request)
                statuses.add(response.status)
            if step == 120:
                await raw.request(CLOSE, session=session)
                model.is_closed = True
            if step % 20 == 0:
                await cluster.run_on("n1", DistributedActorSystem.create_snapshot)
            if step % 30 == 0:
                await cluster.restart("n1")
        for session, model in models.items():
            assert await client.ref(f"it/{session.hex()}", Scripted).ask(COUNT) == len(model.replies)
            assert bool(stored(cluster.systems["n1"], REPLIES + session)) != model.is_closed
    assert statuses == {OK, OUT_OF_ORDER, OUTDATED, EXPIRED}


@pytest.mark.parametrize("event", ["eviction", "lost pending state"])
async def test_session_is_looked_up_again_if_it_ends_within_a_frame(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, event: str
) -> None:
    """SESSION-2: The event happens between two messages of one frame, and the second must not run."""
    await cluster.start(1, setup)
    pipeline = engine_of(cluster.systems["n1"]).pipeline
    run = ClientWrites.run
    frame_sizes: list[int] = []

    def run_and_interrupt(writes: ClientWrites, frame: QueuedFrame, request: Any) -> bool:
        is_done = run(writes, frame, request)
        if isinstance(request, MessageRequest) and request.sequence == 2:
            frame_sizes.append(len(frame.requests.items))
            if event == "eviction":
                session = pipeline.sessions.find(frame.requests.session, "")
                assert session is not None
                pipeline.sessions.close(session)
            else:
                pipeline.step_failed()
        return is_done

    monkeypatch.setattr(ClientWrites, "run", run_and_interrupt)
    async with cluster.connect() as client:
        raw = RawClient(client)
        session = await raw.open()
        calls = [raw.message(session, sequence, "it", ADD, after=sequence - 1) for sequence in (1, 2, 3)]
        _, before, after = await asyncio.gather(*calls, return_exceptions=True)
    assert frame_sizes == [2], "the client sends the first message at once, and the other two in one frame"
    if event == "eviction":
        assert (before, after) == (Response(OK, pack(2)), Response(EXPIRED))
    else:
        assert isinstance(before, NotExecutedError)
        assert after == Response(OUT_OF_ORDER)


class Table:
    """A leader's `Sessions` on a pending state, with the store that receives its batches."""

    def __init__(self) -> None:
        self.store = Store()
        self._random = Random(0)
        self._revisions = revisions(Index(1))
        self.elect()

    def elect(self) -> None:
        """Rebuild the sessions from the store, as a new leader does."""
        self.pending = PendingState(self.store, self._revisions)
        self.sessions = Sessions(self.pending, self._random.randbytes)

    def tick(self) -> None:
        self.pending.advance(Millis(self.pending.now + 1), Index(0))

    def commit(self) -> None:
        promised = self.pending.size
        self.sessions.write_changes()
        data = self.pending.take_batch().encode()
        assert len(data) <= promised + 64, "the leader could not know whether the batch fits an entry"
        assert self.store.apply(data)


@seeds(10)
def test_session_keeps_unacknowledged_replies_within_its_limits(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """SESSION-5: Replies are evicted a batch at a time, so the newest and oldest batches may exceed a limit."""
    monkeypatch.setattr(sessions, "REPLIES_MAX", 20)
    monkeypatch.setattr(sessions, "REPLY_BYTES_MAX", 3000)
    random, table, replies = Random(seed), Table(), dict[int, bytes]()
    name, first_open = table.sessions.open("").id, 1
    for _ in range(200):
        session = table.sessions.find(name, "")
        assert session is not None
        if random.random() < 0.1:
            first_open = random.randint(first_open, len(replies) + 1)
        table.sessions.acknowledge(session, first_open)
        for _ in range(random.randint(1, 3)):
            replies[len(replies) + 1] = data = random.randbytes(random.choice((1, 1, 1, 1, 500 * (seed % 2))))
            table.sessions.record(session, len(replies), OK, data)
        table.commit()
        kept = [
            each for each in replies if table.sessions.stored_response(session, each) == (OK, replies[each])
        ]
        assert kept == list(replies)[-len(kept) :]
        assert kept[0] >= max(first_open, len(replies) - 19) - 2
        size = sum(len(replies[each]) for each in kept)
        assert size <= 3000 + 1500
        assert kept[0] <= max(first_open, len(replies) - 19) or size > 1200
        if random.random() < 0.2:
            table.elect()


@seeds(10)
def test_session_limit_evicts_least_recently_used_session_of_the_largest_owner(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """[ACTOR-73], SESSION-1, SESSION-4: A new leader evicts sessions in the same order."""
    monkeypatch.setattr(sessions, "SESSIONS_MAX", 7)
    random, table = Random(seed), Table()
    owners: dict[bytes, str] = {}  # the least recently used is first
    for serial in range(1, 200):
        table.tick()
        if owners and random.random() < 0.5:
            name = random.choice(list(owners))
            owners[name] = owners.pop(name)
            assert table.sessions.find(name, "other") is None
            session = table.sessions.find(name, owners[name])
            assert session is not None
            table.sessions.record(session, serial, OK, b"")
        else:
            owner = random.choice(["greedy", "greedy", "modest"])
            if len(owners) == 7:
                largest = max(("greedy", "modest"), key=list(owners.values()).count)
                del owners[next(name for name in owners if owners[name] == largest)]
            owners[table.sessions.open(owner).id] = owner
        table.commit()
        assert {key[1:] for key, _ in table.store.data.with_prefix(SESSIONS)} == owners.keys()
        assert {key[1:17] for key, _ in table.store.data.with_prefix(REPLIES)} <= owners.keys()
        if random.random() < 0.2:
            table.elect()


@pytest.mark.slow
async def test_a_session_ends_after_an_idle_hour(cluster: Cluster) -> None:
    """SESSION-4: Each message resets the session's idle time."""
    await cluster.start(1, setup, heartbeat_interval=2, election_timeout=10)
    async with cluster.connect() as client:
        raw = RawClient(client)
        idle, used = await raw.open(), await raw.open()
        await asyncio.sleep(IDLE_MILLIS / 1000 - 10)
        assert len(stored(cluster.systems["n1"], SESSIONS)) == 2
        await raw.message(used, 1, "it", ADD)
        await asyncio.sleep(20)
        assert [(await raw.message(each, 2, "it", ADD)).status for each in (idle, used)] == [EXPIRED, OK]


@pytest.mark.extended
async def test_a_client_that_closes_leaves_no_session_and_no_reply(
    cluster: Cluster, system: DistributedActorSystem
) -> None:
    """[ACTOR-67], SESSION-1: Closing a client deletes its session and stored replies, so short scripts cannot
    fill
    the disks.
    """
    for _ in range(3):
        async with cluster.connect() as script:
            await script.ref("it", Scripted).ask(echo(bytes(50_000)))
    await asyncio.sleep(1)
    assert not any(
        stored(member, space) for member in cluster.systems.values() for space in (SESSIONS, REPLIES)
    )


@pytest.mark.extended
async def test_a_client_sends_no_more_than_its_session_can_store(cluster: Cluster, client: Client) -> None:
    """SESSION-5: After a leader change, the client must be able to get every reply that it missed."""
    ref, size = client.ref("it", Scripted), 2 * REPLIES_MAX
    await ref.ask(ADD)
    leader = await cluster.leader()
    cut(cluster, leader, "test")
    calls = asyncio.gather(*(ref.ask(ADD, timeout=60) for _ in range(size)))
    await asyncio.sleep(1)
    await cluster.kill(leader)
    assert await calls == list(range(2, size + 2))


def test_every_client_that_may_connect_keeps_its_session() -> None:
    """SESSION-4"""
    table = Table()
    opened = [table.sessions.open(f"client {number}") for number in range(CONNECTIONS_MAX)]
    assert all(session.is_open for session in opened)
