"""`system.group(name)`: actors join, and others send to one of them or to all."""

from __future__ import annotations

import asyncio
import weakref
from collections import Counter
from typing import Any

import pytest

from casty import Actor, ActorNotFoundError, ActorSystem, Context, Restart, SystemStoppedError
from casty.runtime import groups
from casty.testing import Probe
from tests.support import for_each, settle, until_it_waits


class Worker(Actor[str]):
    """An actor that joins the group "workers" when it starts, and fails or stops on request."""

    async def on_start(self) -> None:
        self.context.system.group("workers", Worker).join(self.context.self_ref)

    async def receive(self, msg: str, ctx: Context[str]) -> None:
        if msg == "fail":
            raise ValueError(msg)
        if msg == "stop":
            ctx.stop()


@pytest.mark.usefixtures("failing_actors")
async def test_actors_join_and_leave_and_stopping_leaves_the_group(system: ActorSystem) -> None:
    """[ACTOR-55] An actor that fails also leaves the group, but one that is restarted stays."""
    workers = system.group("workers", Worker)
    assert workers is system.group("workers")
    refs = [await system.spawn(Worker, name=f"w{number}") for number in range(5)]
    lasting = await system.spawn(Worker, name="w5", supervision=Restart())
    assert workers.refs == (*refs, lasting)
    workers.join(refs[0])
    workers.leave(refs[0])
    workers.leave(refs[0])
    await refs[1].send("fail")
    await refs[2].send("stop")
    await lasting.send("fail")
    await system.stop(refs[3])
    await settle()
    assert workers.refs == (refs[4], lasting)
    workers.join(refs[3])  # it has ended
    assert workers.refs == (refs[4], lasting)


async def test_an_actor_that_does_not_start_is_not_a_member(system: ActorSystem) -> None:
    """[ACTOR-55]."""

    class Broken(Worker):
        async def on_start(self) -> None:
            await super().on_start()
            assert len(self.context.system.group("workers").refs) == 1
            raise ValueError

    with pytest.raises(Exception, match="on_start"):
        await system.spawn(Broken)
    assert system.group("workers").refs == ()


async def test_members_get_messages_round_robin(system: ActorSystem) -> None:
    """[ACTOR-55]."""
    workers = system.group("workers")
    with pytest.raises(ActorNotFoundError, match="group 'workers' has no members"):
        workers.next()
    refs = [await system.spawn(Worker) for _ in range(3)]
    assert Counter(workers.next() for _ in range(9)) == dict.fromkeys(refs, 3)
    assert workers.next() != workers.next()


async def test_routing_key_is_reassigned_only_when_its_group_member_leaves(system: ActorSystem) -> None:
    """[ACTOR-55] Keys are spread evenly, and only those of a departing member are reassigned."""
    workers = system.group("workers")
    with pytest.raises(ActorNotFoundError, match="has no members"):
        workers.by_key("a")
    refs = [await system.spawn(Worker, name=f"w{number}") for number in range(4)]
    before = {key: workers.by_key(key) for key in range(1000)}
    assert min(Counter(before.values()).values()) > 200
    workers.leave(refs[2])
    after = {key: workers.by_key(key) for key in before}
    assert all(after[key] == before[key] for key in before if before[key] != refs[2])
    assert set(after.values()) == {refs[0], refs[1], refs[3]}


async def test_a_key_has_the_same_member_in_every_process(system: ActorSystem) -> None:
    """GROUP-2: The assignment is pinned, because nodes of different versions must agree on it."""
    workers = system.group("workers")
    for number in range(4):
        await system.spawn(Worker, name=f"w{number}")
    keys: list[str | bytes | int] = ["a", "b", "größe", b"\0", 7, -1, True]
    assert [workers.by_key(key).name for key in keys] == ["w1", "w2", "w0", "w1", "w1", "w1", "w1"]


@for_each("key", [None, 1.5, ("a",)])
async def test_routing_keys_of_unsupported_types_are_refused(key: Any) -> None:
    """[ACTOR-55] A routing key is refused if its type has no encoding that is the same in every process."""
    async with ActorSystem() as system:
        with pytest.raises(TypeError, match="a routing key must be a str, bytes or an int, not"):
            system.group("workers").by_key(key)


