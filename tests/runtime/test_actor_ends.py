"""The log line for each actor that stops: it gives the reason (guarantees.md)."""

import asyncio
import logging
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from casty.actor import Actor, ActorRef, Context
from casty.errors import ActorFailedError, ActorStartError, ActorStoppedError
from casty.runtime import cell
from casty.system import ActorSystem
from tests.support import UnprintableError, logged, settle, until_it_waits
from tests.support.actors import Gated, Node, Noted, spawn_child
from tests.support.raising import EXCEPTIONS, Raising

NOTHING = "messages discarded: 0, asks refused: 0"


@pytest.fixture(autouse=True)
def everything_is_logged(caplog: pytest.LogCaptureFixture) -> None:
    """Capture DEBUG records, the level at which normal stops are logged."""
    caplog.set_level(logging.DEBUG, "casty")


def stop_lines(caplog: pytest.LogCaptureFixture) -> list[tuple[str, str]]:
    """Return the level and text of each log line about a stopped actor, and check that no other is an error."""
    records = [record for record in caplog.records if record.name.startswith("casty")]
    found = [
        record for record in records if re.search(r"^actor \S+ (stopped|did not start)", record.getMessage())
    ]
    assert [record.getMessage() for record in records if record.levelno >= logging.ERROR] == [
        record.getMessage() for record in found if record.levelno >= logging.ERROR
    ]
    return [(record.levelname, record.getMessage()) for record in found]


async def fill_mailbox(ref: ActorRef[Any], message: object) -> asyncio.Task[Any]:
    """Send `message` and two more messages to a busy actor, then start an ask and return its task."""
    await ref.send(message)
    await ref.send("first")
    await ref.send("second")
    return await until_it_waits(ref.ask("asked", timeout=None))


async def keep_busy(ref: ActorRef[Any]) -> asyncio.Event:
    """Keep a `Noted` actor busy until the returned event is set."""
    go = asyncio.Event()
    await ref.send(go)
    await asyncio.sleep(0)
    return go


@pytest.mark.usefixtures("failing_actors")
async def test_failure_in_receive_stops_the_actor_and_logs_one_line(caplog: pytest.LogCaptureFixture) -> None:
    """[ACTOR-20] The line gives the cause, the message type and what was discarded, and has the actor's
    traceback.
    """
    async with ActorSystem() as system:
        ref = await system.spawn(Noted, name="a", notes=[])
        go = await keep_busy(ref)
        asked = await fill_mailbox(ref, ValueError("oh"))
        go.set()
        with pytest.raises(
            ActorStoppedError, match=r"actor a has stopped: ValueError\('oh'\) in receive of Value"
        ):
            await asked
        with pytest.raises(ActorStoppedError, match=r"^actor a has stopped$"):
            await ref.ask("late")
    assert stop_lines(caplog) == [
        (
            "ERROR",
            "actor a stopped: ValueError('oh') in receive of ValueError; "
            "messages discarded: 2, asks refused: 1",
        )
    ]
    (record,) = [record for record in caplog.records if record.levelno == logging.ERROR]
    assert record.name == "casty.runtime.cell"
    assert record.exc_text is not None
    assert record.exc_text.endswith("ValueError: oh")
    assert "in receive" in record.exc_text


@pytest.mark.usefixtures("failing_actors")
@pytest.mark.parametrize("text", ["plain", "two\nlines", "\x1b[2J"])
async def test_a_logged_traceback_begins_in_the_actor(text: str, caplog: pytest.LogCaptureFixture) -> None:
    """An error with control characters has its traceback formatted separately, in order to escape them."""
    async with ActorSystem() as system:
        ref = await system.spawn(Noted, name="a", notes=[])
        await ref.send(ValueError(text))
    first_frame = (caplog.records[-1].exc_text or "").splitlines()[1]
    assert first_frame.endswith("in receive")


class Deciding(Noted):
    """An actor whose `on_error` calls the given function."""

    def __init__(self, notes: list[str], decide: Callable[[Exception], bool]) -> None:
        super().__init__(notes)
        self.decide = decide

    def on_error(self, exc: Exception) -> bool:
        return self.decide(exc)


def raising(error: BaseException) -> Callable[[Exception], bool]:
    """Return an `on_error` function that raises `error`."""

    def decide(exc: Exception) -> bool:
        raise error

    return decide


