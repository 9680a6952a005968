"""Tests that wire-dump agrees with the conformance suite about the saved artifacts of a case."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from conformance.harness.env import CaseEnv
from conformance.outcome import Outcome, State
from conformance.trace.record import Marked, Sent
from conformance.wire.frame import Frame
from tests.conformance.nodes import play
from tests.conformance.script import Script
from tests.conformance.traces import formed
from wire_dump.cli import main


def saved(script: Script, folder: Path, *, started: str) -> Outcome:
    """Have the conformance suite judge the traffic in `script` as a test case, and return the outcome.

    The case's artifacts, such as its capture, are kept in `folder`. `started` lists the nodes under test,
    separated by spaces; the others count as played by the suite.
    """

    async def run(env: CaseEnv) -> None:
        for node in started.split():
            env.trace.append(Marked(0.0, node, "start", ""))
        for record in script.records:
            env.trace.append(record)

    return play(run, folder, keep=True)


def vote_twice(script: Script, voter: str, *candidates: str) -> None:
    """Make `voter` grant its vote in term 2 to all candidates."""
    for candidate in candidates:
        script.grant(script.ask_vote(candidate, voter, 2, (1, 1)))


@pytest.mark.platforms("linux", "darwin", reason="runs the conformance suite")
def test_capture_of_a_passed_case_has_no_violation(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """`wire-dump check` finds no violation in the capture of a conformance case that passed.

    Like the suite, it does not blame the nodes for scripted peers, malformed frames or tampered disks.
    """
    script = formed(3, "n2")
    vote_twice(script, "n2", "n1", "n3")
    script.frame("n2", "n1", Frame(16, b"n2", b"\xc1"), detail="malformed")
    script.records.append(Sent(1.0, 99, "client", "n1", Frame(16, b"", b"\xc1"), detail="malformed"))
    script.mark("n3", "tampered", "an older copy of its directory was restored")
    script.restart("n3")
    script.ask_vote("n3", "n1", 1)
    outcome = saved(script, tmp_path, started="n1 n3")
    assert outcome.state is State.PASS
    main(["check", f"{outcome.artifacts}/wire.pcap"])
    assert "no violations" in capsys.readouterr().out


@pytest.mark.parametrize("artifact", ["wire.jsonl", "wire.pcap"])
@pytest.mark.platforms("linux", "darwin", reason="runs the conformance suite")
def test_report_and_wire_dump_blame_the_same_frames(
    artifact: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    script = formed(3, "n2", "n3")
    vote_twice(script, "n1", "n2", "n3")
    outcome = saved(script, tmp_path, started="n1")
    assert main(["check", f"{outcome.artifacts}/{artifact}"]) == 1
    first, second = re.findall(r"\(#(\d+)\)", capsys.readouterr().out)
    assert re.findall(r"frame #(\d+)", outcome.got) == [first, second]
    assert outcome.frame.startswith(f"frame #{second} n1→n3")
