"""Dead letters are counted and passed to the hook (guarantees.md)."""

import logging

import pytest

from casty.dead_letters import DeadLetter
from casty.errors import ActorStoppedError
from casty.system import ActorSystem
from tests.support import logged
from tests.support.actors import Recorder


async def test_sending_to_a_stopped_actor_makes_a_dead_letter(caplog: pytest.LogCaptureFixture) -> None:
    """[ACTOR-3]"""
    letters: list[DeadLetter] = []
    with caplog.at_level(logging.DEBUG, logger="casty"):
        async with ActorSystem(on_dead_letter=letters.append) as system:
            recorder = await system.spawn(Recorder, name="recorder")
            await system.stop(recorder)
            await recorder.send("too late")
            assert system.dead_letter_count == 1
    assert letters == [DeadLetter("too late", "recorder", None, "actor recorder has stopped")]
    assert "dead letter for recorder: str (actor recorder has stopped)" in logged(caplog, level=logging.DEBUG)


async def test_sending_after_the_system_has_shut_down_makes_a_dead_letter() -> None:
    """[ACTOR-3]"""
    async with ActorSystem() as system:
        recorder = await system.spawn(Recorder)
    await recorder.send("too late")
    assert system.dead_letter_count == 1


async def test_a_dead_letter_hook_that_raises_does_no_harm(caplog: pytest.LogCaptureFixture) -> None:
    """[ACTOR-3]"""

    def hook(letter: DeadLetter) -> None:
        raise ValueError(letter.message)

    async with ActorSystem(on_dead_letter=hook) as system:
        recorder = await system.spawn(Recorder)
        await system.stop(recorder)
        await recorder.send("too late")
    assert logged(caplog) == ["on_dead_letter raised ValueError('too late') for a str to @1"]


async def test_an_ask_to_a_stopped_actor_is_not_a_dead_letter(system: ActorSystem) -> None:
    """[ACTOR-3] [ACTOR-9] The caller gets an error instead."""
    recorder = await system.spawn(Recorder, name="recorder")
    await system.stop(recorder)
    with pytest.raises(ActorStoppedError, match="actor recorder has stopped"):
        await recorder.ask("list", timeout=None)
    assert system.dead_letter_count == 0


async def test_without_a_hook_each_class_of_dead_letter_gets_one_warning(
    caplog: pytest.LogCaptureFixture,
) -> None:
    """[ACTOR-3]"""
    async with ActorSystem() as system:
        recorder = await system.spawn(Recorder, name="recorder")
        await system.stop(recorder)
        for message in ("a", "b", 1, "c"):
            await recorder.send(message)
    advice = "(actor recorder has stopped); pass on_dead_letter to see each one"
    assert logged(caplog) == [f"dead letter for recorder: {kind} {advice}" for kind in ("str", "int")]
