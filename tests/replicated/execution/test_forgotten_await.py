"""A coroutine that `receive` never awaits fails the message, and remains a warning everywhere else."""

import asyncio
import gc
import subprocess
import sys
import warnings
from collections.abc import Callable, Iterator
from contextlib import AsyncExitStack, suppress
from functools import partial

import pytest

import casty
from casty.testing import Cluster

pytestmark = pytest.mark.extended

NEVER_AWAITED = r"helper\(\) was never awaited"

CAUGHT: list[Exception] = []


async def helper() -> None:
    pass


def forget() -> None:
    _ = partial(helper)()


class RejectedError(casty.ApplicationError):
    pass


class Counter(casty.ReplicatedActor[str]):
    def __init__(self) -> None:
        self.count = 0

    async def receive(self, msg: str, ctx: casty.ReplicatedContext[str]) -> None:
        self.count += 1
        step, _, rest = msg.partition(" ")
        if "forget" in step:
            forget()
        if "keep" in step:
            _kept = helper()
        if "log" in step:
            try:
                int(msg)
            except ValueError as error:
                CAUGHT.append(error)  # as a log record would
        if "close" in step:
            helper().close()
        if "collect" in step:
            gc.collect(0)
        if "reject" in step:
            raise RejectedError
        if rest:
            with suppress(RejectedError):
                await ctx.ref("counter/other", Counter).ask(rest)
        ctx.reply(self.count)


def declare(system: casty.DistributedActorSystem) -> None:
    system.replicate("counter", Counter)


async def test_forgotten_await_rolls_back_every_time(cluster: Cluster) -> None:
    """[ACTOR-41] Neither the program's filters nor an earlier warning from the same line hide the mistake."""
    counter = (await cluster.start(1, declare)).ref("counter/a", Counter)
    messages = ("forget", "forget", "keep", "keep+log", "forget+reject", "forget add", "add forget")
    with warnings.catch_warnings(record=True):
        for action in ("default", "ignore", "error"):
            warnings.simplefilter(action)
            for message in messages:
                with pytest.raises(casty.ActorFailedError, match=NEVER_AWAITED):
                    await counter.ask(message)
                if action == "default":
                    forget()
    assert await counter.ask("close") == 1


@pytest.mark.filterwarnings("ignore:coroutine 'helper'")
async def test_coroutines_of_other_code_do_not_fail_the_message(cluster: Cluster) -> None:
    """[ACTOR-41] The garbage collector may free them during `receive`."""
    counter = (await cluster.start(1, declare)).ref("counter/a", Counter)
    gc.disable()
    try:
        cycle: list[object] = [helper()]
        cycle.append(cycle)
        del cycle
        assert await counter.ask("collect") == 1
    finally:
        gc.enable()


async def test_program_keeps_its_warnings_and_its_hook(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    class Faulty:
        def __del__(self) -> None:
            raise KeyError

    counter = (await cluster.start(1, declare)).ref("counter/a", Counter)
    await counter.ask("add")
    unraisable: list[type] = []
    monkeypatch.setattr(sys, "unraisablehook", lambda event: unraisable.append(event.exc_type))
    with warnings.catch_warnings(record=True, action="default") as shown:
        for _ in range(3):
            await counter.ask("add")
            forget()
    assert shown is not None
    assert [warning.filename for warning in shown] == [__file__]
    with pytest.raises(casty.ActorFailedError, match=NEVER_AWAITED):
        await counter.ask("forget")
    Faulty()
    forget()  # this suite turns warnings into errors
    assert unraisable == [KeyError, RuntimeWarning]


@pytest.fixture(scope="module")
def ask_shared_node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Callable[[str], object]]:
    """Run one node for several tests, and declare its actor type only after it has started."""
    stack = AsyncExitStack()

    async def start() -> casty.DistributedActorSystem:
        node = casty.embedded(tmp_path_factory.mktemp("node"), lambda system: None, transaction_timeout=0)
        system = await stack.enter_async_context(node)
        declare(system)
        return system

    async def ask(message: str) -> object:
        return await system.ref("counter/a", Counter).ask(message, timeout=60)

    with asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner:
        system = runner.run(start())
        yield lambda message: runner.run(ask(message))
        runner.run(stack.aclose())


@pytest.mark.real_time
@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("message", ["forget", "keep"])
def test_detection_outlives_the_filters_of_a_test(
    ask_shared_node: Callable[[str], object], message: str
) -> None:
    """[ACTOR-41] pytest resets the warnings filters between the tests that share a node."""
    with pytest.raises(casty.ActorFailedError, match=NEVER_AWAITED):
        ask_shared_node(message)


@pytest.mark.real_time
def test_caller_is_not_blamed_for_an_asked_actor(ask_shared_node: Callable[[str], object]) -> None:
    """[ACTOR-41] The asked actor raises while it holds a coroutine, which is freed as its caller runs."""
    assert ask_shared_node("add keep+reject") == 1


PROGRAM = """
import asyncio, gc, signal, sys, warnings
def hooks():
    return sys.unraisablehook, list(warnings.filters), list(gc.callbacks)
before = hooks()
import casty

class Idle(casty.ReplicatedActor[str]):
    async def receive(self, msg, ctx): pass

async def main():
    async with casty.DistributedActorSystem("127.0.0.1", 0, expected_cluster_size=1) as system:
        assert hooks() == before
        system.replicate("idle", Idle)
        await system.ref("idle").ask("", timeout=60)
        assert hooks() != before
asyncio.run(main())

gc.freeze()  # finalizers of the stopped node's objects would swallow an interrupt too
lost = []
sys.unraisablehook = lost.append
signal.signal(signal.SIGVTALRM, signal.default_int_handler)
def allocate_until_interrupted():
    lists = []
    signal.setitimer(signal.ITIMER_VIRTUAL, 0.01)
    while not lost:
        lists.append([])
for _ in range(30):
    try:
        allocate_until_interrupted()
    except KeyboardInterrupt:
        pass
    assert not lost, lost
"""


@pytest.mark.slow
@pytest.mark.processes
def test_hooks_are_installed_on_demand_and_swallow_no_interrupt() -> None:
    subprocess.run([sys.executable, "-c", PROGRAM], check=True, timeout=120)
