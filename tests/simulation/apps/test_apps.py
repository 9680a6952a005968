"""Run a sample of application simulations. A failing seed prints the command that replays it."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

from tests.simulation.apps import events, plan, work
from tests.simulation.apps.run import run_seed
from tests.support import ROOT, SEEDS_FACTOR

SEEDS = range(4 * SEEDS_FACTOR)


@pytest.mark.slow
@pytest.mark.timeout(300)  # a loaded machine is no failure
@pytest.mark.seeds
@pytest.mark.parametrize("seed", SEEDS)
def test_clients_get_what_is_guaranteed(seed: int) -> None:
    outcome = run_seed(seed)
    if outcome.failure is not None:
        replay = f"replay it with: tools/simulate.py apps {seed}"
        pytest.fail(f"seed {seed}: {outcome.failure}\n{replay}", pytrace=False)
    assert outcome.counts["runs with effect"] > 0
    assert outcome.counts["commands committed"] > 0 or not plan.draw_plan(seed).has_callback


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_a_leader_stops_cleanly_when_an_actor_reads_a_bad_block() -> None:
    """[ACTOR-105]"""
    first, *others = plan.draw_plan(94).rounds
    assert first.event == "bad block"
    assert run_seed(94, [each.event for each in others]).failure is None


def test_plans_draw_all_users_and_events() -> None:
    plans = [plan.draw_plan(seed) for seed in range(100)]
    assert {name for each in plans for name in each.work} == {*work.USERS, *plan.CALLS}
    assert {event for each in plans for event, _ in each.rounds} == set(events.EVENTS)


def test_leaving_parts_out_keeps_the_rest_of_a_plan() -> None:
    whole = plan.draw_plan(1)
    left_out = {whole.work[0], whole.rounds[0].event}
    rest = plan.draw_plan(1, left_out)
    assert rest.work == whole.work[1:]
    assert rest.rounds == tuple(each for each in whole.rounds if each.event not in left_out)


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_same_seed_gives_the_same_history() -> None:
    """In two processes whose hashes, and places in memory, differ."""
    command = [sys.executable, str(ROOT / "tools" / "simulate.py"), "apps", "16"]
    first, second = (
        subprocess.run(
            command, env=os.environ | {"PYTHONHASHSEED": seed}, capture_output=True, text=True, check=True
        ).stdout
        for seed in ("1", "2")
    )
    assert first.count("\n") > 100, "the output contains the trace"
    assert "runs with effect" in first
    assert first == second
    assert first.endswith("no failure\n")
