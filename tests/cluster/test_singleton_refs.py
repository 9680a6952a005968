"""Every ref to a singleton follows it from node to node, and a graceful move loses no message (ACTOR-54)."""

import asyncio
from itertools import count

import pytest

from casty import Actor, ActorRef, Mailbox, ReplicatedActor, SerializationError
from casty.cluster.singleton_refs import SEND_SECONDS, WAITING_MAX
from casty.testing import Cluster
from casty.testing.sim.network import Quality

pytestmark = pytest.mark.usefixtures("virtual_time")


class Recorder(Actor[object]):
    """Replies to "ref" with its own ref and to "node" with its node's id, and records other messages."""

    def __init__(self, handled):
        self.handled = handled

    async def receive(self, msg, ctx):
        match msg:
            case "ref":
                ctx.reply(ctx.self_ref)
            case "node":
                ctx.reply(ctx.system.node_id)
            case _:
                self.handled.append(msg)


class Shelf(ReplicatedActor[ActorRef[object] | None]):
    """Stores a ref, and replies with the stored one."""

    def __init__(self):
        self.ref = None

    async def receive(self, msg, ctx):
        self.ref = msg or self.ref
        ctx.reply(self.ref)


class Application:
    def __init__(self, actor=Recorder, duration=10.0):
        self.handled = []
        self.letters = []
        self.refs = {}
        self.cluster = Cluster()
        self._actor = actor
        self._duration = duration

    def setup(self, system):
        system.replicate("shelf", Shelf)
        self.refs[system.node_id] = system.singleton(
            "recorder", lambda lease: self._actor(self.handled), duration=self._duration
        )

    async def start(self, size=3):
        """Start the members, and return the ref that the test's non-member node looks up."""
        self.outside = await self.cluster.start(size, self.setup, on_dead_letter=self.letters.append)
        return await self.outside.lookup("recorder", timeout=30)

    def member_without(self, ref):
        return next(name for name in self.refs if name != ref.node_id)


@pytest.mark.extended
@pytest.mark.parametrize("fault", ["stop", "kill", "pause"])
async def test_refs_from_every_source_are_equal_and_follow_the_singleton(fault):
    """[ACTOR-54], VALUE-5"""
    app = Application()
    looked_up = await app.start()
    first = looked_up.node_id
    at_home = await app.cluster.run_on(first, lambda system: system.lookup("recorder"))
    stored = await app.outside.ref("shelf", Shelf).ask(looked_up)
    refs = [looked_up, await looked_up.ask("ref"), stored]
    assert len({*refs, at_home, *app.refs.values()}) == 1
    watch = asyncio.create_task(stored.terminated())
    await asyncio.sleep(1)

    if fault == "pause":
        app.cluster.pause(first)
    else:
        await getattr(app.cluster, fault)(first)
    event = await watch
    assert (event.ref, event.reason) == (looked_up, "stopped" if fault == "stop" else "unreachable")
    for number, ref in enumerate(refs):
        await ref.send(number)
    second = await looked_up.ask("node", timeout=30)
    assert second != first
    assert app.handled == [0, 1, 2]
    assert {ref.node_id for ref in refs} == {second}


@pytest.mark.extended
async def test_a_client_passes_a_ref_on_without_pinning_it():
    """[ACTOR-54]"""
    app = Application()
    ref = await app.start()
    await app.outside.ref("shelf/a", Shelf).ask(ref)
    async with app.cluster.connect() as client:
        passed = await client.ref("shelf/a", Shelf).ask(None)
        with pytest.raises(TypeError, match="recorder is a singleton"):
            passed.send(1)
        await client.ref("shelf/b", Shelf).ask(passed)
    await app.cluster.stop(ref.node_id)
    stored = await app.outside.ref("shelf/b", Shelf).ask(None, timeout=30)
    assert await stored.ask("ref") == ref == passed


@pytest.mark.extended
async def test_a_stored_ref_that_names_a_node_still_reaches_that_node():
    """[ACTOR-54] Casty 1 stored refs to singletons in this form."""
    app = Application()
    holder = (await app.start()).node_id
    pinned = app.outside.ref("recorder", Recorder, node=holder)
    stored = await app.outside.ref("shelf", Shelf).ask(pinned)
    assert stored == pinned
    assert await stored.ask("node") == holder


class SlowRecorder(Recorder):
    mailbox = Mailbox(20)

    async def on_start(self):
        await asyncio.sleep(0.3)

    async def receive(self, msg, ctx):
        await asyncio.sleep(0.002)
        await super().receive(msg, ctx)

    async def on_stop(self):
        await asyncio.sleep(0.3)


