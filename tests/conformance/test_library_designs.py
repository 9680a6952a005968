"""Tests that the profile `library` accepts every legitimate design of a Raft library that we know of.

When the suite accuses a correct library, add its design to `library_adapter.py`, to `DESIGNS` and to the table
in `conformance/LIBRARIES.md`. If random trials rarely show the accusation, also add its steps to `PLANS`.
tests/runs/test_suite.py runs many more trials.
"""

from contextlib import closing
from pathlib import Path

import pytest

from conformance.cases import load
from conformance.library.plan import Action, Plan, Step
from conformance.library.properties import LIVENESS
from conformance.library.search import Search
from conformance.outcome import State
from conformance.suite.runner import run_case
from tests.conformance.nodes import settings_for
from tests.conformance.test_library import broken_property, toy
from tests.support import SEEDS_FACTOR

pytestmark = [pytest.mark.processes, pytest.mark.extended]

DESIGNS = [
    "ordered",
    "pre-vote appends-no-op replicates-before-sync",  # Casty's own core
    "pre-vote answers-pre-vote-with-heartbeat",
    "pre-vote shows-leader-as-vote",
    "writes-in-parallel abstains-after-restart",
    "syncs-in-background",
    "appends-no-op appends-in-background limits-unanswered-requests",
    "applies-one-entry-per-tick",
    "counts-votes-on-tick",
    "votes-only-after-timeout",
    "votes-only-after-timeout counts-votes-on-tick",
    "refuses-once",
    "pre-vote refuses-once retries-to-former-leader",
    "follower-fetches",
    "follower-fetches applies-one-entry-per-tick",
    "orders-leaders-by-node",
]
"""Each design is a combination of variations of `library_adapter.py`."""


def round_trips(sender: int, *receivers: int) -> list[Step]:
    """Return the steps that deliver one message to each receiver, and its answer to the sender."""
    steps = []
    for receiver in receivers:
        steps += [Step(Action.DELIVER, receiver, sender), Step(Action.DELIVER, sender, receiver)]
    return steps


def crash_after_change(seed: int, supporters: tuple[int, ...], voters: tuple[int, ...]) -> Plan:
    """Return a plan in which n1 is elected by `supporters`, is asked to change the voters, and crashes."""
    election = (Step(Action.TIMEOUT, 1), *round_trips(1, *supporters), Step(Action.TIMEOUT, 1))
    return Plan(5, seed, (*election, Step(Action.CHANGE, 1, voters=voters), Step(Action.CRASH, 1)))


# n3 misses an entry of n1, and therefore refuses the first request of the next leader, n2.
LOST_REFUSAL = (
    Step(Action.TIMEOUT, 1),
    *round_trips(1, 2, 2),
    Step(Action.PROPOSE, 1),
    *round_trips(1, 2, 2),
    Step(Action.LOSE, 3, 1),
    Step(Action.TIMEOUT, 2),
    *round_trips(2, 1, 1),
    *[Step(Action.DELIVER, 3, 2)] * 3,
    Step(Action.LOSE, 2, 3),
)

# The voters keep the no-op that the winner loses, so they rightly deny its next pre-votes.
LOST_NO_OP = (
    Step(Action.TIMEOUT, 1),
    *round_trips(1, 2),
    Step(Action.DELIVER, 2, 1),
    Step(Action.DELIVER, 1, 2, crash_before_sync=True),
)

COMMIT_ONE_ENTRY = (
    Step(Action.PROPOSE, 1),
    *round_trips(1, 2, 3, 2, 3),
    Step(Action.TIMEOUT, 1),
    *round_trips(1, 2, 3, 2, 3),
)

# A follower that applies entries only on a tick is then several entries behind.
LOST_FETCH = (
    Step(Action.TIMEOUT, 1),
    *round_trips(1, 2, 3, 2, 3),
    *COMMIT_ONE_ENTRY * 3,
    Step(Action.PROPOSE, 1),
    Step(Action.DELIVER, 3, 1),
    Step(Action.LOSE, 1, 3),
    Step(Action.LOSE, 3, 1),
)

UNEQUAL_LOGS = (
    Step(Action.TIMEOUT, 1),
    *round_trips(1, 2, 3),
    Step(Action.PROPOSE, 1),
    Step(Action.DUPLICATE, 4, 1, message=2),
)

BACKLOG = (Step(Action.TIMEOUT, 1), *round_trips(1, 2), *[Step(Action.PROPOSE, 1)] * 30)

PLANS = {
    "a refusal is lost": Plan(3, 3, LOST_REFUSAL),
    "a refusal to a former leader is lost": Plan(
        3, 3, (*LOST_REFUSAL, Step(Action.TIMEOUT, 1), *round_trips(1, 2, 2))
    ),
    "a fetch is lost": Plan(3, 3, LOST_FETCH),
    "the winner of an election loses its no-op": Plan(3, 0, LOST_NO_OP),
    "30 entries wait to be applied": Plan(3, 0, BACKLOG),
    "after a change, no node has two turns in a row": crash_after_change(56, (2, 3), (3, 4, 5)),
    "after a change, retries restart the voters' timers": crash_after_change(3, (2, 3, 4, 5), (1, 2, 3, 4, 5)),
    "timeouts in a fixed order would repeat a split vote": Plan(5, 982526257, UNEQUAL_LOGS),
}
"""Situations in which the suite once called one of the designs stuck."""


@pytest.mark.seeds
@pytest.mark.parametrize("case", ["B-01", "B-02", "B-03", "B-04", "B-05"])
@pytest.mark.parametrize("design", DESIGNS)
def test_legitimate_design_passes(design: str, case: str, tmp_path: Path) -> None:
    """[LIBRARY-7] No case calls a correct library unsafe or stuck, and each case reaches its situation."""
    command = toy("read", "change", "demote", *design.split())
    outcome = run_case(load()[case], settings_for(command, tmp_path, trials=3 * SEEDS_FACTOR, seed=design))
    if "no read was answered" in outcome.reason:
        # A design that elects slowly rarely gets to answer a read, so a short search may see none.
        outcome = run_case(load()[case], settings_for(command, tmp_path / "longer", trials=60, seed=design))
    # The toy refuses every membership change, which a long search notices.
    has_refused = outcome.reason.startswith("no membership change began") and outcome.reason.count(";") == 1
    assert outcome.state is State.PASS or has_refused, outcome.got or outcome.reason


@pytest.mark.parametrize("design", DESIGNS)
def test_legitimate_design_recovers_from_rare_situations(design: str, tmp_path: Path) -> None:
    """[LIBRARY-7] [LIBRARY-9] The recovery fires every timer that a correct library needs."""
    with closing(Search(toy("change", "demote", *design.split()), tmp_path)) as search:
        for situation, plan in PLANS.items():
            failure = search.replay(plan)
            assert failure is None, f"{situation}: {failure.error}"


@pytest.mark.parametrize("variations", [(), ("pre-vote",)])
def test_follower_that_needs_an_election_is_stuck(variations: tuple[str, ...], tmp_path: Path) -> None:
    """[LIBRARY-7] The timeout that lets a follower retry does not excuse one that campaigns instead."""
    with closing(Search(toy("refuses-once", "never-retries", *variations), tmp_path)) as search:
        assert broken_property(search.replay(PLANS["a refusal is lost"])) == LIVENESS
