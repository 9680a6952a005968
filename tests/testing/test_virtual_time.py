"""`run`: virtual time for users' tests, and clear errors where a test waits for something real."""

import asyncio
import random
import sys
import threading
import time
from collections.abc import AsyncGenerator

import pytest

from casty import Actor, ActorSystem, AskTimeoutError, Context, Restart
from casty.testing import Probe, run


class Silent(Actor[str]):
    async def receive(self, msg: str, ctx: Context[str]) -> None:
        pass


@pytest.mark.usefixtures("failing_actors")
def test_an_hour_takes_no_time() -> None:
    """Timers, ask timeouts and supervision backoff all run in virtual time."""

    class Failing(Actor[str]):
        supervision = Restart(times=5, within=1e6)

        def __init__(self, starts: list[float]) -> None:
            starts.append(asyncio.get_running_loop().time())
            if 1 < len(starts) < 5:
                raise OSError

        async def receive(self, msg: str, ctx: Context[str]) -> None:
            raise ValueError(msg)

    async def main() -> float:
        starts: list[float] = []
        async with ActorSystem() as system:
            silent = await system.spawn(Silent)
            with pytest.raises(AskTimeoutError):
                await silent.ask("anything", timeout=3600)
            failing = await system.spawn(Failing, starts=starts)
            await failing.send("stop")
            await asyncio.sleep(3600)
            assert len(starts) == 5
        return asyncio.get_running_loop().time()

    began = time.monotonic()
    assert 7200 <= run(main) < 7201
    assert time.monotonic() - began < 60


def test_deadlock_is_reported_with_the_waiting_tasks() -> None:
    async def wait_for_each_other() -> None:
        await asyncio.Event().wait()

    async def main() -> None:
        other = asyncio.create_task(wait_for_each_other(), name="other")
        await other

    with pytest.raises(
        AssertionError, match=r"(?s)deadlock.*other: .*wait_for_each_other \(.*test_virtual_time.py:"
    ):
        run(main)


def test_a_test_that_never_ends_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    async def main() -> None:
        while True:
            await asyncio.sleep(1)

    with pytest.raises(AssertionError, match="still running after 100 s of virtual time"):
        run(main, timeout=100)
    monkeypatch.setattr("casty.testing.virtual_time.EVENTS_MAX", 50)
    with pytest.raises(AssertionError, match="still running after 49 s of virtual time"):
        run(main)


def test_the_time_waits_for_to_thread() -> None:
    async def main() -> tuple[int, int, float]:
        loop = asyncio.get_running_loop()
        first = await asyncio.to_thread(sum, [1, 2])
        second = await loop.run_in_executor(None, max, 3, 4)
        return first, second, loop.time()

    first, second, seconds = run(main)
    assert (first, second) == (3, 4)
    assert seconds < 0.01


async def test_real_io_is_refused_with_advice(virtual_time: None) -> None:
    with pytest.raises(OSError, match=r"db\.example:5432 is not part of this test.* virtual time: replace it"):
        await asyncio.open_connection("db.example", 5432)
    with pytest.raises(
        RuntimeError, match=r"create_server\(\) waits for the real operating system.* asyncio\.run\(\)"
    ):
        await asyncio.start_server(print, "127.0.0.1", 0)
    with pytest.raises(RuntimeError, match=r"subprocess_exec\(\) waits"):
        await asyncio.create_subprocess_exec("true")


def test_another_thread_is_refused() -> None:
    """A real thread would call into the loop at a moment that no seed can reproduce."""
    errors: list[str] = []

    async def main() -> None:
        loop = asyncio.get_running_loop()

        def call() -> None:
            try:
                loop.call_soon_threadsafe(print)
            except RuntimeError as error:
                errors.append(str(error))

        thread = threading.Thread(target=call, name="mine")
        thread.start()
        thread.join()

    run(main)
    assert errors == ["virtual time does not wait for the thread 'mine': use asyncio.to_thread()"]


