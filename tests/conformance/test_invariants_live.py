"""Tests that live nodes under faults and load break no invariant and give a linearizable history."""

import os
from dataclasses import replace
from pathlib import Path

import pytest

from conformance.cases import load
from conformance.harness.env import CaseEnv
from conformance.harness.observer import RAFT
from conformance.harness.proxy.faults import Delay, Drop, Duplicate, Fault
from conformance.outcome import State
from conformance.report.text import failure
from conformance.suite.runner import run_case
from conformance.trace import invariants
from conformance.trace.record import Marked
from tests.conformance.nodes import casty, settings_for


async def faults_under_load(env: CaseEnv) -> None:
    """Inject faults while clients run, and check that a trace that starts midway has no violations either."""
    cluster = await env.cluster(snapshot_every=40)
    async with cluster.run_clients() as clients:
        await clients.progress(30)
        await cluster.restart(env.rng.choice(cluster.names))
        await clients.progress(30)

        victim = env.rng.choice(cluster.names)
        cluster.network.partition([victim], cluster.others(victim))
        await clients.progress(30)
        cluster.network.heal()

        cluster.network.add(Fault(Drop(), kinds=RAFT, probability=0.05))
        cluster.network.add(Fault(Duplicate(), kinds=RAFT, probability=0.1))
        cluster.network.add(Fault(Delay(0.0, 0.02), kinds=RAFT, probability=0.3))
        await clients.progress(30)
        cluster.network.heal()

        paused = env.rng.choice(cluster.names)
        cluster.pause(paused)
        await clients.progress(20)
        cluster.resume(paused)
        await clients.progress(30)
    await cluster.expect_consistent(clients)
    assert any(isinstance(record, Marked) and record.event == "digest" for record in env.trace)
    assert invariants.check(env.trace[len(env.trace) // 2 :], complete=False) == []


@pytest.mark.slow
@pytest.mark.processes
def test_real_nodes_under_faults_raise_no_alarm_and_answer_as_one_dictionary(tmp_path: Path) -> None:
    """Each run uses a new random seed, which the failure report shows."""
    case = replace(load()["C-06"], run=faults_under_load)
    outcome = run_case(case, settings_for(casty(), tmp_path, seed=os.urandom(4).hex(), scale=2.0))
    assert outcome.state is State.PASS, failure(case, outcome)
