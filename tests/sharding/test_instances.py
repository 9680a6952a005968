"""The successive instances of one distributed actor, and the refs to them."""

import asyncio
from dataclasses import dataclass
from typing import Any

import pytest

import casty
from casty import ActorNotFoundError, ActorRef, AskTimeoutError, DistributedActorSystem, Terminated
from casty.testing import Cluster
from casty.types import DeadLetter
from tests.sharding.rooms import Journal, Note, Relay, SelfRef, Stop, Where, host_of, request_id, room


@pytest.mark.usefixtures("failing_actors")
@pytest.mark.parametrize("fails", [False, True])
async def test_messages_behind_a_stop_go_to_a_new_instance(cluster: Cluster, *, fails: bool) -> None:
    """[ACTOR-113] [ACTOR-116] Messages queued when an actor stops or fails reach its next instance, in order.

    A message to the old instance's `self_ref` becomes a dead letter instead.
    """
    journal = Journal(stop_seconds=0.5)
    letters: list[DeadLetter] = []
    system = await cluster.start(1, journal.host, on_dead_letter=letters.append)
    ref = room(system, "a")
    instance = await ref.ask(SelfRef())
    await ref.send(Stop(0.5, fails))
    await ref.send(Note(1))
    await instance.send(Note(-1))
    await asyncio.sleep(0.7)  # `on_stop` is running
    await ref.ask(Note(2))
    await instance.send(Note(-2))
    await ref.ask(Note(3))
    assert journal.notes["a"] == [1, 2, 3]
    assert len(journal.leases["a"]) == 2
    assert [letter.message for letter in letters] == [Note(-1), Note(-2)]


@pytest.mark.usefixtures("failing_actors")
async def test_a_failed_start_fails_the_waiting_calls_and_the_next_one_tries_again(cluster: Cluster) -> None:
    """[ACTOR-113] If `on_start` raises, a waiting ask fails with no effect and a waiting send becomes a dead
    letter.

    The next call starts the actor again.
    """
    journal = Journal(start_seconds=0.5, failing_starts=1)
    letters: list[DeadLetter] = []
    await cluster.start(1, journal.host)
    caller = await cluster.add_node(on_dead_letter=letters.append)

    async def call(system: DistributedActorSystem) -> None:
        ref = room(system, "a")
        await ref.send(Note(1))
        with pytest.raises(ActorNotFoundError, match=r"the checkpoint is unavailable.*message Note") as caught:
            await ref.ask(Note(2))
        assert caught.value.effect == "no"
        await ref.ask(Note(3))

    await cluster.run_on(caller, call)
    assert journal.notes["a"] == [3]
    assert [(letter.message, letter.may_be_handled) for letter in letters] == [(Note(1), False)]


@pytest.mark.extended
async def test_the_log_and_the_timeouts_name_a_start_that_hangs(
    cluster: Cluster, caplog: pytest.LogCaptureFixture
) -> None:
    """[ACTOR-113] While `on_start` hangs, timeout errors and a logged warning say so. Warnings stop once it
    returns.
    """
    journal = Journal(start_seconds=20)
    system = await cluster.start(1, journal.host)

    async def call(caller: DistributedActorSystem) -> None:
        with pytest.raises(AskTimeoutError, match=r"room/a did not reply to Where.*on_start"):
            await room(caller, "a").ask(Where())

    await call(system)
    await cluster.run_on("n1", call)
    await asyncio.sleep(60)
    (warning,) = (text for text in caplog.messages if "on_start" in text)
    assert warning.startswith("actor room/a is still in on_start after 4 s")