def test_blocked_thread_that_stalls_virtual_time_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    event = threading.Event()

    async def main() -> None:
        await asyncio.to_thread(event.wait)

    def report_after(seconds: float) -> str:
        monkeypatch.setattr("casty.testing.sim.threads.REAL_SECONDS_MAX", seconds)
        with pytest.raises(RuntimeError, match="virtual time cannot advance") as raised:
            run(main)
        return str(raised.value)

    try:
        # On a busy machine, the thread may not have reached its wait within the shorter limits.
        assert any("self._cond.wait" in report_after(seconds) for seconds in (0.05, 1.0, 30.0))
    finally:
        event.set()


def test_tasks_that_are_left_are_cancelled() -> None:
    ends: list[str] = []

    async def work() -> None:
        try:
            await asyncio.sleep(1e9)
        finally:
            await asyncio.sleep(1)
            ends.append("cleaned up")

    async def main() -> None:
        task = asyncio.create_task(work())
        await asyncio.sleep(1)
        assert not task.done()

    run(main)
    assert ends == ["cleaned up"]


def test_seed_determines_random_values() -> None:
    async def main() -> float:
        return random.random()

    before = random.getstate()
    assert run(main, seed=7) == run(main, seed=7) != run(main, seed=8)
    assert random.getstate() == before


def test_an_error_of_the_test_is_raised() -> None:
    async def main() -> None:
        raise KeyError("mine")

    with pytest.raises(KeyError, match="mine"):
        run(main)


async def test_run_needs_no_running_loop() -> None:
    with pytest.raises(RuntimeError, match="from a running event loop"):
        run(lambda: asyncio.sleep(0))


async def test_probe_asserts_termination_and_absence_of_messages(virtual_time: None) -> None:
    async with ActorSystem() as system:
        probe = Probe[str]()
        ref = await system.spawn(lambda: probe)
        silent = await system.spawn(Silent, name="silent")
        probe.watch(silent)
        await probe.expect_nothing(60)
        with pytest.raises(AssertionError, match=r"expected .*silent.* to stop, but it did not stop in 5 s"):
            await probe.expect_terminated(silent, timeout=5)
        await system.stop(silent)
        assert (await probe.expect_terminated(silent)).reason == "stopped"
        await ref.send("late")
        with pytest.raises(AssertionError, match="expected no message, but received 'late'"):
            await probe.expect_nothing()
        assert probe.unread == 0
        other = await system.spawn(Silent, name="other")
        probe.watch(other)
        await system.stop(other)
        with pytest.raises(AssertionError, match=r".*silent.* to stop, but .*other.* stopped first: stopped"):
            await probe.expect_terminated(silent)


@pytest.mark.parametrize("is_kept", [False, True])
def test_async_generators_are_closed_as_by_asyncio(is_kept: bool) -> None:
    """An async generator is closed whether it is dropped early or is still referenced when the run ends."""
    events, kept = list[str](), list[object]()

    async def rows() -> AsyncGenerator[int]:
        try:
            yield 1
        finally:
            await asyncio.sleep(1)
            events.append("closed")

    async def main() -> None:
        generators = [rows()]
        await anext(generators[0])
        kept.extend(generators if is_kept else [])
        generators.clear()
        await asyncio.sleep(2)
        events.append("end")

    hooks = sys.get_asyncgen_hooks()
    run(main)
    assert events == (["end", "closed"] if is_kept else ["closed", "end"])
    assert sys.get_asyncgen_hooks() == hooks


def test_a_callback_that_reschedules_itself_does_not_outlive_the_run() -> None:
    calls = 0

    def spin() -> None:
        nonlocal calls
        calls += 1
        if calls < 100_000:
            asyncio.get_running_loop().call_soon(spin)

    async def main() -> None:
        spin()

    run(main)
    assert calls < 100_000
