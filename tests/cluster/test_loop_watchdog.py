"""A node logs the code that blocks its event loop."""

import asyncio
import logging
import re
import time
from contextvars import ContextVar
from types import SimpleNamespace

import pytest

from casty import Actor, Context
from casty.base.histogram import Histogram
from casty.cluster.loop_watchdog import LoopWatchdog
from casty.replicated.execution.time_limit import TimeLimit
from casty.replicated.leases.actor import LeaseActor
from casty.replicated.server.admin_service import AdminService
from tests.cluster.harness import cluster, until, within
from tests.support import ROOT

pytestmark = pytest.mark.real_time  # The watchdog is a thread that reads the real clock.


class Sleeper(Actor[float]):
    async def receive(self, msg: float, ctx: Context[float]) -> None:
        time.sleep(msg)  # noqa: ASYNC251 - this is the mistake
        ctx.reply(None)


def blocks(caplog: pytest.LogCaptureFixture, words: str = " s by ") -> list[str]:
    """Return the captured log warnings about a blocked event loop that contain the text `words`.

    The default selects the warnings that name an actor or a callback, because a busy machine can
    cause others.
    """
    return [line for line in caplog.messages if "event loop" in line and words in line]


async def test_other_code_that_blocks_the_loop_is_named(caplog: pytest.LogCaptureFixture) -> None:
    """If no actor was running, the warning names both possible causes: other code, or an overloaded machine."""
    watchdog = LoopWatchdog(asyncio.get_running_loop(), 0.01, "n1", lag := Histogram(), TimeLimit(0))
    watchdog.start()
    try:
        time.sleep(0.5)  # noqa: ASYNC251
        await until(lambda: blocks(caplog, ""))
        assert lag.sum > 0.3
    finally:
        watchdog.stop()
    assert "the machine is overloaded, or code outside of actors is too slow (" in blocks(caplog, "")[0]


async def test_a_stall_hides_only_stalls_of_a_similar_length(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The watchdog's clock jumps here, so that a busy machine cannot change the length of a stall."""
    now = 0.0
    monkeypatch.setattr("casty.cluster.loop_watchdog.time", SimpleNamespace(monotonic=lambda: now))
    watchdog = LoopWatchdog(asyncio.get_running_loop(), 0.1, "n1", lag := Histogram(), TimeLimit(0))

    async def stall(seconds: float) -> None:
        nonlocal now
        earlier_lag = lag.sum
        now += seconds
        await until(lambda: lag.sum > earlier_lag)

    watchdog.start()
    try:
        for seconds in (0.75, 0.75, 8):
            await stall(seconds)
    finally:
        watchdog.stop()
    assert re.findall(r"blocked for ([\d.]+) s", "\n".join(blocks(caplog, ""))) == ["0.75", "8.00"]


@pytest.mark.extended
async def test_the_log_names_the_actor_that_blocks_the_loop(caplog: pytest.LogCaptureFixture) -> None:
    """The warning names the blocking actor or callback. It is the only clue to why a leader stepped down."""
    variable = ContextVar[str]("variable")  # the code that sets it is not to blame
    async with cluster(1, heartbeat_interval=0.1, election_timeout=0.3, context=[variable]) as (alone,):
        sleeper = await alone.spawn(Sleeper, name="sleeper")
        caplog.clear()
        await within(sleeper.ask(0.5, timeout=None))
        await until(lambda: blocks(caplog))
        alone.set_apply_callback(time.sleep)
        await within(alone.append_command(0.5, timeout=None))
        await until(lambda: len(blocks(caplog)) == 2)
    first, second = blocks(caplog)
    assert "node n1 was blocked for" in first
    assert "by one or more handlers, including actor sleeper on node n1 (" in first
    assert "Sleeper.receive); run blocking code in a thread" in first
    [section] = re.findall(r'see "(.+)" in the manual', first)
    assert f"## {section}\n" in (ROOT / "casty/docs/guides/actors.md").read_text(encoding="utf-8")
    assert "by the apply callback (" in second
    assert "semaphore" not in second
    assert {r.levelno for r in caplog.records if "event loop" in r.getMessage()} == {logging.WARNING}


@pytest.mark.extended
async def test_a_stall_in_a_built_in_actor_does_not_blame_the_application(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    receive = LeaseActor.receive

    async def receive_slowly(self, msg, ctx):
        if not blocks(caplog, "$"):
            time.sleep(0.5)  # noqa: ASYNC251 - this stands for a stalled machine
        await receive(self, msg, ctx)

    monkeypatch.setattr(LeaseActor, "receive", receive_slowly)
    async with cluster(1, heartbeat_interval=0.1, election_timeout=0.3) as (alone,), alone.lease("report"):
        await until(lambda: blocks(caplog, "$"))
    warning = blocks(caplog, "$")[0]
    assert "by built-in actor $" in warning
    assert "check whether the machine is overloaded" in warning


@pytest.mark.extended
async def test_a_stall_in_a_built_in_service_does_not_blame_the_application(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def receive_slowly(self, msg, ctx):
        time.sleep(0.5)  # noqa: ASYNC251 - this stands for a stalled machine
        ctx.reply(None)

    monkeypatch.setattr(AdminService, "receive", receive_slowly)
    async with cluster(1, heartbeat_interval=0.1, election_timeout=0.3) as (alone,):
        await alone.ref("$replicas", node="n1").ask({}, timeout=None)
        await until(lambda: blocks(caplog, "$replicas"))
    assert "by built-in actor $replicas" in blocks(caplog, "$replicas")[0]
