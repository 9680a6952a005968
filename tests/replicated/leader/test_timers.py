"""The timers of replicated actors."""

import asyncio
import sys
from dataclasses import dataclass
from random import Random
from typing import Any

import pytest

from casty import Client, DistributedActorSystem, ReplicatedActor, ReplicatedContext
from casty.replicated.store.keys import DUE_KEYS_MAX
from casty.testing import Cluster
from tests.replicated.inside import engine_of, host_of, pause, stored
from tests.replicated.scripts import (
    ADD,
    COUNT,
    NOTES,
    STOP,
    Context,
    Do,
    Scripted,
    World,
    do,
    note,
    read,
    setup,
)
from tests.support import seeds


@pytest.mark.slow
@pytest.mark.usefixtures("failing_actors")
async def test_timers_fire_once_in_order_and_never_early(world: World) -> None:
    """[ACTOR-58], REPLICA-14: Timers fire even if the whole cluster was down at their deadline."""
    await world.start()

    def start(self: Scripted, ctx: Context) -> None:
        begin = ctx.time
        for delay in (30, 10, 20, 500):
            stamp = do(lambda self, ctx, delay=delay: self.notes.append((delay, ctx.time - begin)))
            self.rows[delay] = ctx.send_after(delay, stamp)
        ctx.send_after(1, NOTES)
        ctx.send_every(7, do(lambda self, ctx: 1 // 0))

    await world.ask("it", do(start))
    await world.ask("it", do(lambda self, ctx: self.rows[20].cancel()))
    for node in ("n1", "n2", "n3"):
        await world.cluster.kill(node)
    await asyncio.sleep(100)
    await asyncio.gather(*map(world.cluster.restart, ("n1", "n2", "n3")))
    over = read(lambda self, ctx: [timer.is_done for timer in self.rows.values()])
    await asyncio.sleep(1)
    assert await world.ask("it", over) == [True, True, True, False]
    await asyncio.sleep(1000)
    fired = await world.ask("it", NOTES)
    assert [delay for delay, _ in fired] == [10, 30, 500]
    assert 500 <= fired[2][1] < 500.1
    outbox = await world.operate("outbox")
    assert (outbox["timers"], outbox["dead"]) == (1, 1)


@dataclass(frozen=True)
class Loop:
    pass


@pytest.mark.extended
@pytest.mark.usefixtures("failing_actors")
async def test_a_timer_does_not_wait_for_each_of_many_timers_that_loop(cluster: Cluster) -> None:
    """[ACTOR-85] Each of them would hold the leader for a whole `transaction_timeout`."""
    fired: list[str] = []

    class Alarm(ReplicatedActor[Loop | str]):
        async def receive(self, msg: Loop | str, ctx: ReplicatedContext[Loop | str]) -> None:
            match msg:
                case Loop():
                    fired.append("loop")
                    cluster.computers.programs[host_of(cluster, "n1")].process.loop.work(0.25)
                    # Virtual time has no signals, so this does what the alarm of the time limit would.
                    engine_of(cluster.systems["n1"]).time_limit.interrupt(sys._getframe())
                case "ring":
                    fired.append("ring")
                case _:
                    ctx.send_after(1, Loop() if msg == "bad" else "ring")
                    ctx.reply(None)

    system = await cluster.start(1, lambda system: system.replicate("alarm", Alarm))
    await asyncio.gather(*(system.ref(f"alarm/{number}").ask("bad") for number in range(20)))
    await asyncio.sleep(0.01)
    await system.ref("alarm/good").ask("good")
    await asyncio.sleep(10)
    assert "ring" in fired[1:3]  # a retry in the background may come in between


@pytest.mark.extended
async def test_only_messages_reset_an_idle_timer(world: World) -> None:
    """[ACTOR-58]."""
    await world.start()
    await world.ask("it", do(lambda self, ctx: bool(ctx.send_when_idle(10, note("idle")))))
    for message in [do(lambda self, ctx: None)] * 5 + [NOTES] * 3:
        await asyncio.sleep(8)
        await world.ask("it", message)
    assert await world.ask("it", NOTES) == ["idle"] * 2


def start(name: int, kind: str, seconds: float) -> Do:
    """Return a message that starts a timer, stores it in the row `name`, and records `name` when it fires."""
    return do(lambda self, ctx: self.rows.update({name: getattr(ctx, kind)(seconds, note(name))}))


def cancel(name: int) -> Do:
    return do(lambda self, ctx: self.rows[name].cancel() if name in self.rows else None)


@pytest.mark.extended
@seeds(5)
@pytest.mark.slow_except("0")
async def test_timers_fire_as_in_a_model(cluster: Cluster, seed: int) -> None:
    """[ACTOR-58], REPLICA-14: The model covers one-shot, repeating and idle timers, `cancel` and `stop`.

    No key is left behind.
    """
    system = await cluster.start(1, setup)
    random, ref, loop = Random(seed), system.ref("it", Scripted), asyncio.get_running_loop()
    timers: dict[int, tuple[float, str, float]] = {}  # the next time, the kind and the interval
    fired: list[int] = []

    def take_message(time: float) -> None:
        for name, (_, kind, interval) in timers.items():
            if kind == "send_when_idle":
                timers[name] = time + interval, kind, interval

    await ref.ask(ADD)
    began = loop.time()
    for step in range(40):
        # Each timer has its own fraction of a second, so that no two events are close to each other.
        time = 10 * step
        await asyncio.sleep(began + time - loop.time())
        while timers and (first := min(timers.items(), key=lambda item: item[1]))[1][0] < time:
            name, (due, kind, interval) = first
            fired.append(name)
            timers[name] = due + interval, kind, interval
            if kind == "send_after":
                del timers[name]
            take_message(due)
        assert sorted(await ref.ask(NOTES)) == sorted(fired)
        take_message(time)
        if (choice := random.random()) < 0.5:
            kind = random.choice(["send_after", "send_every", "send_when_idle"])
            if kind == "send_when_idle" and any(each[1] == kind for each in timers.values()):
                kind = "send_after"
            interval = {"send_after": 15, "send_every": 22.0625, "send_when_idle": 6.3}[kind]
            timers[step] = time + interval, kind, interval
            await ref.ask(start(step, kind, interval))
        elif choice < 0.9:
            name = random.choice([*timers, step])
            timers.pop(name, None)
            await ref.ask(cancel(name))
        else:
            timers.clear()
            fired.clear()
            await ref.ask(STOP)
        repeating = sum(kind != "send_after" for _, kind, _ in timers.values())
        counts = [len(stored(cluster.systems["n1"], space)) for space in (b"t", b"d", b"i")]
        assert counts == [len(timers), len(timers), repeating]


async def test_missed_ticks_are_coalesced_and_keep_the_schedule(cluster: Cluster) -> None:
    """[ACTOR-58]."""
    system = await cluster.start(1, setup)
    stamp = do(lambda self, ctx: self.notes.append(ctx.time))
    ref = system.ref("it", Scripted)

    def begin(self: Scripted, ctx: Context) -> float:
        ctx.send_every(10, stamp)
        return ctx.time

    began = await ref.ask(do(begin))
    pause(cluster, "n1", 45)
    await asyncio.sleep(65)
    assert [time - began for time in await ref.ask(NOTES)] == pytest.approx([45, 50, 60], abs=0.1)


async def test_due_timers_run_before_a_message(cluster: Cluster) -> None:
    """[ACTOR-71], REPLICA-15: After an outage, an actor's due timers run first, even if other actors have many
    older ones.
    """

    def start_many(self: Scripted, ctx: Context) -> None:
        for _ in range(500):
            ctx.send_after(0.5, ADD)

    system = await cluster.start(1, setup)
    offer = system.ref("it/offer", Scripted)
    await system.ref("it/earlier", Scripted).ask(do(start_many))
    for name, delay in enumerate((1, 1.1, 1000)):
        await offer.ask(start(name, "send_after", delay))
    pause(cluster, "n1", 2)
    await offer.ask(note("accept"))
    assert await offer.ask(NOTES) == [0, 1, "accept"]


async def test_a_timer_is_not_early_if_the_clock_goes_back_while_a_message_waits(cluster: Cluster) -> None:
    """[ACTOR-58] A wall clock that jumps past a timer's deadline and back again does not fire the timer."""
    await cluster.start(1, setup)
    host = host_of(cluster, "n1")

    async def work(member: DistributedActorSystem) -> Any:
        ref = member.ref("it", Scripted)
        await ref.ask(start(0, "send_after", 30))
        await asyncio.sleep(0.01)
        host.wall_clock_offset += 60
        await ref.send(ADD)
        host.wall_clock_offset -= 60
        pause(cluster, "n1", 0.01)
        await ref.ask(ADD)
        return await ref.ask(NOTES)

    assert await cluster.run_on("n1", work) == []


class Journal(ReplicatedActor[str | int]):
    """An actor that records its messages. "start" sets one timer with an int and one with a str."""

    def __init__(self) -> None:
        self.seen: list[str | int] = []

    async def receive(self, msg: str | int, ctx: Context) -> None:
        if msg == "start":
            ctx.send_after(20, 1)
            ctx.send_after(21, "timer")
        self.seen.append(msg)
        ctx.reply(self.seen)


class WithoutNumbers(ReplicatedActor[str]):
    __init__ = Journal.__init__
    receive: Any = Journal.receive


@pytest.mark.extended
async def test_unreadable_timer_does_not_block_other_work(cluster: Cluster) -> None:
    """[ACTOR-61], [ACTOR-71], REPLICA-14: The timer fires once a version can read its message again."""
    versions: list[type[ReplicatedActor[Any]]] = [Journal]
    system = await cluster.start(1, lambda system: system.replicate("it", versions[-1]), accept_unreadable=True)
    refs = [system.ref(f"it/{key}") for key in "ab"]
    for ref in refs:
        await ref.ask("start")
    versions.append(WithoutNumbers)
    await cluster.restart("n1")
    await asyncio.sleep(30)
    for ref in refs:
        assert await ref.ask("ask") == ["start", "timer", "ask"]
    index = cluster.systems["n1"].commit_index
    await asyncio.sleep(30)
    assert cluster.systems["n1"].commit_index == index
    versions.append(Journal)
    await cluster.restart("n1")
    assert await refs[0].ask("end") == ["start", "timer", "ask", 1, "end"]


@pytest.mark.extended
async def test_the_timers_of_a_deleted_actor_do_not_reach_the_next_one(
    cluster: Cluster, client: Client
) -> None:
    """[ACTOR-40], REPLICA-14: `stop` leaves some due keys behind, which the leader deletes at their
    deadlines.
    """

    def start_many(self: Scripted, ctx: Context) -> None:
        for _ in range(DUE_KEYS_MAX + 50):
            ctx.send_every(5, ADD)

    ref = client.ref("it", Scripted)
    await asyncio.gather(ref.ask(do(start_many)), ref.ask(STOP), ref.ask(ADD))
    await asyncio.sleep(20)
    assert await ref.ask(COUNT) == 1
    assert not any(stored(cluster.systems["n1"], space) for space in (b"t", b"d", b"i"))


class Failing(ReplicatedActor[str | bytes]):
    def __init__(self) -> None:
        self.padding = b""

    async def receive(self, msg: str | bytes, ctx: ReplicatedContext[str | bytes]) -> None:
        match msg:
            case "repeat":
                ctx.send_every(1, bytes(40_000))
            case "once":
                ctx.send_after(1, bytes(40_000))
            case "grow":
                self.padding = bytes(40_000)
            case bytes():
                raise ValueError("no")
            case _:
                ctx.reply(msg)


@pytest.mark.extended
@pytest.mark.parametrize("messages", [["repeat"], ["once", "grow"]], ids=" ".join)
async def test_timer_waits_if_its_dead_letter_would_exceed_the_entry_size(
    world: World, messages: list[str]
) -> None:
    """REPLICA-14: No follower could accept an oversized entry, so nothing would ever commit again."""
    await world.start(lambda system: system.replicate("it", Failing), max_frame_size=65_536)
    for message in messages:
        await world.ask("it/a", message)
    await asyncio.sleep(5)
    assert await world.ask("it/a", "alive") == "alive"
    [waiting] = (await world.operate("outbox"))["channels"]
    assert (
        waiting["problem"]
        == "the message failed, and its dead letter is too large for a log entry: 'ValueError: no'"
    )
    assert await world.operate("drop", id=waiting["id"]) == {"found": True}


@pytest.mark.extended
async def test_float_rounding_never_fires_a_timer_before_start_plus_delay(world: World) -> None:
    """[ACTOR-58]."""

    def measure(due: float) -> Do:
        return do(lambda self, ctx: self.notes.append(ctx.time - due))

    def start(self: Scripted, ctx: Context) -> None:
        for delay in (tenths / 10 for tenths in range(1, 40)):
            ctx.send_after(delay, measure(ctx.time + delay))

    await world.start()
    for key in range(5):
        await world.ask(f"it/{key}", do(start))
        await asyncio.sleep(5.013)
        assert min(await world.ask(f"it/{key}", NOTES)) >= 0


@pytest.mark.extended
@pytest.mark.parametrize("method", ["send_after", "send_every", "send_when_idle"])
async def test_float_rounding_never_makes_elapsed_time_less_than_the_timer_delay(
    cluster: Cluster, method: str
) -> None:
    """[ACTOR-58], REPLICA-14: This includes an idle timer that a message has restarted."""
    waits: list[tuple[float, float]] = []

    class Stopwatch(ReplicatedActor[str]):
        def __init__(self) -> None:
            self.started = 0.0

        async def receive(self, msg: str, ctx: ReplicatedContext[str]) -> None:
            if msg == "ring":
                waits.append((self.started, ctx.time))
                ctx.stop()
                return
            self.started = ctx.time
            if ctx.is_new:
                getattr(ctx, method)(0.8, "ring")

    system = await cluster.start(1, lambda system: system.replicate("watch", Stopwatch))
    for key in range(40):
        await system.ref(f"watch/{key}").ask("start")
        if method == "send_when_idle" and key % 2:
            await system.ref(f"watch/{key}").ask("restart")
        await asyncio.sleep(0.113)
    await asyncio.sleep(1)
    assert len(waits) == 40
    for started, fired in waits:
        assert 0.8 <= fired - started < 0.81
        assert fired - 0.8 >= started


@pytest.mark.extended
@pytest.mark.parametrize("method", ["send_every", "send_when_idle"])
async def test_a_repeating_timer_that_stops_its_actor_leaves_nothing(cluster: Cluster, method: str) -> None:
    """REPLICA-14: The timer's next occurrence is deleted with the actor."""
    system = await cluster.start(1, setup)
    await system.ref("it/a", Scripted).ask(
        do(lambda self, ctx: self.notes.append(getattr(ctx, method)(1, STOP)))
    )
    assert stored(cluster.systems["n1"], b"t")
    await asyncio.sleep(3)
    for prefix in (b"a", b"t", b"i", b"d"):
        assert not stored(cluster.systems["n1"], prefix)
