"""Tests that wire-dump agrees with the conformance suite about the saved artifacts of a case."""

import json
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
from tests.tools.wire_dump.running import Tool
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
    main(["check", outcome.artifacts, "-f", "type != AR"])
    assert re.search(r"\d+ of \d+ frames: no violations", capsys.readouterr().out)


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


def unjustified_commit(folder: Path) -> Path:
    """Save a case that fails because its leader commits an unacknowledged entry, and return its directory."""
    script = formed(3, "n2", "n3")
    script.append("n1", "n2", 1, (1, 1), [1], commit=2)
    outcome = saved(script, folder, started="n1")
    assert outcome.state is State.FAIL
    return Path(outcome.artifacts)


@pytest.mark.platforms("linux", "darwin", reason="runs the conformance suite")
def test_check_says_that_a_case_failed_if_its_capture_shows_no_violation(tool: Tool, tmp_path: Path) -> None:
    capture = unjustified_commit(tmp_path) / "wire.pcap"
    result = tool("check", capture)
    assert result.lines[0].startswith("not checked: W6, ")
    assert "scripted member" in result.lines[1]
    assert result.lines[2].startswith("case E-01 failed")
    assert json.loads(tool("check", capture, "-o", "json").out)["failed_case"] == "E-01"

    complete = tool("check", capture, "--complete")
    assert "W6 n1" in complete.out
    assert "case E-01 failed" not in complete.out


@pytest.mark.parametrize("command", ["show", "check", "stats", "follow", "follow 1"])
@pytest.mark.platforms("linux", "darwin", reason="runs the conformance suite")
def test_a_case_directory_stands_for_its_trace(command: str, tool: Tool, tmp_path: Path) -> None:
    case = unjustified_commit(tmp_path)
    name, *options = command.split()
    result = tool(name, case, *options)
    assert result.out
    assert result == tool(name, case / "wire.jsonl", *options)


@pytest.mark.parametrize("file", ["", "wire.pcap"], ids=["directories", "captures"])
@pytest.mark.platforms("linux", "darwin", reason="runs the conformance suite")
def test_several_cases_are_read_one_at_a_time(file: str, tool: Tool, tmp_path: Path) -> None:
    """The captures of all cases have the same addresses and ports, so merging them would lose frames."""
    failed = unjustified_commit(tmp_path / "failed") / file
    passed = Path(saved(formed(3), tmp_path / "passed", started="n1 n2 n3").artifacts) / file
    both = tool("show", failed, passed, "-o", "json")
    assert both.out == tool("show", failed, "-o", "json").out + tool("show", passed, "-o", "json").out

    checked = tool("check", failed, passed, "--complete")
    assert checked.status == 1
    assert checked.lines[0].startswith(f"==> {failed}")
    assert checked.lines[-2].startswith(f"==> {passed}")
    assert checked.lines[-1].endswith("no violations")

    picture = tmp_path / "picture.svg"
    assert "run it once for each" in tool("graph", failed, passed, "-o", picture).err
    assert tool("graph", failed, "-o", picture).status == 0


def test_a_directory_without_a_trace_is_explained(tool: Tool, tmp_path: Path) -> None:
    case = tmp_path / "cases" / "E-01"
    case.mkdir(parents=True)
    (case / "case.json").write_text("{}", encoding="utf-8")
    result = tool(tmp_path)
    assert result.status == 66
    assert "not that of a conformance case" in result.err
    assert result.err.endswith(f"such as {case}\n")
    assert f"{case} has no wire.jsonl" in tool(case).err