@pytest.mark.extended
@pytest.mark.parametrize(("size", "actor"), [(3, Recorder), (3, SlowRecorder), (1, Recorder)])
async def test_graceful_restarts_under_steady_traffic_lose_and_reorder_nothing(size, actor):
    """[ACTOR-54] A non-member node and a member send all the time, while the holder restarts four times."""
    app = Application(actor)
    ref = await app.start(size)
    app.cluster.computers.network.quality = Quality(latency=(0.001, 0.02))
    sent = []
    is_sending = True

    async def send_steadily(sender, ref):
        for number in count():
            if not is_sending:
                return
            await ref.send((sender, number))
            sent.append((sender, number))
            await asyncio.sleep(0.01)

    async def send_from_member(system):
        await send_steadily("member", await system.lookup("recorder"))

    senders = [asyncio.create_task(send_steadily("outside", ref))]
    if size > 1:
        stays = app.member_without(ref)
        await app.cluster.restart(stays, lambda system: system.replicate("shelf", Shelf))
        senders.append(asyncio.create_task(app.cluster.run_on(stays, send_from_member)))
    for _ in range(4):
        await asyncio.sleep(0.5)
        holder = await ref.ask("node", timeout=30)
        await app.cluster.stop(holder)
        await app.cluster.restart(holder)
    is_sending = False
    await asyncio.gather(*senders)
    await asyncio.sleep(5)
    assert len(sent) > 200
    for sender in ("outside", "member"):
        assert [each for each in app.handled if each[0] == sender] == [
            each for each in sent if each[0] == sender
        ]
    assert app.letters == []


@pytest.mark.extended
async def test_a_waiting_send_is_copied_and_checked_at_once():
    """[ACTOR-54]"""
    app = Application()
    ref = await app.start(1)
    await app.cluster.stop("n1")
    message = [1]
    await ref.send(message)
    message.append(2)
    with pytest.raises(SerializationError):
        await ref.send(object())
    await app.cluster.restart("n1")
    await ref.ask("node", timeout=30)
    assert app.handled == [[1]]


@pytest.mark.extended
async def test_a_sender_blocks_once_many_sends_wait_and_keeps_its_order():
    """[ACTOR-54]"""
    app = Application()
    ref = await app.start(1)
    await app.cluster.stop("n1")
    returned = []

    async def flood():
        for number in range(2 * WAITING_MAX):
            await ref.send(number)
            returned.append(number)

    flooding = asyncio.create_task(flood())
    await asyncio.sleep(5)
    assert len(returned) == WAITING_MAX
    await app.cluster.restart("n1")
    await flooding
    await ref.ask("node")
    assert app.handled == list(range(2 * WAITING_MAX))


@pytest.mark.extended
@pytest.mark.parametrize("ending", ["time", "shutdown"])
async def test_a_send_that_finds_no_instance_becomes_a_dead_letter(ending):
    """[ACTOR-54]"""
    app = Application()
    await app.start(1)
    sender = await app.cluster.add_node(on_dead_letter=app.letters.append)
    ref = await app.cluster.run_on(sender, lambda system: system.lookup("recorder"))
    await app.cluster.stop("n1")
    await app.cluster.run_on(sender, lambda system: ref.send("late"))
    await asyncio.sleep(SEND_SECONDS - 2)
    assert app.letters == []
    await (asyncio.sleep(4) if ending == "time" else app.cluster.stop(sender))
    assert [(letter.message, letter.address) for letter in app.letters] == [("late", "recorder")]


@pytest.mark.extended
async def test_a_member_leaves_a_frozen_holder_as_soon_as_its_lease_has_expired():
    """[ACTOR-54] The connection to a frozen node lasts longer than a short lease."""
    app = Application(duration=0.5)
    ref = await app.start()
    holder, member = ref.node_id, app.member_without(ref)
    await app.cluster.run_on(await app.cluster.leader(), lambda system: system.transfer_leadership(member))
    assert await app.cluster.run_on(member, lambda system: app.refs[member].ask("node")) == holder
    app.cluster.pause(holder)
    await asyncio.sleep(1.5)
    assert await app.cluster.run_on(member, lambda system: app.refs[member].ask("node", timeout=1)) != holder


@pytest.mark.extended
async def test_a_ref_does_not_reach_an_ordinary_actor_of_the_same_name():
    """[ACTOR-54]"""
    app = Application()
    ref = await app.start(1)
    intercepted = []
    await app.cluster.add_node(lambda system: system.spawn(Recorder, intercepted, name="recorder"))
    await app.cluster.stop("n1")
    await app.outside.spawn(Recorder, intercepted, name="recorder")
    await ref.send(1)
    await asyncio.sleep(2)
    await app.cluster.restart("n1")
    await ref.ask("node", timeout=30)
    assert (intercepted, app.handled) == ([], [1])


@pytest.mark.extended
async def test_a_stopping_instance_does_not_feed_its_successor():
    """[ACTOR-54] The successor starts its own loop of messages, and would otherwise run two."""

    class Feeder(Recorder):
        async def on_stop(self):
            await self.context.self_ref.send("next turn")

    app = Application(Feeder)
    ref = await app.start()
    await app.cluster.stop(ref.node_id)
    await ref.ask("node")
    await asyncio.sleep(5)
    assert app.handled == []
    assert [letter.message for letter in app.letters] == ["next turn"]


@pytest.mark.extended
async def test_the_holder_can_stop_the_singleton_through_its_ref():
    """[ACTOR-54]"""
    app = Application()
    ref = await app.start()
    holder = ref.node_id
    with pytest.raises(ValueError, match="does not belong to this system"):
        await app.outside.stop(ref)
    await app.cluster.run_on(holder, lambda system: system.stop(app.refs[holder]))
    assert await ref.ask("node") != holder
