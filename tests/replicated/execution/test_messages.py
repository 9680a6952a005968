"""One message to a replicated actor: its state, its tables and its sends."""

import asyncio
import sys
from dataclasses import dataclass
from typing import Any
from uuid import uuid4

import pytest

from casty import ActorFailedError, DistributedActorSystem, ReplicatedContext, Table
from casty.replicated.admin import inspection
from casty.replicated.execution.effects import TransactionRef
from tests.replicated.inside import stored
from tests.replicated.scripts import NOTES, Context, Script, Scripted, World, do, note, read

pytestmark = pytest.mark.extended

ALL = read(lambda self, ctx: (self.notes, self.value, dict(self.rows)))


@dataclass
class Job:
    def __post_init__(self) -> None:
        self.attempts = 0

    def tried(self) -> Job:
        self.attempts += 1
        return self


def raise_after_reply(self: Scripted, ctx: Context) -> None:
    ctx.reply(1)
    raise ValueError("no")


def raising(name: str, base: type[BaseException]) -> Script:
    def script(self: Scripted, ctx: Context) -> None:
        raise type(name, (base,), {})

    return script


async def sleep_with_timeout(self: Scripted, ctx: Context) -> None:
    async with asyncio.timeout(1):
        await asyncio.sleep(1)


async def call_library_that_wraps_errors(self: Scripted, ctx: Context) -> None:
    try:
        await sleep_with_timeout(self, ctx)
    except Exception as error:
        raise ConnectionError("request failed") from error


MISTAKES: dict[str, tuple[Script, str]] = {
    "raises": (raise_after_reply, "ValueError: no"),
    "exits": (lambda self, ctx: sys.exit(3), "SystemExit: 3"),
    "interrupts": (raising("KeyboardInterrupt", KeyboardInterrupt), "KeyboardInterrupt"),
    "error of Casty": (raising("$ResultLostError", Exception), "ResultLostError"),
    "long type": (raising("E" * (1 << 24), Exception), "EEE"),
    "unsaveable": (lambda self, ctx: self.notes.append(object()), "attribute 'notes' of Scripted cannot be"),
    "unsaveable row": (
        lambda self, ctx: self.rows.update(a=bytearray()),
        "attribute 'rows' of Scripted cannot",
    ),
    "adds": (lambda self, ctx: setattr(self, "more", 1), "has added the attribute 'more'"),
    "deletes": (lambda self, ctx: delattr(self, "value"), "has deleted the attribute 'value'"),
    "nested table": (lambda self, ctx: self.notes.append(Table()), "a Table must be a top-level attribute"),
    "shared table": (lambda self, ctx: setattr(self, "value", self.rows), "hold the same Table"),
    "reply": (lambda self, ctx: self.rows, r"the reply cannot be sent.*use dict\(table\)"),
    "too large": (lambda self, ctx: self.notes.append(bytes(1 << 24)), "MessageTooLargeError"),
    "sleeps": (lambda self, ctx: asyncio.sleep(1), "must not wait"),
    "needs a task": (sleep_with_timeout, "must not wait.*a job for I/O"),
    "wraps errors": (call_library_that_wraps_errors, "a job for I/O.*ConnectionError: request failed"),
    "forgets to await ask": (
        lambda self, ctx: bool(ctx.ref("it/b").ask(NOTES)),
        r"it/a called ask\(Read\) on it/b but never awaited it",
    ),
    "forgets to await send": (
        lambda self, ctx: bool(ctx.self_ref.send(note("lost"))),
        r"it/a called send\(Do\) on it/a but never awaited it",
    ),
    "forgets to await terminated": (lambda self, ctx: bool(ctx.self_ref.terminated()), "must not wait"),
    "asks": (lambda self, ctx: ctx.self_ref.ask(NOTES), "ReentrancyError"),
    "ordinary actor": (lambda self, ctx: ctx.ref("payments"), "enqueue a job"),
    "invalid name": (
        lambda self, ctx: TransactionRef[object]("it/a\0").send(NOTES),
        "control character",
    ),
    "no field": (
        lambda self, ctx: self.notes.append(Job().tried()),
        "attribute 'attempts' of .*Job would be lost",
    ),
    "wrong message": (lambda self, ctx: ctx.ref("it/b").send(1), "Scripted accepts Do or Read, not int"),
}


async def test_a_message_that_fails_changes_nothing(world: World) -> None:
    """[ACTOR-41], [ACTOR-42], [ACTOR-43], [ACTOR-75], REPLICA-1, REPLICA-14: A failed message leaves no state,
    row, sent message or timer behind.
    """
    await world.start()
    await world.ask("it/a", note(0))
    for script, text in MISTAKES.values():

        async def work(self: Scripted, ctx: Context, script: Script = script) -> object:
            self.notes.append(1)
            self.rows[1] = 1
            ctx.send_after(1, note("timer"))
            await ctx.self_ref.send(note("sent"))
            result = script(self, ctx)
            return await result if asyncio.iscoroutine(result) else result

        with pytest.raises(ActorFailedError, match=text) as caught:
            await world.ask("it/a", do(work))
        assert caught.value.effect == "no"
    await asyncio.sleep(5)
    assert await world.ask("it/a", ALL) == ([0], None, {})


