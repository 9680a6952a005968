"""`RaftLoop`, with a fake core that records its input."""

import asyncio
from collections.abc import Callable
from typing import Any, cast

from casty.raft.events import Ticked
from casty.raft_host.loop import RaftLoop, millis
from tests.cluster.harness import until


class Steps(list[Any]):
    """A fake of the Raft core's output (`Ready`) that lists the events which produced it."""

    has_more = False


class Core:
    """A fake Raft core that returns one batch of output (`Ready`) for each step."""

    def __init__(self) -> None:
        self.steps: list[Steps] = []
        self.deadline: int | None = None
        self._stepped: list[Any] = []

    def step(self, event: Any, now: int) -> None:
        self._stepped.append(event)

    def ready(self) -> Steps | None:
        if not self._stepped:
            return None
        stepped, self._stepped = Steps(self._stepped), []
        self.steps.append(stepped)
        return stepped


def loop_of(core: Core, perform: Callable[[Any], None]) -> tuple[RaftLoop, list[Exception]]:
    """Return a `RaftLoop` for `core`, and the list that collects its failures."""
    failures: list[Exception] = []
    loop = RaftLoop(perform, failures.append)
    loop.open(cast("Any", core))
    return loop, failures


def ignore(ready: Any) -> None:
    pass


async def test_events_posted_together_are_handled_in_one_step() -> None:
    """Events that `perform` posts belong to the same step, later ones to the next."""
    core = Core()
    done: list[Any] = []

    def perform(ready: Any) -> None:
        done.append(ready)
        if ready == [1, 2]:
            raft_loop.post(cast("Any", "written"))

    raft_loop, failures = loop_of(core, perform)
    raft_loop.post(cast("Any", 1))
    raft_loop.post(cast("Any", 2))
    assert done == []
    await asyncio.sleep(0)
    assert done == core.steps == [[1, 2], ["written"]]
    raft_loop.post(cast("Any", 3))
    await asyncio.sleep(0)
    assert done == [[1, 2], ["written"], [3]]
    assert failures == []


async def test_the_effects_of_many_steps_are_spread_over_many_iterations() -> None:
    """Each loop iteration sends one AppendEntries per peer, so that a lagging peer cannot block the loop."""
    core = Core()
    done: list[Any] = []

    def ready() -> Steps:
        batch = Steps(["a batch"])
        batch.has_more = len(done) < 4
        return batch

    core.ready = ready
    raft_loop, _ = loop_of(core, done.append)
    raft_loop.post(cast("Any", 1))
    per_iteration: list[int] = []
    while len(done) < 5:
        await asyncio.sleep(0)
        per_iteration.append(len(done))
    assert per_iteration == [1, 2, 3, 4, 5]


async def test_the_timer_fires_at_the_cores_deadline() -> None:
    """ELECT-1: The loop's single timer fires at the deadline that the Raft core requests."""
    core = Core()
    raft_loop, _ = loop_of(core, ignore)
    core.deadline = millis(asyncio.get_running_loop()) + 5
    raft_loop.run()
    assert core.steps == []
    await until(lambda: core.steps)
    core.deadline = None
    assert core.steps[0] == [Ticked()]


async def test_after_an_exception_the_core_is_not_stepped_again() -> None:
    """If the Raft core raises, the loop stops for good and reports the error once."""
    core = Core()
    core.deadline = 0

    def perform(ready: Any) -> None:
        raise ZeroDivisionError

    raft_loop, failures = loop_of(core, perform)
    for event in (1, 2):
        raft_loop.post(cast("Any", event))
        await asyncio.sleep(0)
    raft_loop.run()
    assert core.steps == [[1]]
    assert [type(failure) for failure in failures] == [ZeroDivisionError]


async def test_ending_the_raft_loop_takes_effect_in_the_middle_of_a_step() -> None:
    """Events that were already posted are dropped, and the timer is cancelled."""
    core = Core()
    raft_loop, _ = loop_of(core, lambda ready: raft_loop.abort())
    core.deadline = 0
    raft_loop.post(cast("Any", 1))
    await asyncio.sleep(0)
    raft_loop.post(cast("Any", 2))
    await asyncio.sleep(0.01)
    assert core.steps == [[1]]