@pytest.mark.parametrize(
    ("decide", "more"),
    [
        (lambda exc: False, ""),
        (raising(KeyError("clumsy")), ", then KeyError('clumsy') in on_error"),
        (raising(asyncio.CancelledError()), ", then CancelledError() in on_error"),
        (raising(GeneratorExit()), ", then GeneratorExit() in on_error"),
    ],
)
async def test_outcome_of_on_error_is_logged_in_the_same_line(
    decide: Callable[[Exception], bool], more: str, caplog: pytest.LogCaptureFixture
) -> None:
    """[ACTOR-20]"""
    async with ActorSystem() as system:
        ref = await system.spawn(Deciding, name="a", notes=[], decide=decide)
        with pytest.raises(ActorFailedError):
            await ref.ask(ValueError())
    assert stop_lines(caplog) == [
        ("ERROR", f"actor a stopped: ValueError() in receive of ValueError{more}; {NOTHING}")
    ]


@pytest.mark.parametrize("name", EXCEPTIONS)
async def test_failure_is_logged_even_if_the_exception_cannot_be_formatted(
    name: str, caplog: pytest.LogCaptureFixture, tmp_path: Path
) -> None:
    """[ACTOR-20] `logging` would silently drop the line or the traceback if it could not format the
    exception.
    """
    caplog.set_level(logging.CRITICAL + 1, "casty")  # keep these records away from pytest's handler
    file = logging.FileHandler(tmp_path / "log", encoding="utf-8")
    failed: list[logging.LogRecord] = []
    file.handleError = failed.append
    logger = logging.getLogger("casty.runtime.cell")
    logger.addHandler(file)
    logger.setLevel(logging.ERROR)
    logger.propagate = False
    try:
        async with ActorSystem() as system:
            ref = await system.spawn(Raising, name="a", error=EXCEPTIONS[name](), way="later")
            with pytest.raises(ActorFailedError):
                await ref.ask("raise", timeout=None)
    finally:
        logger.removeHandler(file)
        logger.setLevel(logging.NOTSET)
        logger.propagate = True
        file.close()
    assert not failed
    text = (tmp_path / "log").read_text()
    assert text.startswith("actor a stopped: ")
    assert text.count("actor a stopped") == 1
    assert "do_raise" in text


async def test_survived_failure_is_not_logged_as_a_stop(caplog: pytest.LogCaptureFixture) -> None:
    """[ACTOR-20] The failure is still logged as an error, and the line says that the actor continues."""
    async with ActorSystem() as system:
        ref = await system.spawn(Deciding, name="a", notes=[], decide=lambda exc: True)
        with pytest.raises(ActorFailedError):
            await ref.ask(ValueError("oh"))
        assert logged(caplog) == ["actor a failed in receive of ValueError and will continue: ValueError('oh')"]
        assert caplog.records[-1].exc_info is not None
        caplog.clear()
    assert stop_lines(caplog) == [("DEBUG", f"actor a stopped; {NOTHING}")]


async def test_failure_in_on_start_is_logged_with_the_discarded_messages(
    caplog: pytest.LogCaptureFixture,
) -> None:
    """[ACTOR-20] [ACTOR-16]"""

    class Unwilling(Gated):
        async def on_start(self) -> None:
            await super().on_start()
            raise ValueError("no")

    async with ActorSystem() as system:
        actor = Unwilling([], asyncio.Event())
        spawning = await until_it_waits(system.spawn(lambda: actor, name="a"))
        await actor.context.self_ref.send("queued")
        asked = await until_it_waits(actor.context.self_ref.ask("asked", timeout=None))
        actor.gate.set()
        with pytest.raises(ActorStartError):
            await spawning
        with pytest.raises(ActorStoppedError, match=r"has stopped: ValueError\('no'\) in on_start"):
            await asked
    assert stop_lines(caplog) == [
        ("ERROR", "actor a did not start: ValueError('no') in on_start; messages discarded: 1, asks refused: 1")
    ]


