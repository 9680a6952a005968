"""Asks: each one ends with a reply or an error (guarantees.md)."""

import pytest

from casty.errors import (
    ActorFailedError,
    ActorStoppedError,
    ActorUnavailableError,
    AskTimeoutError,
    CastyError,
    ReentrancyError,
)
from casty.system import ActorSystem
from tests.support import until_it_waits
from tests.support.actors import Fail, Keep, Pause, Say, make_busy, spawn_server


async def test_a_failure_reaches_the_asker_at_once(system: ActorSystem) -> None:
    """[ACTOR-8] The ask has no timeout, so it would hang if the failure were not reported."""
    _, ref = await spawn_server(system)
    original = ZeroDivisionError("division by zero")
    with pytest.raises(ActorFailedError, match="ZeroDivisionError: division by zero") as caught:
        await ref.ask(Fail(original), timeout=None)
    assert caught.value.error_type == "ZeroDivisionError"
    assert caught.value.message == "division by zero"
    assert caught.value.node_id is None
    assert caught.value.__cause__ is original


async def test_a_failure_reaches_an_asker_who_had_to_wait_for_it(system: ActorSystem) -> None:
    """[ACTOR-8]"""
    _, ref = await spawn_server(system)
    pause = await make_busy(ref)
    question = await until_it_waits(ref.ask(Fail(ValueError("no")), timeout=None))
    pause.go.set()
    with pytest.raises(ActorFailedError, match="ValueError: no"):
        await question


@pytest.mark.usefixtures("failing_actors")
async def test_a_failure_after_the_reply_does_not_change_it(system: ActorSystem) -> None:
    """[ACTOR-8]"""
    _, ref = await spawn_server(system)
    assert await ref.ask(Fail(ValueError("later"), reply="done")) == "done"


async def test_pending_asks_fail_immediately_when_an_actor_stops(system: ActorSystem) -> None:
    """[ACTOR-9] This covers asks that are queued, being handled, or were handled without a reply."""
    _, ref = await spawn_server(system)
    handled = await until_it_waits(ref.ask(Keep(), timeout=None))
    pause = Pause.new()
    running = await until_it_waits(ref.ask(pause, timeout=None))
    queued = await until_it_waits(ref.ask(Say("hello"), timeout=None))
    await system.stop(ref, timeout=0)
    with pytest.raises(ActorStoppedError, match="actor server stopped before it replied"):
        await handled
    with pytest.raises(ActorStoppedError, match="actor server was stopped while handling Pause"):
        await running
    with pytest.raises(ActorStoppedError, match="actor server has stopped"):
        await queued


async def test_asks_that_were_answered_later_are_not_failed_when_the_actor_stops(system: ActorSystem) -> None:
    """[ACTOR-9] The actor forgets answered asks, so its list of deferred replies stays small."""
    server, ref = await spawn_server(system)
    for number in range(200):
        question = await until_it_waits(ref.ask(Keep()))
        server.kept[-1].reply(number)
        assert await question == number
    cell = system._registry.find("server")
    assert cell is not None
    assert cell._deferred is not None
    assert len(cell._deferred) <= 32


def test_ask_errors_are_both_casty_errors_and_builtin_exceptions() -> None:
    """[ACTOR-10] A caller can catch either the matching builtin exception or `CastyError`."""
    assert issubclass(AskTimeoutError, TimeoutError)
    assert issubclass(ActorStoppedError, ActorUnavailableError)
    for error in (ActorFailedError, ActorUnavailableError, AskTimeoutError, ReentrancyError):
        assert issubclass(error, CastyError)
