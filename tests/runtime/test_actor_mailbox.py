"""Bounded mailboxes make senders wait, in order (guarantees.md)."""

import asyncio
from contextlib import suppress
from typing import Any

import pytest

from casty.actor import Actor, ActorRef, Context, Mailbox
from casty.dead_letters import DeadLetter
from casty.errors import MailboxFullError
from casty.system import ActorSystem
from tests.support import logged
from tests.support.actors import Pause, Recorder, make_busy


async def test_message_is_delivered_if_its_sender_is_cancelled_after_mailbox_space_frees_up() -> None:
    """[ACTOR-5]"""
    async with ActorSystem(mailbox_size=1) as system:
        recorder = await system.spawn(Recorder)
        pause = await make_busy(recorder)
        senders: list[asyncio.Task[None]] = []
        await recorder.send(lambda: senders[0].cancel())
        senders.append(asyncio.create_task(recorder.send("sent")))
        await asyncio.sleep(0)
        pause.go.set()
        await asyncio.wait(senders)
        assert senders[0].cancelled()
        assert await recorder.ask("list") == ["sent"]


async def test_message_is_delivered_if_the_actor_takes_it_before_the_cancelled_sender_withdraws_it() -> None:
    """[ACTOR-5] The actor wakes first, and handles the message before the canceled sender can withdraw it."""
    async with ActorSystem(mailbox_size=1) as system:
        recorder = await system.spawn(Recorder)
        pause = await make_busy(recorder)
        await recorder.send("first")
        sender = asyncio.create_task(recorder.send("second"))
        await asyncio.sleep(0)
        pause.go.set()
        sender.cancel()
        await asyncio.wait([sender])
        assert sender.cancelled()
        assert await recorder.ask("list") == ["first", "second"]


async def test_free_mailbox_slot_passes_from_a_cancelled_sender_to_the_next() -> None:
    """[ACTOR-5] The free slot is offered to a sender that was just canceled, and must pass to the next one."""
    async with ActorSystem(mailbox_size=1) as system:
        recorder = await system.spawn(Recorder)
        first = await make_busy(recorder)
        second = Pause.new()
        await recorder.send(second)
        gone, next_one = (asyncio.create_task(recorder.send(name)) for name in ("gone", "next"))
        await asyncio.sleep(0)
        first.go.set()
        gone.cancel()
        await second.begun.wait()
        await next_one
        second.go.set()
        assert await recorder.ask("list") == ["next"]


class Busy(Actor[int]):
    """An actor that, on receiving `n`, sends itself `n` messages."""

    def __init__(self) -> None:
        self.count = 0

    async def receive(self, msg: int, ctx: Context[int]) -> None:
        self.count += 1
        for _ in range(msg):
            await ctx.self_ref.send(0)
        ctx.reply(self.count)


async def test_an_actor_never_waits_for_room_in_its_own_mailbox() -> None:
    """[ACTOR-5]"""
    async with ActorSystem(mailbox_size=1) as system:
        busy = await system.spawn(Busy)
        assert await busy.ask(10) == 1
        assert await busy.ask(0) == 12


async def test_blocked_senders_complete_while_the_actor_sends_messages_to_itself() -> None:
    """[ACTOR-5]"""
    async with ActorSystem(mailbox_size=1) as system:
        busy = await system.spawn(Busy)
        asks = [asyncio.create_task(busy.ask(number)) for number in (3, 0, 0)]
        sends = [asyncio.create_task(busy.send(0)) for _ in range(3)]
        await asyncio.gather(*asks, *sends)
        assert await busy.ask(0) == 10


async def test_blocked_senders_are_released_when_the_actor_stops() -> None:
    """[ACTOR-5] The messages of the blocked senders become dead letters."""
    async with ActorSystem(mailbox_size=1) as system:
        recorder = await system.spawn(Recorder)
        await make_busy(recorder)
        senders = [asyncio.create_task(recorder.send(number)) for number in range(3)]
        await asyncio.sleep(0)
        await system.stop(recorder, timeout=0)
        await asyncio.gather(*senders)
        assert system.dead_letter_count == 3


