"""A loop that repeats a call without sleeping lets other tasks run, whatever state the system is in."""

import asyncio
import contextlib

import pytest

from casty import ActorStoppedError, ApplicationError, CastyError, SystemStoppedError
from casty.testing import run
from tests.cluster.calls import situations
from tests.cluster.calls.situations import Situation
from tests.cluster.calls.table import NO_ITEM, Call, calls_on, finish, is_async
from tests.cluster.calls.targets import Targets
from tests.cluster.inside import simulate_work

CALLS_MAX = 1_500
"""The number of calls after which other tasks must have run.

It exceeds the number of sends that a replicated ref buffers while there is no leader.
"""

CALL_SECONDS = 0.0001
"""The simulated CPU time of one call. Without it, the clock would stand still during a loop."""

MAY_SUCCEED_AT_ONCE = {"lookup", "stop", "shutdown", "close", "wait_ready", "enter", "events"}
"""The methods that need not yield if they succeed. The caller has its result, so no loop repeats them."""

MISTAKES = {
    "__aenter__": SystemStoppedError,
    "serve_http": SystemStoppedError,
    "enter": ActorStoppedError,
    "subscribe_actor": ActorStoppedError,
}
"""The methods that set up a system or an actor, with the error for doing so after it has stopped for good."""

QUICK: list[Situation] = [
    situations.local_system,
    situations.before_any_spawn,
    situations.before_the_start,
]
EXTENDED: list[Situation] = [
    situations.overloaded_leader,
    situations.local_system_with_an_interceptor,
    situations.non_member_before_the_start,
    situations.during_a_long_start,
    situations.before_the_cluster_forms,
    situations.only_member,
    situations.during_the_shutdown,
    situations.after_a_raft_failure,
    situations.follower,
    situations.non_member,
    situations.dead_peer,
    situations.new_command_class,
    situations.connected_client,
    situations.client_without_a_cluster,
    situations.refused_client,
]
SLOW: list[Situation] = [
    situations.leader,
    situations.frozen_peer,
    situations.partitioned_member,
    situations.removed_member,
    situations.full_disks,
]
AFTER_THE_END: list[Situation] = [
    situations.stopped_local_system,
    situations.after_the_shutdown,
    situations.closed_client,
]


class NeedNotYield(Exception):
    """The rule does not apply to a call in the current situation."""


async def attempt(call: Call) -> Exception | bool:
    """Make a call once. Return its error, False if it returned False, or else True.

    Raises:
        NeedNotYield: The call is synchronous, is a mistake in the caller, or may succeed at once and did.
    """
    simulate_work(CALL_SECONDS)
    is_awaited = False
    try:
        begun = call.begin()
        is_awaited = is_async(begun)
        result = await finish(begun)
    except (CastyError, ApplicationError, OSError) as error:  # OSError covers a timeout and a full disk.
        if not is_awaited or MISTAKES.get(call.row.member) is type(error):
            raise NeedNotYield from error
        return error
    except (TypeError, ValueError, RuntimeError) as error:
        raise NeedNotYield from error  # No other task can fix a bug in the caller, so no loop retries it.
    if not is_awaited or (call.row.member in MAY_SUCCEED_AT_ONCE and result is not NO_ITEM):
        raise NeedNotYield
    return result is not False


async def repeat_until_others_run(call: Call) -> str | None:
    """Repeat a call until other tasks have run. Return what is wrong if they do not run in time."""
    others_have_run = asyncio.Event()
    asyncio.get_running_loop().call_soon(others_have_run.set)
    for _ in range(CALLS_MAX):
        outcome = await attempt(call)
        if others_have_run.is_set():
            return None
        # Every spawn, and every message that reaches a handler, counts against the time budget instead.
        uses_budget = outcome is True or call.row.member == "spawn" or isinstance(outcome, ApplicationError)
        if not uses_budget:
            return f"fails with {outcome!r} without yielding first"
    return f"ends {CALLS_MAX} times without yielding"


async def find_problem(call: Call) -> str | None:
    """Return how a loop of this call breaks the rule, or None if it does not."""
    with contextlib.suppress(NeedNotYield):
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(0.1):  # A call that waits so long lets others run.
                for _ in range(3):  # The first call may wait for something that later ones find ready.
                    if problem := await repeat_until_others_run(call):
                        return problem
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(0):
                for _ in range(CALLS_MAX):
                    await attempt(call)
                return "swallows the cancellation by an enclosing timeout"
    return None


def problems_in(situation: Situation, *, with_one_off_calls: bool) -> list[str]:
    problems: list[str] = []

    async def check(targets: Targets) -> None:
        for call in calls_on(targets):
            if call.row.is_one_off and not with_one_off_calls:
                continue
            await asyncio.sleep(0)  # Give each call a fresh time budget.
            if problem := await find_problem(call):
                problems.append(f"{call} {problem}")

    run(lambda: situation(check))
    return problems


@pytest.mark.extended
@pytest.mark.parametrize(
    "situation",
    [
        *QUICK,
        *(pytest.param(situation, marks=pytest.mark.extended) for situation in EXTENDED),
        *(pytest.param(situation, marks=pytest.mark.slow) for situation in SLOW),
    ],
)
def test_a_loop_of_any_call_lets_other_tasks_run(situation: Situation) -> None:
    """[ACTOR-4]: No retry loop can keep its own condition from changing, or outlast an enclosing timeout."""
    assert problems_in(situation, with_one_off_calls=False) == []


@pytest.mark.parametrize("situation", AFTER_THE_END)
def test_a_loop_of_any_call_lets_other_tasks_run_after_the_end(situation: Situation) -> None:
    """[ACTOR-4]: The rule still holds once a system has stopped, also for the calls that start and stop it."""
    assert problems_in(situation, with_one_off_calls=True) == []
