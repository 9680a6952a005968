"""A case passes only if what it tests has happened. No report of a run without that evidence is green."""

import json
import signal
import sys
import xml.etree.ElementTree as ET
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest

from conformance._protocol import TIMEOUT_NOW
from conformance.case import CaseFunction
from conformance.cases import load
from conformance.cases.common.steps import expect_no_victory, follow_n2
from conformance.cases.election import leaders
from conformance.harness import cluster as cluster_module
from conformance.harness.connection import Received
from conformance.harness.env import CaseEnv
from conformance.harness.node.syncs import slow
from conformance.harness.proxy.faults import Drop, Fault
from conformance.outcome import Outcome, State
from conformance.suite.runner import run_case
from tests.conformance.nodes import casty, conformance_run, ignore_lag, settings_for

pytestmark = [pytest.mark.processes, pytest.mark.slow]


def outcome_of(run: CaseFunction, out: Path) -> Outcome:
    return run_case(replace(load()["E-01"], run=run), settings_for(casty(), out))


def test_case_is_inconclusive_if_its_network_fault_affects_no_frame(tmp_path: Path) -> None:
    async def run(env: CaseEnv) -> None:
        cluster = await env.cluster()
        cluster.network.add(Fault(Drop(), kinds=frozenset({TIMEOUT_NOW})))
        await cluster.put("k", 1)

    outcome = outcome_of(run, tmp_path)
    assert outcome.state is State.INCONCLUSIVE
    assert outcome.reason.endswith("the fault Drop did not affect any frame")


@pytest.mark.needs("strace")
def test_slow_disk_case_is_inconclusive_if_no_node_syncs(tmp_path: Path) -> None:
    async def run(env: CaseEnv) -> None:
        node = env.node(env.launch(), command=[*casty(), "--event-loop", "asyncio"])
        await node.start()
        async with slow(node, 0.1):
            pass

    outcome = outcome_of(run, tmp_path)
    assert outcome.state is State.INCONCLUSIVE and "no node synced" in outcome.reason


@pytest.mark.needs("proc")
@pytest.mark.parametrize(
    ("name", "replacement", "state", "reason"),
    [
        ("GO_BUILD_INFO", b"\x7fELF", State.SKIP, "written in Go"),  # every executable now looks like Go
        ("has_mapped", Mock(return_value=False), State.SKIP, "statically linked"),
        ("GO_BUILD_INFO", leaders.GO_BUILD_INFO, State.INCOMPLETE, "no libfaketime"),
    ],
    ids=["go", "static", "python"],
)
def test_missing_libfaketime_matters_only_if_it_could_set_the_clock(
    name: str, replacement: object, state: State, reason: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(leaders, "missing", Mock(return_value="no libfaketime"))
    monkeypatch.setattr(leaders, name, replacement)
    outcome = run_case(load()["E-26"], settings_for(casty(), tmp_path))
    assert outcome.state is state
    assert reason in outcome.reason


@pytest.mark.parametrize("is_killed_later", [False, True])
def test_unexpected_node_crash_fails_the_case(is_killed_later: bool, tmp_path: Path) -> None:
    async def run(env: CaseEnv) -> None:
        node = (await env.scripted()).node
        node.process.signal(signal.SIGKILL)
        await node.process.exited(env.timeout)
        if is_killed_later:
            await node.kill()

    outcome = outcome_of(run, tmp_path)
    assert (outcome.state, outcome.got) == (State.FAIL, "n1: it exited unexpectedly with status -9")


@pytest.mark.parametrize(("stopped", "state"), [((), State.PASS), (("n3",), State.FAIL)])
def test_a_node_without_introspection_must_catch_up(
    stopped: tuple[str, ...], state: State, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(cluster_module, "INTROSPECTION", "what no node declares")
    ignore_lag(monkeypatch)

    async def run(env: CaseEnv) -> None:
        cluster = await env.cluster()
        await cluster.put("k", 1)
        cluster.pause(*stopped)
        cluster.observer.timeout /= 30 if stopped else 1
        await cluster.expect_equal_states()

    outcome = outcome_of(run, tmp_path)
    assert outcome.state is state and ("to acknowledge entry" in outcome.expected) is bool(stopped), outcome


def test_vote_check_is_repeated_if_the_candidacy_ends_during_it(tmp_path: Path) -> None:
    terms: list[int] = []

    async def run(env: CaseEnv) -> None:
        scripted, n2, n3 = await follow_n2(env)
        await scripted.restart_eager()

        async def vote(asked: Mapping[str, Received]) -> None:
            terms.append(asked["n2"]["term"])
            if len(terms) == 1:
                await n2.requests.receive("PRE_VOTE_REQUEST")

        await expect_no_victory(scripted, [n2, n3], vote, "no leader")

    assert outcome_of(run, tmp_path).state is State.PASS
    assert len(set(terms)) > 1


@pytest.mark.needs("namespaces")
def test_no_report_of_an_inconclusive_run_says_that_it_conforms(tmp_path: Path) -> None:
    toy = [sys.executable, "-IS", str(Path(__file__).with_name("store") / "toy.py"), "refuses-rivals"]
    ended = conformance_run(tmp_path, ["calm", "contention"], toy, "--profile", "store")
    assert ended.status == 2 and "have no result: INCONCLUSIVE V-02" in ended.out, ended
    reports = [(tmp_path / name).read_text() for name in ("report.html", "results.json")]
    assert not any("conforms" in text.lower() for text in (ended.out, ended.err, *reports))
    assert json.loads((tmp_path / "badge.json").read_text())["message"].startswith("inconclusive")
    [failure] = ET.parse(tmp_path / "junit.xml").iter("failure")
    assert "rounds had a winner" in (failure.text or "")