class Refusing(Recorder):
    mailbox = Mailbox(2, when_full="refuse")


class Forgetful(Recorder):
    mailbox = Mailbox(2, when_full="drop_oldest")


class Patient(Recorder):
    mailbox = Mailbox(1)


class Boundless(Recorder):
    mailbox = Mailbox()


async def test_a_class_has_a_mailbox_of_its_own() -> None:
    """[ACTOR-5] The class's mailbox size overrides the system's default."""
    async with ActorSystem(mailbox_size=2) as system:
        for kind, sent in ((Patient, 1), (Recorder, 2), (Boundless, 5)):
            recorder = await system.spawn(kind)
            pause = await make_busy(recorder)
            senders = [asyncio.create_task(recorder.send(number)) for number in range(5)]
            await asyncio.sleep(0)
            assert [sender.done() for sender in senders] == [True] * sent + [False] * (5 - sent)
            pause.go.set()
            await asyncio.gather(*senders)
            assert await recorder.ask("list") == [0, 1, 2, 3, 4]


async def test_a_full_mailbox_can_refuse_new_messages() -> None:
    """[ACTOR-5] A sent message becomes a dead letter, and an ask fails immediately."""
    letters: list[DeadLetter] = []
    async with ActorSystem(on_dead_letter=letters.append) as system:
        recorder = await system.spawn(Refusing, name="recorder")
        pause = await make_busy(recorder)
        for number in range(4):
            await recorder.send(number)
        text = "the mailbox of actor recorder is full: 2 messages"
        assert [(letter.message, letter.reason) for letter in letters] == [(2, text), (3, text)]
        with pytest.raises(MailboxFullError, match=text):
            await recorder.ask("list", timeout=None)
        pause.go.set()
        seen = None
        while seen is None:
            with suppress(MailboxFullError):
                seen = await recorder.ask("list")
        assert seen == [0, 1]


async def test_a_full_mailbox_can_drop_its_oldest_message() -> None:
    """[ACTOR-5] A dropped send becomes a dead letter and a dropped ask fails.

    The new sender notices nothing.
    """
    letters: list[DeadLetter] = []
    async with ActorSystem(on_dead_letter=letters.append) as system:
        recorder = await system.spawn(Forgetful, name="recorder")
        pause = await make_busy(recorder)
        oldest = asyncio.create_task(recorder.ask("list", timeout=None))
        await asyncio.sleep(0)
        for number in range(4):
            await recorder.send(number)
        text = "the mailbox of actor recorder is full: 2 messages; dropped the oldest message"
        assert [(letter.message, letter.reason) for letter in letters] == [(0, text), (1, text)]
        with pytest.raises(MailboxFullError, match=text):
            await oldest
        pause.go.set()
        assert await recorder.ask("list") == [3]  # the ask took the place of 2


@pytest.mark.parametrize("kind", [Refusing, Forgetful])
async def test_flooding_a_full_mailbox_does_not_starve_the_actor(kind: type[Recorder]) -> None:
    """[ACTOR-5] The actor gets to run between sends, so many of the messages are handled."""
    async with ActorSystem() as system:
        recorder = await system.spawn(kind)
        for number in range(1000):
            await recorder.send(number)
        assert len(await recorder.ask("list")) > 300


class Reminder(Actor[str]):
    """An actor that sends itself messages, directly and by timer, while its mailbox is full."""

    mailbox = Mailbox(1, when_full="refuse")

    def __init__(self) -> None:
        self.seen: list[str] = []
        self.is_reminded = asyncio.Event()

    async def receive(self, msg: str, ctx: Context[str]) -> None:
        self.seen.append(msg)
        if msg == "start":
            await ctx.self_ref.send("a")
            await ctx.self_ref.send("b")
            timer = ctx.send_after(0, "timer")
            while not timer.is_done:
                await asyncio.sleep(0)
        elif msg == "timer":
            self.is_reminded.set()


