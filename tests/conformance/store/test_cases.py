"""Each `store` case detects its bug in a toy store, and adapter errors are never blamed on the store."""

import asyncio
import json
import shlex
import signal
import subprocess
import sys
from dataclasses import replace
from pathlib import Path
from typing import Final

import pytest

from conformance.cases import load
from conformance.harness.node import prerequisites
from conformance.outcome import State
from conformance.report.text import failure
from conformance.settings import Settings
from conformance.store.node import LOG_BYTES_MAX
from conformance.suite.run import RunOptions, run_suite
from conformance.suite.runner import run_case, run_here
from tests.conformance.nodes import conformance_run, leaked_processes, marked, suite, until
from tests.support import ROOT

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.needs("namespaces")]

TOY: Final = (sys.executable, "-IS", str(Path(__file__).with_name("toy.py")))
ERROR: Final = State.HARNESS_ERROR
ONLY_THE_PRIMARY: Final = " only 0 of 10 writes were acknowledged while n1 was down\n"
"""The expected reason for `kill`. The toy store has no failover, but gives evidence for all other steps."""
OUTCOMES: Final = [
    ("V-01", "cache", State.FAIL, "DICT-1"),
    ("V-02", "early-cas", State.FAIL, "two conditional writes on one value both succeeded"),
    ("V-03", "cache-if-cut-off", State.FAIL, "DICT-1"),
    ("V-04", "cache-if-cut-off", State.FAIL, "DICT-1"),
    ("V-04", "cache-if-late", State.FAIL, "DICT-1"),
    ("V-05", "no-log", State.FAIL, "-- n1 killed"),
    ("V-06", "no-log", State.FAIL, "-- n1 killed"),
    ("V-07", "no-fsync", State.FAIL, "-- n1 power cut"),
    ("V-08", "no-fsync", State.FAIL, "syncs of files in the data directories: n1 0"),
    ("V-05", "stale-lock", State.FAIL, "wanted each node to serve again"),
    ("V-08", "unsynced-id", State.NONSTRICT, "n1 exited with status 1"),
    ("V-08", "no-cas", State.PASS, "acknowledged writes"),
    ("V-08", "dsync", State.PASS, "acknowledged writes"),
    ("V-02", "no-cas", State.SKIP, "not declared: cas"),
    ("V-01", "read-only", State.INCONCLUSIVE, "0 writes were acknowledged"),
    ("V-04", "no-cas", State.INCONCLUSIVE, "no get through n2 succeeded while n1 was paused"),
    ("V-02", "refuses-cas", State.INCONCLUSIVE, "only 0 of 60 rounds had a winner"),
    ("V-03", "no-cas", State.INCONCLUSIVE, "no put through n2 or n3 succeeded while n1 was cut off"),
    ("V-03", "no-quorum", State.FAIL, "DICT-1"),
    ("V-06", "no-cas", State.INCONCLUSIVE, "0 of 10 writes were acknowledged after the restart without n1"),
    ("V-01", "no-node", ERROR, "the port is missing"),
    ("V-01", "number", ERROR, """got the line '{"outcome": "ok", "value": 1}'"""),
    ("V-01", "empty", ERROR, "expected the value None for `get check`"),
    ("V-01", "crash", ERROR, "RuntimeError: an uncaught error"),
    ("V-01", "says-failed", ERROR, "the adapter breaks ADAPTER-3"),
    ("V-01", "helper", State.PASS, "acknowledged writes"),
    ("V-01", "name-lookups", State.PASS, "acknowledged writes"),
    ("V-01", "background", ERROR, "keep the node in the foreground"),
    ("V-01", "twice", ERROR, "expected one answer for each request"),
    ("V-05", "one-connection", State.INCONCLUSIVE, ONLY_THE_PRIMARY),
    ("V-05", "pid-file", State.INCONCLUSIVE, ONLY_THE_PRIMARY),
    ("V-09", "no-fsync", State.FAIL, "-- n1 power cut"),
    ("V-09", "cache-if-late", State.FAIL, "--mixed-schedule="),
    ("V-09", "dirty-read", State.FAIL, "get k-"),
    ("V-09", "no-cas", State.PASS, "cut 1, drop 1"),
    ("V-09", "helper", State.INCONCLUSIVE, "too few of these have happened: trip"),
    ("V-09", "pid-file", State.INCONCLUSIVE, "the schedule has no fault"),
    ("V-09", "daemon", State.INCONCLUSIVE, "does not offer these steps of the schedule: snapshot"),
    ("V-09", "cas-if-cut-off", State.FAIL, "cas k"),
    ("V-09", "cas-in-cache", State.FAIL, "cas k-"),
    ("V-09", "talkative", State.INCONCLUSIVE, "too few of these have happened: probe"),
    ("V-09", "one-connection", State.PASS, "slow 1"),
    ("V-01", "refuses-cas", State.INCONCLUSIVE, "supports cas, but every cas failed"),
    ("V-09", "no-add", ERROR, 'both "add" and "remove"'),
]
SCHEDULES: Final = {
    "no-fsync": "power a",
    "cache-if-late": "pause b; probe b",
    "dirty-read": "cut bcde a; wait 8000",
    "no-cas": "cut b ac; drop a e; pause c; probe c; kill d; slow a 20; trip a 3; wait 3000\npower abcde",
    "daemon": "snapshot a",
    "cas-if-cut-off": "cut bcde a; wait 12000",
    "cas-in-cache": "pause b; probe b",
    "talkative": "cut a bcde; probe a",
    "one-connection": "slow a 99999; wait 500" + "; turn 0" * 20_000,
    "helper": "trip b 1; wait 100",
    "pid-file": "find a abcde; wait 100",
}
"""The fault schedules that the `mixed` case runs on five nodes, of which only n1 syncs."""


