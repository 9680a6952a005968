"""The suite gives the right verdict and exit status for nodes with one bug each, and cleans up."""

import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

import pytest

from conformance.cli import main
from conformance.suite.probe import CommandError, check_program, time_scale
from tests.conformance.nodes import (
    Mark,
    conformance_run,
    fake_node,
    ignore_lag,
    leaked_processes,
    marked,
    suite,
    until,
)
from tests.conformance.test_golden_failures import (
    FAKE_NODES,
    SHORT_SCALE,
    SILENT,
    console_report,
    golden,
    run_against,
)

pytestmark = pytest.mark.processes


MISTAKES: Final = (
    ("always_grants", "E-06", "vote_granted=true"),
    ("always_agrees", "R-03", "success=true"),
    ("omits_nil_fields", "C-02", "no field value in {'ok': True"),
    ("omits_nil_fields", "C-23", "no field value in {'ok': True"),
    ("echo_all", "E-01", "the name n"),
    ("accept_and_close", "E-01", "was closed by the node"),
    ("deaf", "E-01", "nothing more on the connection"),
    ("speaks_garbage", "E-01", "an incomplete frame: 48 54 54 50"),
    ("exits_at_once", "E-01", "exit status 3; its last output: cannot do this today"),
    ("never_ready", "E-01", "if it starts slowly); its last output: thinking about it"),
    ("floods_stdout", "E-01", "printed more than READY to standard output: b'all is well"),
    ("two_ready_lines", "E-01", "printed more than READY to standard output: b'READY"),
    ("leaves_a_child", "E-01", "it left a process behind: "),
    ("ignores_sigterm", "E-02", "vote_granted=true"),
)
"""The name of each fake node, a case that it fails, and a part of the failure's description."""


