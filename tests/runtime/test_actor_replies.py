"""Replies: only the first one counts, at any time and from any task (guarantees.md)."""

import logging

import pytest

from casty.actor import Actor, Context
from casty.errors import AskTimeoutError
from casty.system import ActorSystem
from tests.support import logged, until_it_waits
from tests.support.actors import Keep, Say, make_busy, spawn_server


async def test_none_is_a_reply(system: ActorSystem) -> None:
    """[ACTOR-11]"""

    class Noner(Actor[str]):
        async def receive(self, msg: str, ctx: Context[str]) -> None:
            ctx.reply(None)

    ref = await system.spawn(Noner)
    assert await ref.ask("anything", timeout=1) is None


async def test_the_first_reply_counts_and_a_second_is_a_warning_once(caplog: pytest.LogCaptureFixture) -> None:
    """[ACTOR-11] [ACTOR-8]"""

    class Twice(Actor[int]):
        async def receive(self, msg: int, ctx: Context[int]) -> None:
            ctx.reply(msg)
            ctx.reply(msg + 1)

    with caplog.at_level(logging.WARNING):
        async with ActorSystem() as system:
            for ref in (await system.spawn(Twice), await system.spawn(Twice)):
                assert await ref.ask(1) == 1
                assert await ref.ask(5) == 5
            assert system.late_reply_count == 0
    (line,) = logged(caplog)
    assert line.startswith("actor @1 replied twice to one message; ignoring the second reply (logged once")
    assert line.endswith(".Twice)")


async def test_a_late_reply_is_dropped_and_counted(system: ActorSystem) -> None:
    """[ACTOR-11]"""
    server, ref = await spawn_server(system)
    with pytest.raises(AskTimeoutError):
        await ref.ask(Keep(), timeout=0)
    server.kept[0].reply("too late")
    assert system.late_reply_count == 1


async def test_a_reply_without_an_ask_does_nothing(system: ActorSystem) -> None:
    """[ACTOR-11]"""
    server, ref = await spawn_server(system)
    await ref.send(Say("sent"))
    await ref.ask(Say("asked"))
    server.context.reply("nobody")
    assert server.said == ["sent", "asked"]
    assert system.late_reply_count == 0


async def test_deferred_reply_reaches_the_caller_that_asked(system: ActorSystem) -> None:
    """[ACTOR-12] [ACTOR-8] Each message has its own context, so two deferred replies each reach their own
    caller.
    """
    server, ref = await spawn_server(system)
    first = await until_it_waits(ref.ask(Keep()))
    second = await until_it_waits(ref.ask(Keep()))
    assert await ref.ask(Say("meanwhile")) == "meanwhile"
    server.kept[1].reply("second")
    server.kept[0].reply("first")
    assert await first == "first"
    assert await second == "second"


async def test_an_actor_may_reply_from_another_task_while_it_handles_the_next_message() -> None:
    """[ACTOR-12]"""
    async with ActorSystem() as system:
        server, ref = await spawn_server(system)
        question = await until_it_waits(ref.ask(Keep()))
        pause = await make_busy(ref)
        server.kept[0].reply("from the test's own task")
        assert await question == "from the test's own task"
        pause.go.set()
