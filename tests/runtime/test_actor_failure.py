"""The effects of a failed actor on itself and on those who wait for it (guarantees.md)."""

import asyncio
import contextlib
from typing import Any

import pytest

from casty.actor import ActorRef
from casty.errors import ActorFailedError, ActorStartError, ActorStoppedError, ApplicationError, AskTimeoutError
from casty.system import ActorSystem
from tests.support import UnprintableError, settle
from tests.support.actors import Noted, Sturdy


@pytest.mark.usefixtures("failing_actors")
async def test_on_error_can_keep_the_actor_and_its_state(notes: list[str]) -> None:
    """[ACTOR-20] This holds for both sent and asked messages."""
    async with ActorSystem() as system:
        ref = await system.spawn(Sturdy, notes=notes)
        await ref.send(ValueError("sent"))
        with pytest.raises(ActorFailedError):
            await ref.ask(ValueError("asked"))
        assert await ref.ask("a") == "a"
    sent = "on_error ValueError('sent')"
    asked = "on_error ValueError('asked')"
    assert notes == ["starts", sent, asked, "handles a", "stops"]


async def test_an_exception_without_a_text_is_an_ordinary_failure(notes: list[str]) -> None:
    """[ACTOR-8] [ACTOR-16] [ACTOR-20] [ACTOR-23]"""

    class Living(Noted):
        def on_error(self, exc: Exception) -> bool:
            self.note("on_error")
            return True

    class Unwilling(Noted):
        async def on_start(self) -> None:
            raise UnprintableError

    async with ActorSystem() as system:
        ref = await system.spawn(Living, notes=notes)
        with pytest.raises(ActorFailedError, match="UnprintableError, which cannot be converted to a string"):
            await ref.ask(UnprintableError(), timeout=None)
        assert await ref.ask("a") == "a"
        with pytest.raises(
            ActorStartError, match="raised UnprintableError, which cannot be converted to a string"
        ):
            await system.spawn(Unwilling, name="b", notes=notes)
    assert notes == ["starts", "on_error", "handles a", "stops"]


@pytest.mark.parametrize(("verdict", "goes_on"), [(True, True), (False, False), (1, True), (None, False)])
@pytest.mark.parametrize("is_async", [False, True])
async def test_on_error_may_be_async(system: ActorSystem, verdict: Any, goes_on: bool, is_async: bool) -> None:
    """[ACTOR-20] A coroutine object is truthy, so the result must be awaited before it is tested."""

    class Deciding(Noted):
        def on_error(self, exc: Exception) -> Any:
            return self.decide() if is_async else verdict

        async def decide(self) -> Any:
            await asyncio.sleep(0)
            return verdict

    ref = await system.spawn(Deciding, notes=[])
    with pytest.raises(ActorFailedError):
        await ref.ask(ValueError())
    with contextlib.nullcontext() if goes_on else pytest.raises(ActorStoppedError):
        assert await ref.ask("a") == "a"


async def test_a_cancelled_inner_task_is_a_failure_of_the_actor(notes: list[str]) -> None:
    """[ACTOR-21]"""
    async with ActorSystem() as system:
        ref = await system.spawn(Sturdy, notes=notes)
        inner = asyncio.get_running_loop().create_future()
        question = asyncio.create_task(ref.ask(inner))
        await settle()
        inner.cancel()
        with pytest.raises(ActorFailedError, match="CancelledError") as caught:
            await question
        assert isinstance(caught.value.__cause__, asyncio.CancelledError)
        assert await ref.ask("a") == "a"
    assert notes[2].startswith('on_error RuntimeError("CancelledError escaped from the actor')


@pytest.mark.parametrize("fatal", [KeyboardInterrupt, SystemExit])
def test_the_interpreters_own_exceptions_pass_through(notes: list[str], fatal: type[BaseException]) -> None:
    """[ACTOR-21] [ACTOR-9] `KeyboardInterrupt` and `SystemExit` escape from the loop, and a later shutdown
    does not hang.
    """
    refs: list[ActorRef[Any]] = []
    loop = asyncio.new_event_loop()
    system = ActorSystem()

    async def begin() -> None:
        ref = await system.spawn(Noted, name="a", notes=notes)
        refs.append(ref)
        await ref.send(fatal())
        await ref.send("queued")
        await asyncio.sleep(0)

    async def end() -> None:
        (ref,) = refs
        with pytest.raises(ActorStoppedError):
            await ref.ask("never", timeout=None)
        await ref.send("never")
        await system.shutdown()
        assert system.dead_letter_count == 2

    with pytest.raises(fatal):
        loop.run_until_complete(begin())
    loop.run_until_complete(end())
    loop.close()
    assert notes == ["starts"]


FIRST = ApplicationError("first")
SECOND = ApplicationError("second")
TIMEOUT = AskTimeoutError("no reply")


@pytest.mark.usefixtures("failing_actors")
@pytest.mark.parametrize(
    ("errors", "raised", "survives"),
    [
        ([FIRST, SECOND], ApplicationError, True),
        ([ExceptionGroup("inner", [FIRST]), SECOND], ApplicationError, True),
        ([TIMEOUT, ExceptionGroup("inner", [ActorStoppedError("gone")])], ActorFailedError, True),
        ([TIMEOUT, ExceptionGroup("inner", [KeyError("bug")])], ActorFailedError, False),
        ([FIRST, KeyError("bug")], ActorFailedError, False),
        ([FIRST, TIMEOUT], ActorFailedError, False),
    ],
)
async def test_a_group_of_only_rejections_or_only_failed_asks_counts_as_one_of_them(
    errors: list[Exception], raised: type[Exception], survives: bool, notes: list[str]
) -> None:
    """[ACTOR-20], [ACTOR-77] A task group wraps the exceptions that `gather` would raise as they are."""
    async with ActorSystem() as system:
        ref = await system.spawn(Noted, notes=notes)
        with pytest.raises(raised) as caught:
            await ref.ask(ExceptionGroup("outer", errors))
        assert (caught.value is FIRST) == (raised is ApplicationError)
        await settle()
        assert ("stops" not in notes) == survives