RULES: Final = {
    "no-node": "ADAPTER-1", "crash": "ADAPTER-2", "says-failed": "ADAPTER-3", "no-add": "ADAPTER-4",
    "no-log": "DICT-1", "stale-lock": "DICT-2", "unsynced-id": "DICT-3",
}  # fmt: skip
"""For each rule of spec/store.md, a fault of the toy store that violates it."""


def settings_for(fault: str, out: Path) -> Settings:
    caps = frozenset({"cas"} if fault != "no-cas" else ())
    return Settings(command=(*TOY, fault), caps=caps, out=out, scale=0.5, expected_failures={})


@pytest.mark.parametrize(("id", "fault", "state", "words"), OUTCOMES, ids=lambda value: str(value)[:16])
def test_faulty_store_gets_the_expected_verdict_and_explanation(
    id: str, fault: str, state: State, words: str, tmp_path: Path
) -> None:
    settings = replace(settings_for(fault, tmp_path), mixed_nodes=5, mixed_schedule=SCHEDULES.get(fault, ""))
    outcome = run_case(load()[id], settings)
    text = failure(load()[id], outcome, width=10_000)
    assert outcome.state is state and words in text, text
    if rule := RULES.get(fault):
        assert outcome.rules == [rule] or f"breaks {rule} " in outcome.reason, text
    if state in (State.PASS, State.SKIP):
        assert not [path for path in tmp_path.glob("cases/**/*") if path.is_file()]
        return
    saved = {path.name for path in Path(outcome.artifacts).iterdir()}
    assert {"timeline.html", "history.json"} <= saved
    assert ("schedule.txt" in saved) == (id == "V-09")
    assert "times are in seconds since" in text
    timeline = Path(outcome.artifacts, "timeline.html").read_text(encoding="utf-8")
    assert ("contradict each other" in timeline) == (outcome.rules == ["DICT-1"])


def test_a_wrong_answer_does_not_hide_a_node_that_never_recovers(tmp_path: Path) -> None:
    """[DICT-1, DICT-2] The report counts the lost writes, and quotes the adapter's errors."""
    settings = replace(settings_for("no-log", tmp_path), command=(*TOY, "no-log", "stale-lock"), scale=0.2)
    outcome = run_case(load()["V-09"], replace(settings, mixed_schedule="kill abc"))
    notes = "\n".join(outcome.notes)
    assert outcome.rules == ["DICT-1"]
    assert "the last reads miss at least" in notes
    assert "DICT-2 is broken: n3 exited with status 1" in notes
    assert "n3 gave: ConnectionRefusedError" in notes
    assert "ConnectionRefusedError" in Path(outcome.artifacts, "history.json").read_text(encoding="utf-8")


@pytest.mark.parametrize(
    ("schedule", "fault", "state", "words"),
    [
        ("pause b; probe b", "cache-if-late", State.FAIL, "DICT-1"),
        ("kill a", "no-log", State.FAIL, "-- n1 killed"),
        ("power a", "no-fsync", State.FAIL, "-- n1 power cut"),
        ("power a", "no-cas", State.PASS, "acknowledged writes"),
    ],
)
def test_faults_reach_a_server_behind_a_wrapper(
    schedule: str, fault: str, state: State, words: str, tmp_path: Path
) -> None:
    """[ADAPTER-1] Each bug shows only if its fault hits the server, which is in a session of its own."""
    settings = replace(settings_for(fault, tmp_path), command=(*TOY, "wrapper", fault), mixed_schedule=schedule)
    outcome = run_case(load()["V-09"], settings)
    text = failure(load()["V-09"], outcome, width=10_000)
    assert outcome.state is state and words in text, text
    assert "exited" not in text, text


def test_store_that_starts_too_slowly_is_told_to_raise_the_scale(tmp_path: Path) -> None:
    outcome = run_case(load()["V-01"], replace(settings_for("slow-start", tmp_path), scale=0.1))
    assert outcome.state is ERROR and "raise --scale" in outcome.reason, outcome


