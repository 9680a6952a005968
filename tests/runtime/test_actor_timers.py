"""Timers: messages that an actor sends to itself later (guarantees.md)."""

import asyncio
import logging
import weakref

import pytest

from casty.actor import Actor, Context
from casty.system import ActorSystem
from casty.testing import Probe
from casty.testing.sim.loop import SimulatedLoop
from tests.support import logged, settle


async def test_send_after_can_be_cancelled() -> None:
    """[ACTOR-28]"""
    async with ActorSystem() as system:
        probe = Probe[str]()
        await system.spawn(lambda: probe)
        probe.context.send_after(0, "never").cancel()
        probe.context.send_after(0.001, "tick")
        await probe.expect("tick")
        assert probe.unread == 0


async def test_timers_end_with_their_actor() -> None:
    """[ACTOR-28] Timers are canceled when the actor stops, and no timer produces a dead letter."""
    async with ActorSystem() as system:
        probe = Probe[str]()
        ref = await system.spawn(lambda: probe)
        context = probe.context
        before = context.send_after(0.01, "never")
        await system.stop(ref)
        after = context.send_after(0.01, "never")
        assert before.is_done
        assert after.is_done
        assert system.dead_letter_count == 0


async def test_a_timer_that_fires_as_its_actor_stops_is_silent(caplog: pytest.LogCaptureFixture) -> None:
    """[ACTOR-28] The timers are already due when the actor stops, but their callbacks have not run yet."""
    async with ActorSystem() as system:
        probe = Probe[str]()
        ref = await system.spawn(lambda: probe)
        timers = [probe.context.send_after(0, "never") for _ in range(100)]
        await system.stop(ref)
        fired = asyncio.Event()
        asyncio.get_running_loop().call_later(0, fired.set)
        await fired.wait()
        assert len(timers) == 100
        assert system.dead_letter_count == 0
    assert logged(caplog, by="asyncio", level=logging.ERROR) == []


async def test_an_interval_sends_at_a_fixed_rate() -> None:
    """[ACTOR-28] Ticks that are missed while the event loop is blocked are skipped."""
    async with ActorSystem() as system:
        probe = Probe[str]()
        await system.spawn(lambda: probe)
        loop = asyncio.get_running_loop()
        assert isinstance(loop, SimulatedLoop)
        begin = loop.time()
        timer = probe.context.send_every(0.01, "tick")
        for _ in range(3):
            await probe.expect("tick")
        assert loop.time() >= begin + 0.03
        loop.block(0.05)
        await probe.expect("tick")
        assert loop.time() >= begin + 0.08
        await settle()
        before = timer.is_done
        timer.cancel()
        assert (before, timer.is_done) == (False, True)
        assert probe.unread <= 1


async def test_idle_actor_is_notified_repeatedly() -> None:
    """[ACTOR-28] Each message that the actor handles restarts the idle timer."""
    async with ActorSystem() as system:
        probe = Probe[str]()
        ref = await system.spawn(lambda: probe)
        loop = asyncio.get_running_loop()
        timer = probe.context.send_when_idle(0.03, "idle")
        latest = loop.time()
        for _ in range(6):
            await asyncio.sleep(0.01)
            await ref.send("busy")
            await probe.expect("busy")
            latest = loop.time()
        for _ in range(2):
            await probe.expect("idle")
            assert loop.time() >= latest + 0.03
            latest = loop.time()
        timer.cancel()
        await system.stop(ref)


@pytest.mark.parametrize("wrong", [0, 0.0, -1, float("nan")])
async def test_an_interval_must_be_positive(system: ActorSystem, wrong: float) -> None:
    """[ACTOR-37]"""
    probe = Probe[str]()
    await system.spawn(lambda: probe)
    with pytest.raises(ValueError, match=r"seconds|0 or more"):
        probe.context.send_every(wrong, "never")
    with pytest.raises(ValueError, match=r"seconds|0 or more"):
        probe.context.send_when_idle(wrong, "never")


async def test_finished_timers_free_their_messages() -> None:
    class Payload:
        pass

    alive = weakref.WeakSet[Payload]()

    def new_payload() -> Payload:
        payload = Payload()
        alive.add(payload)
        return payload

    class Scheduler(Actor[Payload]):
        async def on_start(self) -> None:
            self.fired = self.context.send_after(1, new_payload())
            self.canceled = self.context.send_every(5, new_payload())

        async def receive(self, msg: Payload, ctx: Context[Payload]) -> None:
            self.canceled.cancel()

    async with ActorSystem() as system:
        await system.spawn(Scheduler)
        assert len(alive) == 2
        await asyncio.sleep(2)
        assert len(alive) == 0