async def test_each_waiting_message_keeps_its_own_context_variables(cluster: Cluster) -> None:
    """A message that waits for an actor to start or restart keeps its sender's context variables."""
    journal = Journal(start_seconds=0.5)
    system = await cluster.start(1, journal.host, context=[request_id])

    async def call(caller: DistributedActorSystem) -> None:
        ref = room(caller, caller.node_id)
        for number in range(4):
            token = request_id.set(f"request {number}")
            await ref.send(Note(number))
            request_id.reset(token)
            if number == 1:
                await ref.send(Stop())
        await ref.ask(Note(4))

    await call(system)
    await cluster.run_on("n1", call)
    assert journal.request_ids == ["request 0", "request 1", "request 2", "request 3", "none"] * 2


async def test_a_key_cannot_name_the_instance_of_another(cluster: Cluster) -> None:
    """[ACTOR-109] No choice of key lets a caller reach the running instance of another distributed actor.

    The test takes the key from the address of that instance's `self_ref`, and reaches a new actor.
    """
    journal = Journal()
    system = await cluster.start(1, journal.host)
    instance = await room(system, "a").ask(SelfRef())
    key = instance.address.partition("/")[2]
    await room(system, key).ask(Note(1))
    assert journal.notes == {key: [1]}


@dataclass(frozen=True)
class Swap(casty.Request[ActorRef[Any] | None]):
    ref: ActorRef[Any] | None


class Shelf(casty.ReplicatedActor[Swap]):
    def __init__(self) -> None:
        self.ref: ActorRef[Any] | None = None

    async def receive(self, msg: Swap, ctx: casty.ReplicatedContext[Swap]) -> None:
        ctx.reply(self.ref)
        self.ref = msg.ref


@pytest.mark.extended
async def test_a_ref_that_was_sent_or_stored_follows_the_actor(cluster: Cluster) -> None:
    """[ACTOR-116] A ref stored in a replicated actor still works after its target has moved to another host.

    A client can also receive the ref, call it and pass it on.
    """
    journal = Journal()
    system = await cluster.start(1, lambda member: member.replicate("shelf", Shelf))
    old = await cluster.add_node(journal.host)
    assert await host_of(room(system, "a")) == old
    await system.ref("shelf", Shelf).ask(Swap(room(system, "a")))
    async with cluster.connect() as client:
        seen = await client.ref("shelf", Shelf).ask(Swap(None))
        assert seen is not None
        assert await host_of(seen) == old
        await client.ref("shelf", Shelf).ask(Swap(seen))
    new = await cluster.add_node(journal.host)
    await cluster.stop(old)
    stored = await system.ref("shelf", Shelf).ask(Swap(None))
    assert stored is not None
    assert stored == room(system, "a")
    assert await host_of(stored) == new
    node_id, _ = await room(system, "b").ask(Relay(stored))
    assert node_id == new


class Watcher(casty.Actor[ActorRef[Any]]):
    def __init__(self, events: list[Terminated]) -> None:
        self.events = events

    async def receive(self, msg: ActorRef[Any], ctx: casty.Context[ActorRef[Any]]) -> None:
        ctx.watch(msg)

    async def on_terminated(self, event: Terminated) -> None:
        self.events.append(event)


async def test_a_watch_starts_the_actor_and_fires_once_when_that_instance_ends(cluster: Cluster) -> None:
    """[ACTOR-116] Watching a distributed actor starts it, and yields one `Terminated` when it stops.

    Repeated watches add no tasks or events, whether the instance is local or remote.
    """
    journal = Journal()
    system = await cluster.start(1, journal.host)

    async def watch(node: DistributedActorSystem) -> None:
        ref = room(node, node.node_id)
        events: list[Terminated] = []
        watcher = await node.spawn(Watcher, events)
        await watcher.send(ref)
        await asyncio.sleep(1)
        tasks = len(asyncio.all_tasks())
        for _ in range(50):
            await watcher.send(ref)
        await asyncio.sleep(1)
        assert len(asyncio.all_tasks()) < tasks + 10
        assert len(journal.running) == 1
        assert not events
        await ref.send(Stop())
        await asyncio.sleep(1)
        assert events == [Terminated(ref, "stopped")]
        assert not journal.running

    await watch(system)
    await cluster.run_on("n1", watch)