@pytest.mark.extended
@pytest.mark.parametrize(("name", "case", "got"), MISTAKES)
def test_each_node_bug_is_reported_and_nothing_leaks(
    tmp_path: Path, name: str, case: str, got: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Where a golden file exists, the report must match it exactly."""
    ignore_lag(monkeypatch)
    if name != "never_ready":
        monkeypatch.setattr("conformance.harness.env.READY_SECONDS", 200.0)
    with marked(monkeypatch) as mark:
        outcome = run_against(name, case, tmp_path)
        assert leaked_processes(mark) == []
    assert (outcome.state, got in outcome.got) == ("FAIL", True), outcome
    kept = tmp_path / "out" / "cases" / case
    assert outcome.artifacts == str(kept)
    assert {"case.json", "repro.sh", "wire.jsonl", "wire.pcap", "picture.html"} <= set(os.listdir(kept))
    assert (kept / "nodes" / "n1" / "argv.txt").read_text().strip().endswith(f"conformance.fake_nodes {name}")
    if (name, case) in FAKE_NODES:
        assert console_report(name, case, outcome) == golden(name, case).read_text(encoding="utf-8")


def test_each_fake_node_with_a_golden_text_is_run() -> None:
    """Every golden file of a fake node is compared by some entry of `MISTAKES`."""
    assert {(name, case) for name, case, _ in MISTAKES} >= {*FAKE_NODES}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "states"),
    [
        ("always_grants", {"E-01": "PASS", "E-06": "FAIL"}),
        ("ignores_sigterm", {"E-01": "PASS", "R-01": "PASS"}),
    ],
)
def test_run_exits_with_the_status_of_its_worst_case(tmp_path: Path, name: str, states: dict[str, str]) -> None:
    ended = conformance_run(tmp_path, [*states], fake_node(name))
    assert ended.status == ("FAIL" in states.values()), ended.err
    assert {id: outcome_of(tmp_path, id)["state"] for id in states} == states
    for id, state in states.items():
        assert (f"FAIL {id} raft" in ended.out) == (state == "FAIL")


def scale_for(node: list[str]) -> str:
    """Return the `--scale` for a node: long timeouts, or short ones if the test must wait for one to expire."""
    return str(SHORT_SCALE * time_scale() if node[-1] in SILENT else 10.0)


def outcome_of(out: Path, case: str) -> dict[str, Any]:
    """Return the outcome of `case` from the `results.json` in `out`."""
    found: list[dict[str, Any]] = json.loads((out / "results.json").read_text())["outcomes"]
    return next(each for each in found if each["case"] == case)


@pytest.mark.parametrize(("mode", "advice"), [(0o755, "write ./my-node"), (0o644, "put its interpreter first")])
def test_file_in_the_working_directory_is_not_called_missing(
    mode: int, advice: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "my-node").touch(mode)
    monkeypatch.chdir(tmp_path)
    with pytest.raises(CommandError, match=advice):
        check_program("my-node")


@pytest.mark.parametrize(
    ("node", "status", "said"),
    [
        (fake_node("dishonest"), 1, "status 127 when asked for the capability 'no-such-capability' (LAUNCH-5)"),
        (fake_node("undescribed"), 1, "got 'usage: undescribed [--help]"),
        (fake_node("not_there"), 1, "there is no fake node 'not_there'"),
        (["env", "no-such-program"], 1, "no-such-program"),
        (["no-such-program", "--fast"], 64, "there is no program 'no-such-program'"),
        (["casty node --fast"], 64, "pass the command as separate arguments"),
        (["/"], 64, "'/' is a directory, not a program"),
        ([os.path.abspath(__file__)], 64, "is not executable"),
    ],
    ids=["dishonest", "undescribed", "module", "wrapped", "program", "quoted", "directory", "script"],
)
def test_untestable_command_is_reported_immediately(
    tmp_path: Path,
    node: list[str],
    status: int,
    said: str,
    capfd: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    out = tmp_path / "out"
    with marked(monkeypatch) as mark:
        try:
            ended = main(["run", "E-01", "--scale", scale_for(node), f"--out={out}", "--", *node])
        except SystemExit as stop:
            ended = stop.code  # The suite always exits with an int.
        assert leaked_processes(mark) == []
    printed = capfd.readouterr()
    assert (ended, printed.out) == (status, "")
    assert said in printed.err
    assert all(line.startswith("conformance: ") for line in printed.err.splitlines())
    assert not out.exists()


@pytest.mark.extended
@pytest.mark.parametrize(
    ("name", "got"),
    [
        ("never_ready", "got silence (flush standard output, or raise --scale if it starts slowly)"),
        ("exits_at_once", "got exit status 3"),
    ],
)
def test_a_node_that_does_not_start_is_not_waited_for_in_every_case(
    tmp_path: Path, name: str, got: str, capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    out = tmp_path / "out"
    out.mkdir()
    (out / "results.json").write_text("of a run before this one")
    with marked(monkeypatch) as mark:
        assert main(["run", "--scale", scale_for([name]), f"--out={out}", "--", *fake_node(name)]) == 1
        assert leaked_processes(mark) == []
    printed = capfd.readouterr()
    assert printed.out == ""
    assert "expected a READY line" in printed.err and got in printed.err
    assert "no case ran; `conformance explain LAUNCH-2`" in printed.err
    assert list(out.iterdir()) == []


STARTS: Final = {
    where: f"import os, sys, signal as s; s.signal(s.SIGINT, s.{how}); os.execv(sys.argv[1], sys.argv[1:])"
    for where, how in (("foreground", "SIG_DFL"), ("background", "SIG_IGN"))
}
"""Wrappers that start a command as a shell would. In the background, SIGINT is ignored."""


@contextmanager
def endless_run(
    out: Path, mark: Mark, workers: str, where: str = "foreground"
) -> Iterator[subprocess.Popen[str]]:
    """Start the suite and yield its process once it is stuck in R-25, waiting for a node that never leads."""
    options = ("--workers", workers, "--scale", "5", f"--out={out}")
    command = suite("run", "E-01", "R-25", *options, "--", *fake_node("ignores_sigterm"))
    with subprocess.Popen(
        [sys.executable, "-c", STARTS[where], *command],
        env=mark.environment,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        start_new_session=True,
    ) as process:
        trace = out / "cases" / "R-25" / "wire.jsonl"
        until(lambda: trace.exists() and '"from": "n1"' in trace.read_text(), "a word of the node")
        yield process


@pytest.mark.slow
@pytest.mark.parametrize(
    ("where", "workers", "number"),
    [
        ("foreground", "2", signal.SIGINT),
        ("background", "1", signal.SIGTERM),
        ("background", "2", signal.SIGTERM),
        ("background", "2", signal.SIGKILL),
    ],
)
@pytest.mark.timeout(120)
def test_interrupted_run_leaks_no_process_and_keeps_partial_results(
    tmp_path: Path, where: str, workers: str, number: signal.Signals
) -> None:
    with marked() as mark:
        with endless_run(tmp_path, mark, workers, where) as process:
            assert any("ignores_sigterm" in command for command in leaked_processes(mark))
            if number == signal.SIGINT:
                os.killpg(process.pid, number)  # A terminal signals the whole process group.
            else:
                process.send_signal(number)
            out, err = process.communicate(timeout=30)
        until(lambda: not leaked_processes(mark), "the end of all processes", 10)
    assert process.returncode == (-9 if number == signal.SIGKILL else 130)
    assert json.loads((tmp_path / "cases" / "R-25" / "case.json").read_text())["outcome"] is None
    if number != signal.SIGKILL:
        assert "conformance: interrupted after" in err
        assert "Traceback" not in out + err
        assert json.loads((tmp_path / "results.json").read_text())["verdict"] == "interrupted"


@pytest.mark.slow
@pytest.mark.timeout(120)
def test_killed_worker_is_reported_as_a_suite_error(tmp_path: Path) -> None:
    with marked() as mark:
        with endless_run(tmp_path, mark, "2") as process:
            for worker in (tmp_path / ".work").glob("*.worker"):
                os.kill(int(worker.stem), signal.SIGKILL)
            # xdist starts replacement workers, which have no cases left to run.
            out, err = process.communicate(timeout=60)
        assert leaked_processes(mark) == []
    assert process.returncode == 3
    assert "the suite failed" in out
    assert "conformance: R-25: worker 'gw" in err
    assert "had to be killed after the run: " in err


@pytest.mark.extended
def test_a_run_without_its_packages_says_what_to_install(tmp_path: Path) -> None:
    (tmp_path / "xdist.py").write_text("raise ModuleNotFoundError('No module named xdist', name='xdist')")
    path = f"{tmp_path}:{os.environ.get('PYTHONPATH', '')}"
    ended = conformance_run(tmp_path, ["E-01"], fake_node("deaf"), PYTHONPATH=path)
    assert (ended.status, ended.out) == (3, "")
    assert ended.err == "conformance: not installed: pytest-xdist; pip install pytest-xdist\n"


@pytest.mark.slow
def test_no_unexpected_skips_names_a_case_that_did_not_run(tmp_path: Path) -> None:
    ended = conformance_run(tmp_path, ["E-01", "R-14"], fake_node("always_grants"), "--no-unexpected-skips")
    assert ended.status == 2
    assert "conformance: R-14 did not run, but the baseline requires it: SKIP" in ended.err