async def test_all_members_get_a_message() -> None:
    """[ACTOR-55], ACTOR-4: The group is large enough that `send_all` has to yield to other tasks."""
    async with ActorSystem() as system:
        probes = [Probe[str]() for _ in range(300)]
        listeners = system.group("listeners", Probe[str])
        for probe in probes:
            listeners.join(await system.spawn(lambda probe=probe: probe))
        await listeners.send_all("hello")
        for probe in probes:
            await probe.expect("hello")


async def test_caller_can_wait_until_a_group_has_enough_members() -> None:
    """[ACTOR-55] The wait ends when there are enough members, on timeout, or at shutdown."""
    async with ActorSystem() as system:
        workers = system.group("workers")
        waiting = await until_it_waits(workers.wait(2))
        first = await system.spawn(Worker, name="w0")
        await settle()
        assert not waiting.done()
        second = await system.spawn(Worker, name="w1")
        assert await waiting == (first, second) == await workers.wait()
        with pytest.raises(TimeoutError, match=r"group 'workers' has 2 of 3 members after 0.01 s"):
            await workers.wait(3, timeout=0.01)
        with pytest.raises(ValueError, match="count must be at least 1, not 0"):
            await workers.wait(0)
        waiting = await until_it_waits(workers.wait(3))
    with pytest.raises(SystemStoppedError, match="shut down"):
        await waiting


async def test_only_actors_of_this_system_join() -> None:
    """[ACTOR-55]."""
    async with ActorSystem() as system, ActorSystem() as other:
        workers = system.group("workers")
        with pytest.raises(ValueError, match="does not belong to this system"):
            workers.join(await other.spawn(Worker))
        wrong: Any = "w1"
        with pytest.raises(TypeError, match="a group member must be an ActorRef, not 'w1'"):
            workers.join(wrong)
        names: tuple[tuple[Any, type[Exception]], ...] = (("", ValueError), ("@1", ValueError), (5, TypeError))
        for name, error in names:
            with pytest.raises(error, match="group"):
                system.group(name)
        wrong = str
        with pytest.raises(TypeError, match="group takes a name and an Actor class, not"):
            system.group("workers", wrong)


async def test_a_group_has_a_limited_size(system: ActorSystem, monkeypatch: pytest.MonkeyPatch) -> None:
    """GROUP-1: The size is limited because every node stores the members of all other nodes."""
    monkeypatch.setattr(groups, "MEMBERS_MAX", 2)
    probes = [await system.spawn(Probe[str]) for _ in range(3)]
    listeners = system.group("listeners")
    listeners.join(probes[0])
    listeners.join(probes[1])
    with pytest.raises(ValueError, match="has 2 members on this node, the maximum"):
        listeners.join(probes[2])
    listeners.leave(probes[0])
    listeners.join(probes[2])
    assert len(listeners.refs) == 2


async def test_a_slow_receiver_does_not_delay_the_others() -> None:
    """[ACTOR-55] While `send_all` waits for one full mailbox, the other members get the message immediately."""
    async with ActorSystem(mailbox_size=1) as system:
        gate = asyncio.Event()

        class Slow(Actor[str]):
            async def receive(self, msg: str, ctx: Context[str]) -> None:
                await gate.wait()

        probe = Probe[str]()
        slow = await system.spawn(Slow, name="a")
        quick = await system.spawn(lambda: probe, name="b")
        listeners = system.group("listeners", Probe[str])
        listeners.join(slow)
        listeners.join(quick)
        for _ in range(2):
            await slow.send("fill")
        sending = asyncio.create_task(listeners.send_all("hello"))
        await probe.expect("hello")
        assert not sending.done()
        gate.set()
        await sending


async def test_a_member_sends_to_all_without_waiting_for_itself() -> None:
    """[ACTOR-5] The sender's own mailbox is full, so waiting for it would deadlock."""
    done = asyncio.Event()

    class Talker(Worker):
        async def receive(self, msg: str, ctx: Context[str]) -> None:
            if msg == "begin":
                for _ in range(3):
                    await ctx.system.group("workers", Worker).send_all("more")
                done.set()

    async with ActorSystem(mailbox_size=1) as system:
        talker = await system.spawn(Talker)
        await talker.send("begin")
        await done.wait()


async def test_a_group_is_freed_after_its_last_member(system: ActorSystem) -> None:
    """[ACTOR-55]"""
    worker = await system.spawn(Worker)
    group = weakref.ref(system.group("workers"))
    assert system.group("workers").refs == (worker,)
    await system.stop(worker)
    assert group() is None