@pytest.mark.usefixtures("failing_actors")
async def test_failing_on_stop_is_included_in_the_stop_log_line(caplog: pytest.LogCaptureFixture) -> None:
    """[ACTOR-20] [ACTOR-23] If `on_stop` fails after another failure, both tracebacks are logged."""

    class Clumsy(Noted):
        async def on_stop(self) -> None:
            raise KeyError("in a huff")

    async with ActorSystem() as system:
        ref = await system.spawn(Clumsy, name="a", notes=[])
        await system.stop(ref)
        ref = await system.spawn(Clumsy, name="b", notes=[])
        await ref.send(ValueError("oh"))
    stop_error = "KeyError('in a huff') in on_stop"
    assert stop_lines(caplog) == [
        ("ERROR", f"actor a stopped: {stop_error}; {NOTHING}"),
        ("ERROR", f"actor b stopped: ValueError('oh') in receive of ValueError, then {stop_error}; {NOTHING}"),
    ]
    text = caplog.records[-1].exc_text or ""
    assert "ValueError: oh" in text
    assert "KeyError: 'in a huff'" in text


async def test_a_stop_that_was_asked_for_is_not_an_error(caplog: pytest.LogCaptureFixture) -> None:
    """[ACTOR-20] This covers `system.stop`, `ctx.stop`, stopping the parent, and shutting down the system."""
    notes: list[str] = []
    async with ActorSystem() as system:
        await system.stop(await system.spawn(Noted, name="a", notes=notes))
        ref = await system.spawn(Noted, name="b", notes=notes)
        pause = await keep_busy(ref)
        asked = await fill_mailbox(ref, lambda ctx: ctx.stop())
        pause.set()
        with pytest.raises(ActorStoppedError):
            await asked
        parent = await system.spawn(Noted, name="c", notes=notes)
        await parent.ask(spawn_child(notes, name="d"))
        await system.stop(parent)
        await system.spawn(Noted, name="e", notes=notes)
    assert stop_lines(caplog) == [
        ("DEBUG", f"actor a stopped; {NOTHING}"),
        ("DEBUG", "actor b stopped; messages discarded: 2, asks refused: 1"),
        ("DEBUG", f"actor d stopped; {NOTHING}"),
        ("DEBUG", f"actor c stopped; {NOTHING}"),
        ("DEBUG", f"actor e stopped; {NOTHING}"),
    ]


@pytest.mark.usefixtures("failing_actors")
async def test_asks_that_were_handled_without_a_reply_count_as_refused(
    caplog: pytest.LogCaptureFixture,
) -> None:
    """[ACTOR-20] [ACTOR-9] Asks that were already canceled are not counted."""

    class Mute(Actor[str]):
        async def receive(self, msg: str, ctx: Context[str]) -> None:
            if msg == "fail":
                raise ValueError("oh")

    async with ActorSystem() as system:
        ref = await system.spawn(Mute, name="a")
        waiting = await until_it_waits(ref.ask("asked", timeout=None))
        gone = await until_it_waits(ref.ask("given up", timeout=None))
        gone.cancel()
        await asyncio.wait([gone])
        await ref.send("fail")
        with pytest.raises(ActorStoppedError, match="actor a stopped before it replied to str"):
            await waiting
    assert stop_lines(caplog) == [
        ("ERROR", "actor a stopped: ValueError('oh') in receive of str; messages discarded: 0, asks refused: 1")
    ]


async def test_cancellation_of_an_actor_is_logged_as_a_warning(
    notes: list[str], caplog: pytest.LogCaptureFixture
) -> None:
    """[ACTOR-20] [ACTOR-29] The actor did nothing wrong, but its work was interrupted, and the line says
    where.
    """
    async with ActorSystem() as system:
        ref = await system.spawn(Noted, name="a", notes=notes)
        asked = await fill_mailbox(ref, asyncio.Event())
        (task,) = [task for task in asyncio.all_tasks() if task.get_name() == "a"]
        task.cancel()
        with pytest.raises(ActorStoppedError):
            await asked
        spawning = await until_it_waits(system.spawn(Gated, name="b", notes=notes, gate=asyncio.Event()))
        spawning.cancel()
        await asyncio.wait([spawning])
    assert stop_lines(caplog) == [
        (
            "WARNING",
            "actor a stopped: its task was cancelled in receive of Event; "
            "messages discarded: 2, asks refused: 1",
        ),
        ("WARNING", f"actor b did not start: its task was cancelled in on_start; {NOTHING}"),
    ]