async def test_arbitrary_python_yields_the_same_state_on_all_members(world: World) -> None:
    """[ACTOR-41], [ACTOR-44] States stay equal after a snapshot, and after queries that try to change them."""
    await world.start()

    def draw(self: Scripted, ctx: Context) -> object:
        self.notes = [uuid4(), frozenset("ab"), ctx.is_new]
        self.value = self.notes.copy()
        return self.notes

    drawn = await world.ask("it", do(draw))
    await world.ask("it", do(lambda self, ctx: self.value.append(ctx.is_new)))

    async def look(system: DistributedActorSystem) -> object:
        ref = await system.lookup("it")
        with pytest.raises(ActorFailedError, match="a query cannot change"):
            await ref.ask(read(lambda self, ctx: (self.notes.pop(), self.rows.setdefault(1, 2))))
        await system.create_snapshot()
        return await ref.ask(ALL)

    for node in ("n1", "n2", "n3", "n1"):
        assert await world.cluster.run_on(node, look) == (drawn, [*drawn, False], {})
        await world.cluster.restart(node)
    assert drawn[2] is True
    with pytest.raises(ActorFailedError, match="a query cannot send"):
        await world.ask("it", read(lambda self, ctx: ctx.self_ref.send(NOTES)))
    time = read(lambda self, ctx: ctx.time)
    before = await world.ask("it", time)
    await asyncio.sleep(100)
    assert await world.ask("it", time) == pytest.approx(before + 100, abs=1)


async def test_stop_deletes_state_rows_and_timers_but_delivers_sent_messages(world: World) -> None:
    """[ACTOR-40], [ACTOR-59], [ACTOR-60]."""
    await world.start()

    def swap(self: Scripted, ctx: Context) -> None:
        self.value, self.rows = self.rows, Table({"new": 2})
        for _ in range(80):
            ctx.send_after(50, note("timer"))

    async def stop(self: Scripted, ctx: Context) -> None:
        await ctx.ref("it/b").send(note("bye"))
        ctx.stop()

    await world.ask("it/a", do(lambda self, ctx: self.rows.update(old=1)))
    both = read(lambda self, ctx: (dict(self.value), dict(self.rows)))
    for expected in (({"old": 1}, {"new": 2}), ({"new": 2}, {"new": 2})):
        await world.ask("it/a", do(swap))
        assert await world.ask("it/a", both) == expected
    await world.ask("it/a", do(stop))
    await asyncio.sleep(100)
    assert [key async for key in world.client.keys("it")] == ["b"]
    assert await world.ask("it/b", NOTES) == ["bye"]
    for system in world.cluster.systems.values():
        assert [key for space in b"artido" for key in stored(system, bytes([space]))] == [b"ait/b"]


@pytest.mark.slow
@pytest.mark.usefixtures("failing_actors")
async def test_sent_messages_arrive_once_and_in_order(world: World) -> None:
    """[ACTOR-57], REPLICA-12: A message that fails becomes a dead letter, which an operator can
    retry or drop.
    """
    await world.start()

    def picky(self: Scripted, ctx: Context) -> None:
        self.notes.append(1 // self.value)

    async def send(self: Scripted, ctx: Context) -> None:
        for number in range(3000):
            await ctx.ref("it/b", Scripted).send(do(picky) if number in (5, 6) else note(number))

    await world.ask("it/a", do(send))
    await world.fail_over()
    expected = [*range(5), *range(7, 3000)]
    assert await world.ask("it/b", NOTES) == expected
    first, second = (await world.operate("outbox"))["letters"]
    assert (first["sender"], first["receiver"], first["error"][:9]) == ("it/a", "it/b", "TypeError")
    await world.ask("it/b", do(lambda self, ctx: setattr(self, "value", -1)))
    for op, letter, is_found in (("retry", first, True), ("retry", first, False), ("drop", second, True)):
        assert await world.operate(op, id=letter["id"]) == {"found": is_found}
    assert await world.ask("it/b", NOTES) == [*expected, -1]
    assert (await world.operate("outbox"))["dead"] == 0


async def test_keys_come_in_order_page_by_page(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    """[ACTOR-60], REPLICA-11."""
    monkeypatch.setattr(inspection, "PAGE_SIZE", 2)

    def setup(system: DistributedActorSystem) -> None:
        system.replicate("it", Scripted)
        system.replicate("item", Scripted)

    await world.start(setup)
    keys: list[Any] = ["", "a", "a/b", "ab", "b", "é"]
    for name in ("item/a", *(f"it/{key}" for key in reversed(keys))):
        await world.ask(name, note(0))
    assert [key async for key in world.client.keys("it")] == keys
    assert [key async for key in world.client.keys("it", prefix="a")] == keys[1:4]


async def test_the_context_exposes_only_its_documented_interface(world: World) -> None:
    def public_names(value: object) -> list[str]:
        return [name for name in dir(value) if not name.startswith("_")]

    await world.start()
    names = await world.ask("it/a", do(lambda self, ctx: public_names(ctx)))
    assert names == public_names(ReplicatedContext)