async def test_an_actor_s_own_messages_and_timers_are_never_refused(system: ActorSystem) -> None:
    """[ACTOR-5]"""
    reminder = Reminder()
    ref = await system.spawn(lambda: reminder)
    await ref.send("start")
    await reminder.is_reminded.wait()
    assert reminder.seen == ["start", "a", "b", "timer"]
    assert system.dead_letter_count == 0


class Pair(Actor[int]):
    """An actor that, on receiving a positive `n`, sends `n - 1` twice to the next actor."""

    mailbox = Mailbox(1)

    def __init__(self) -> None:
        self.next: ActorRef[int] | None = None
        self.count = 0

    async def receive(self, msg: int, ctx: Context[int]) -> None:
        assert self.next is not None
        self.count += 1
        for _ in range(2 if msg else 0):
            await self.next.send(msg - 1)


async def run_circle(system: ActorSystem, size: int) -> list[int]:
    """Run a ring of `size` actors until all messages are handled, and return each actor's message count."""
    actors = [Pair() for _ in range(size)]
    refs = [await system.spawn(lambda actor=actor: actor, name=f"a{at}") for at, actor in enumerate(actors)]
    for at, actor in enumerate(actors):
        actor.next = refs[(at + 1) % size]
    await refs[0].send(7)
    expected = [sum(2**hop for hop in range(8) if hop % size == at) for at in range(size)]
    async with asyncio.timeout(30):
        while [actor.count for actor in actors] != expected:
            await asyncio.sleep(0)
    return expected


@pytest.mark.parametrize("size", [2, 3])
async def test_actors_that_wait_for_each_other_s_mailboxes_continue(
    size: int, caplog: pytest.LogCaptureFixture
) -> None:
    """[ACTOR-5] Each message produces two, so all mailboxes fill up.

    Nothing is lost, and the deadlock is logged once.
    """
    async with ActorSystem() as system:
        assert sum(await run_circle(system, size)) == 2**8 - 1
        assert system.dead_letter_count == 0
    (line,) = logged(caplog)
    assert "is full, and the actors are deadlocked: a" in line


class Asking(Actor[str]):
    """An actor that asks its partner, which sends messages back before it replies."""

    mailbox = Mailbox(1)

    def __init__(self) -> None:
        self.other: ActorRef[str] | None = None

    async def receive(self, msg: str, ctx: Context[str]) -> None:
        assert self.other is not None
        match msg:
            case "ask":
                ctx.reply(await self.other.ask("send", timeout=None))
            case "send":
                for _ in range(3):
                    await self.other.send("ignore")
                ctx.reply("sent")


async def test_an_actor_does_not_wait_for_room_at_the_actor_that_asks_it(system: ActorSystem) -> None:
    """[ACTOR-5]"""
    first = Asking()
    second = Asking()
    second.other = await system.spawn(lambda: first)
    first.other = await system.spawn(lambda: second)
    assert await second.other.ask("ask", timeout=30) == "sent"


@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        ({"size": 0}, "size must be at least 1, not 0"),
        ({"when_full": "drop"}, "when_full must be one of wait, refuse, drop_oldest, not 'drop'"),
    ],
)
def test_a_wrong_mailbox_is_refused(arguments: dict[str, Any], text: str) -> None:
    """[ACTOR-5]"""
    with pytest.raises(ValueError, match=text):
        Mailbox(**arguments)


async def test_a_number_is_not_a_mailbox(system: ActorSystem) -> None:
    """[ACTOR-5]"""

    class Wrong(Recorder):
        mailbox = 100

    with pytest.raises(TypeError, match="the `mailbox` of an actor class must be a Mailbox, not 100"):
        await system.spawn(Wrong)


@pytest.mark.parametrize("size", [0, -1])
def test_a_mailbox_has_room_for_one_message_at_least(size: int) -> None:
    """[ACTOR-5]"""
    with pytest.raises(ValueError, match=f"mailbox_size must be at least 1, not {size}"):
        ActorSystem(mailbox_size=size)
