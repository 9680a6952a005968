"""Tests that Casty's own node passes a small sample of the conformance suite.

The sample is the first scripted core case of each chapter (the letter of its id) that needs no system tool,
has no tag and has the default timeout. `conformance run` runs all cases.
"""

import os
import sys
from pathlib import Path

import pytest

from casty.cli.node.services import CAPABILITIES
from conformance.case import CATALOGUE, Case, Layer
from conformance.cases import load
from conformance.harness.vectors import vectors
from conformance.levels import Level
from conformance.outcome import State
from conformance.report.text import failure
from conformance.suite.probe import describe
from conformance.suite.runner import run_case
from tests.conformance.nodes import settings_for

pytestmark = pytest.mark.processes

NODE = (sys.executable, "-m", "casty", "node")
PLAYED = {
    "valid/asking",
    "valid/control",
    "valid/frames",
    "valid/lookups",
    "valid/meeting",
    "valid/raft-append",
    "valid/raft-snapshots",
    "valid/raft-transfer",
    "valid/raft-votes",
    "valid/values-extensions",
    "valid/values-plain",
    "valid/values-tables",
    "invalid/fields",
    "invalid/first",
    "invalid/frames",
    "invalid/msgpack",
    "invalid/raft",
    "invalid/tables",
    "invalid/values",
}
"""The golden vector files that the case groups `golden` and `malformed` send to a node."""


def part() -> list[str]:
    """Return the ids of the sampled cases, in catalogue order."""
    firsts: dict[str, Case] = {}
    for case in load().values():
        core = case.layer is Layer.SCRIPTED and Level.CORE.includes(case.level)
        if core and not (case.tools | case.fault_tools) and not case.tags and case.seconds <= 60:
            firsts.setdefault(case.id[0], case)
    return [case.id for case in firsts.values()]


def play(id: str, command: tuple[str, ...], out: Path) -> None:
    """Run one case against `command`, and fail the test with the suite's console report unless it passes."""
    outcome = run_case(CATALOGUE[id], settings_for(command, out, caps=frozenset(CAPABILITIES)))
    if outcome.state is not State.PASS:
        pytest.fail(failure(CATALOGUE[id], outcome), pytrace=False)


@pytest.mark.slow
@pytest.mark.parametrize("id", part())
def test_casty_node_passes_the_sampled_conformance_case(id: str, tmp_path: Path) -> None:
    play(id, NODE, tmp_path)


PLACEHOLDERS = (
    "--node-id={node_id}",
    "--persistence-dir={data_dir}",
    "--advertise={advertise}",
    "--seeds={seeds}",
    "--expected-cluster-size={n}",
    "--heartbeat-interval={heartbeat_ms}e-3",
    "--election-timeout={election_ms}e-3",
    "--random-seed={seed}",
    "--cluster=rocket",
)
CLEAN = ("env", "-i", f"PATH={os.defpath}")
"""A command prefix that clears the environment, including the variables of the launch contract."""


@pytest.mark.extended
@pytest.mark.parametrize(
    "command",
    [(*CLEAN, *NODE, "--config", "{config}"), (*CLEAN, *NODE, *PLACEHOLDERS)],
    ids=["file", "placeholders"],
)
def test_node_can_be_configured_in_three_ways(command: tuple[str, ...], tmp_path: Path) -> None:
    """Casty's node accepts its configuration from a file, the command line or the environment (LAUNCH-1)."""
    play("L-10", command, tmp_path)


@pytest.mark.extended
def test_probe_accepts_a_node_that_reads_only_its_configuration_file() -> None:
    """`{config}` names the real file in the probe too, so the node sees the invented capability (LAUNCH-5)."""
    description = describe((*CLEAN, *NODE, "--config", "{config}"), scale=8)
    assert description.impl.startswith("casty/")


@pytest.mark.extended
@pytest.mark.needs("strace")
@pytest.mark.parametrize("id", ["P-06", pytest.param("P-32", marks=pytest.mark.slow)])
def test_slow_disk_fault_works_on_a_node_that_uses_uvloop(id: str, tmp_path: Path) -> None:
    """The node does not use uvloop's io_uring for files, so syncs can be delayed. In P-32, one
    never returns.
    """
    play(id, (*NODE, "--event-loop", "uvloop"), tmp_path)


def test_every_vector_file_is_used_by_a_case() -> None:
    """Every file of golden vectors must be sent by some conformance case."""
    assert {vector.file for vector in vectors()} == PLAYED