def test_store_with_files_outside_its_data_directory_gets_no_verdict(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("TOY_FOLDER", str(tmp_path))
    for words in ("the power cut has tested nothing", "a value left over from another case"):
        outcome = run_case(load()["V-08"], settings_for("no-fsync", tmp_path))
        assert outcome.state is ERROR and words in outcome.reason, outcome


def test_failed_mixed_case_prints_a_command_that_reproduces_it(tmp_path: Path) -> None:
    outcome = run_case(load()["V-09"], settings_for("no-log", tmp_path / "first"))
    assert outcome.state is State.FAIL, outcome
    _, *arguments = shlex.split(outcome.notes[-1].removeprefix("to rerun that schedule: "))
    assert any(each.endswith("fewer.txt") for each in arguments), outcome.notes
    ended = subprocess.run(suite(*arguments), capture_output=True, encoding="utf-8")
    assert ended.returncode == 1 and "DICT-1" in ended.stdout + ended.stderr, ended


def test_a_store_with_one_copy_does_not_pass_mixed(tmp_path: Path) -> None:
    """Without replication the case is inconclusive, although the history is linearizable and the store
    recovers.
    """
    outcome = run_case(load()["V-09"], replace(settings_for("", tmp_path), mixed_seconds=1, scale=0.2))
    assert outcome.state is State.INCONCLUSIVE and "writes without n1" in outcome.reason, outcome
    assert "without n2" not in outcome.reason


def test_long_log_is_truncated_to_its_tail(tmp_path: Path) -> None:
    outcome = run_case(load()["V-01"], replace(settings_for("talkative", tmp_path), keep=True))
    log = Path(outcome.artifacts, "nodes", "n1", "stderr.txt").read_text()
    assert len(log) <= LOG_BYTES_MAX and log.startswith("[the suite") and log.endswith("of the log\n")


def test_a_case_that_runs_out_of_time_has_no_verdict(tmp_path: Path) -> None:
    async def endless(_: object) -> None:
        await asyncio.Event().wait()

    outcome = run_here(replace(load()["V-01"], run=endless, seconds=0.01), settings_for("", tmp_path), 0)
    assert outcome.state is State.INCONCLUSIVE and "did not finish" in outcome.reason


def test_every_store_case_fails_against_some_faulty_store() -> None:
    failing = {id for id, _, state, _ in OUTCOMES if state is State.FAIL}
    assert failing == {id for id, case in load().items() if case.profile == "store"}


def test_command_line_selects_store_cases_by_name_and_applies_a_baseline(tmp_path: Path) -> None:
    (baseline := tmp_path / "known.toml").write_text('[xfail]\nV-02 = "it checks too early"\n')
    options = "--profile", "store", "--expect", str(baseline)
    ended = conformance_run(tmp_path, ["contention"], [*TOY, "early-cas"], *options)
    assert ended.status == 0 and "It does not prove" in ended.err, ended
    assert json.loads((tmp_path / "results.json").read_text())["summary"] == {"XFAIL": 1}
    assert "What happened" in (tmp_path / "report.html").read_text()
    ended = conformance_run(tmp_path, ["calm"], [*TOY, "chatty"], "--profile", "store")
    assert ended.status == 3 and "got the line 'connecting'" in ended.err, ended
    assert "'calm' needs --profile store" in conformance_run(tmp_path, ["calm"], TOY).err


def test_without_namespaces_the_run_has_no_result_and_says_what_to_do(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(prerequisites, "UNSHARE", ("false",))
    monkeypatch.setitem(prerequisites._CHECKS, "namespaces", prerequisites._namespaces.__wrapped__)
    status, run = run_suite(settings_for("", tmp_path), [load()["V-01"]], RunOptions())
    assert run is not None and status == 2
    assert run.outcomes[0].state is State.INCOMPLETE and "sysctl" in run.outcomes[0].reason


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGKILL])
def test_no_process_outlives_the_suite(number: signal.Signals, tmp_path: Path) -> None:
    command = suite("run", "--profile=store", "pause", "isolate", f"--out={tmp_path}", "--", *TOY, "daemon")
    with marked() as mark, subprocess.Popen(command, env=mark.environment, stdout=subprocess.DEVNULL) as run:
        until(lambda: sum("sleep" in line for line in leaked_processes(mark)) >= 3, "nodes run")
        run.send_signal(number)
        run.wait()
        until(lambda: not leaked_processes(mark), "all processes have ended")


def test_store_adapters_stay_within_their_line_limits() -> None:
    texts = [path.read_text() for path in (ROOT / "conformance" / "adapters").glob("*.py")]
    assert len(texts) >= 3
    assert all(text.count("\n") < (120 if '"operations"' in text else 80) for text in texts)


def test_a_configuration_file_does_not_show_that_the_data_is_in_the_data_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("TOY_FOLDER", str(tmp_path))
    monkeypatch.setenv("TOY_CONFIGURATION", "toy.conf")
    outcome = run_case(load()["V-08"], settings_for("no-fsync", tmp_path))
    assert outcome.state is State.INCONCLUSIVE and "overlapped a sync in STORE_DATA" in outcome.reason, outcome