@pytest.mark.usefixtures("failing_actors")
async def test_failure_while_draining_the_mailbox_is_logged_as_an_error(
    caplog: pytest.LogCaptureFixture,
) -> None:
    """[ACTOR-20] [ACTOR-22] The failure is logged as the cause, although a stop had been requested."""
    async with ActorSystem() as system:
        ref = await system.spawn(Noted, name="a", notes=[])
        pause = await keep_busy(ref)
        asked = await fill_mailbox(ref, ValueError("oh"))
        stopping = await until_it_waits(system.stop(ref))
        pause.set()
        await stopping
        with pytest.raises(ActorStoppedError):
            await asked
    assert stop_lines(caplog) == [
        (
            "ERROR",
            "actor a stopped: ValueError('oh') in receive of ValueError; "
            "messages discarded: 2, asks refused: 1",
        )
    ]


@pytest.mark.usefixtures("failing_actors")
async def test_stop_log_line_names_a_failing_on_child_stopped_hook(caplog: pytest.LogCaptureFixture) -> None:
    """[ACTOR-20] [ACTOR-25]"""

    class Parent(Noted):
        async def on_child_stopped(self, child: ActorRef[Any], exc: Exception | None) -> None:
            raise LookupError(f"{child.name} is gone")

    async with ActorSystem() as system:
        parent = await system.spawn(Parent, name="parent", notes=[])
        child = await parent.ask(spawn_child([]))
        await system.stop(child)
        await settle()
    assert stop_lines(caplog)[1] == (
        "ERROR",
        f"actor parent stopped: LookupError('child is gone') in on_child_stopped; {NOTHING}",
    )


@pytest.mark.usefixtures("failing_actors")
async def test_stop_log_line_stays_a_single_line_for_any_exception(caplog: pytest.LogCaptureFixture) -> None:
    """[ACTOR-20] An exception's repr may be very long, span several lines, or raise."""

    class Wordy(Exception):
        def __repr__(self) -> str:
            return "two\nlines" + "x" * 10_000

    async with ActorSystem() as system:
        for error in (Wordy(), UnprintableError()):
            ref = await system.spawn(Noted, name="a", notes=[])
            await ref.send(error)
            await settle()
    (_, wordy), (_, unprintable) = stop_lines(caplog)
    assert "\n" not in wordy
    assert len(wordy) < 400
    assert "two\\nlines" in wordy
    assert (
        "UnprintableError, which cannot be converted to a string (AttributeError) in receive of Unprint"
        in unprintable
    )


@pytest.mark.usefixtures("failing_actors")
async def test_failure_is_logged_even_if_stopping_is_slow(
    system: ActorSystem, notes: list[str], caplog: pytest.LogCaptureFixture
) -> None:
    """[ACTOR-20] A busy child delays the final log line, so an earlier line reports the failure and
    the wait.
    """
    parent = await system.spawn(Noted, name="parent", notes=notes)
    child = await parent.ask(spawn_child(notes))
    go = asyncio.Event()
    await child.send(go)
    await parent.send(ValueError("oh"))
    await asyncio.sleep(cell.SLOW_STOP_SECONDS + 1)
    assert logged(caplog) == [
        "actor parent failed (ValueError('oh') in receive of ValueError) "
        f"and has not stopped after {cell.SLOW_STOP_SECONDS:g} s: waiting for its children child"
    ]
    go.set()
    await settle()
    assert stop_lines(caplog)[-1][0] == "ERROR"


@pytest.mark.usefixtures("failing_actors")
async def test_stop_log_line_includes_the_node_id(caplog: pytest.LogCaptureFixture) -> None:
    """[ACTOR-20] The node id is needed because the logs of several nodes are often merged."""
    async with Node() as system:
        ref = await system.spawn(Noted, name="a", notes=[])
        await ref.send(ValueError("oh"))
    text = "actor a on node node-1 stopped: ValueError('oh') in receive of ValueError"
    assert logged(caplog) == [f"{text}; {NOTHING}"]


@pytest.mark.usefixtures("failing_actors")
async def test_raising_dead_letter_hook_does_not_disrupt_stopping() -> None:
    """[ACTOR-20] [ACTOR-3] [ACTOR-9] Whatever the hook raises, the asks queued behind the dead letter still
    get their error.
    """

    class Outcome(BaseException):
        pass

    def hook(letter: object) -> None:
        raise Outcome

    async with ActorSystem(on_dead_letter=hook) as system:
        ref = await system.spawn(Noted, name="a", notes=[])
        pause = await keep_busy(ref)
        asked = await fill_mailbox(ref, ValueError("oh"))
        pause.set()
        with pytest.raises(ActorStoppedError):
            await asked
        await ref.send("late")
        assert system.dead_letter_count == 3
