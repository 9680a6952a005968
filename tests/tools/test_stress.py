"""Tests of the stress tool's fault plans and consistency checks, and short runs of it."""

import os
import shlex
import subprocess
import sys
from collections import Counter
from collections.abc import Iterator
from itertools import islice
from pathlib import Path
from zlib import crc32

import pytest

from conformance.history.operation import Operation, write_history
from stress import cli
from stress.nodes import CheckError
from stress.rounds import Rounds
from stress.transfers import run as transfers
from stress.transfers.accounts import Transfer
from stress.transfers.books import Books
from stress.transfers.checks import History, Journals, Lines, growth, longest_pause, suspicions
from stress.transfers.plan import Fault, draw_plan
from tests.support import ROOT

SEED = 489
ROUNDS = 3


def test_a_seed_always_gives_the_same_faults() -> None:
    first, again, other = (list(islice(draw_plan(seed), 50)) for seed in (1, 1, 2))
    assert first == again != other


def test_the_short_run_has_each_kind_of_change() -> None:
    plan = list(islice(draw_plan(SEED), ROUNDS))
    for change in ("add", "learn", "remove", "wiped", "leader", "deploys"):
        assert any(getattr(planned, change) for planned in plan), change
    assert {planned.fault for planned in plan if planned.down} >= {Fault.KILL, Fault.PAUSE}


@pytest.mark.slow
@pytest.mark.processes
def test_a_short_run_passes(tmp_path: Path) -> None:
    """[ACTOR-57, ACTOR-58, ACTOR-62, ACTOR-80, ACTOR-81] The run injects the faults that its seed
    determines.
    """
    command = [sys.executable, str(ROOT / "tools" / "stress"), "transfers", "--seed", str(SEED), "--busy"]
    command += ["--rounds", str(ROUNDS), "--keep", str(tmp_path)]
    hashes = os.environ | {"PYTHONHASHSEED": "random"}
    ended = subprocess.run(command, env=hashes, capture_output=True, text=True, check=False)
    assert (ended.returncode, ended.stderr) == (0, ""), ended.stdout
    expected = [
        f"round {number}: {planned}" for number, planned in enumerate(islice(draw_plan(SEED), ROUNDS), 1)
    ]
    assert [line for line in ended.stdout.splitlines() if line.startswith("round ")] == expected
    found = "\n".join(suspicions(Lines(tmp_path, "n?.log")))
    assert "leading in term" in found and "lost node" in found, "the log patterns no longer match real output"


@pytest.mark.parametrize("error", [CheckError("a command is lost"), TimeoutError("no answer")])
def test_a_failed_run_prints_the_command_that_repeats_its_faults(
    error: Exception, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """The printed replay command has the randomly chosen seed, and a number of rounds instead of a duration."""
    runs: list[list[object]] = []

    async def fail_in_round_three(_: Path, plan: Iterator[object], **options: object) -> None:
        runs.append([*islice(plan, 3), options])
        raise error

    monkeypatch.setattr(transfers, "run", fail_in_round_three)
    monkeypatch.setattr("logging.basicConfig", lambda **_: None)
    assert cli.main(["transfers", "--seconds=999", "--memory", "--keep", str(tmp_path / "first")]) == 1
    printed = capsys.readouterr().out
    assert str(error) in printed
    replay = shlex.split(printed.partition("replay it with: tools/dev run python tools/stress ")[2])
    assert replay == ["transfers", "--memory", "--seed", replay[3], "--rounds", "3"]
    assert cli.main([*replay, "--keep", str(tmp_path / "again")]) == 1
    assert runs == [runs[0], runs[0]]


def test_a_number_of_rounds_replaces_the_time() -> None:
    assert list(Rounds(seconds=0, count=None).take("abc")) == []
    assert list(Rounds(seconds=0, count=2).take("abc")) == ["a", "b"]


def test_a_plan_never_loses_the_disks_of_a_majority() -> None:
    """A cluster that loses a majority of its disks cannot recover, so no plan may wipe that many."""
    voters = frozenset({"n1", "n2", "n3"})
    for planned in islice(draw_plan(3), 1000):
        assert 2 * len(voters - planned.wiped) > len(voters)
        assert planned.add == planned.voters - (voters - planned.wiped)
        voters = planned.voters


def write_journal(folder: Path, name: str, history: str, *, before: str = "") -> None:
    """Write a node's journal of applied commands, ending in a torn line as if the process had been killed.

    In `history`, "1a 2b" means that commands a and b were applied at indexes 1 and 2. "2-" means that a
    snapshot was restored at index 2, containing the commands in `before`.
    """
    checksum = 0
    for command in before:
        checksum = crc32(command.encode(), checksum)
    text = ""
    for index, command in ((item[:-1], item[-1]) for item in history.split()):
        checksum = checksum if command == "-" else crc32(command.encode(), checksum)
        text += f"{index} {checksum} {command.replace('-', 'restored')}\n"
    (folder / f"{name}.journal").write_text(text + "9 12", encoding="ascii")


@pytest.mark.parametrize(
    ("first", "second", "before", "violation"),
    [
        ("1a 2b 3c", "1a 2b 3c", "", None),
        ("1a 2b 3c", "2- 3c", "ab", None),
        ("1a 2b 3c", "2- 3c", "ba", "n2.journal differs from other journals at or before command 2"),
        ("1a 2b 3c", "1a 2c", "", "n2.journal has c as command 2, others have b"),
        ("1a 2b 3c", "1a 2b 3c 4b", "", "b was applied as commands 2 and 4"),
    ],
)
def test_a_difference_between_two_nodes_is_found(
    tmp_path: Path, first: str, second: str, before: str, violation: str | None
) -> None:
    """[COMMIT-3]"""
    write_journal(tmp_path, "n1", first)
    write_journal(tmp_path, "n2", second, before=before)
    journals = Journals(tmp_path)
    (tmp_path / "n1.acknowledged").write_text("a\nlost\n", encoding="ascii")
    assert journals.missing(journals.take_acknowledged()) == ["lost"]
    assert journals.violations[:1] == ([violation] if violation is not None else [])


def test_a_history_joins_the_clients_of_all_nodes(tmp_path: Path) -> None:
    """[SESSION-2] The second client's result must include the increment that the first made on another node."""
    first = Operation(1, "incr", "counter-1", 1, 1.0, None, "unknown")
    ended = Operation(1, "incr", "counter-1", 1, 1.0, 2.0, "ok", 1)
    later = Operation(2, "incr", "counter-1", 1, 4.0, 5.0, "ok", 1)
    write_history([first, ended], tmp_path / "n1.1.history")
    write_history([later], tmp_path / "n2.2.history")
    history = History(tmp_path)
    assert history.take_ended() == [ended]
    assert history.latest(2) == 4.0
    assert longest_pause([ended, later], since=1.5) == 3.0
    assert "client 2: incr counter-1 1 = 1 is impossible" in (history.violation(seconds=9) or "")


@pytest.mark.parametrize(
    ("answer", "balances", "steps", "charges", "difference"),
    [
        (True, (70, 130), "debit receipt timer credit", "a a", None),
        (None, (70, 130), "debit receipt timer credit", "a", None),
        (None, (100, 100), "", "", None),
        (True, (100, 100), "", "", "the debit of transfer 7 happened 0 times"),
        (False, (70, 130), "debit receipt timer credit", "a", "the debit of transfer 7 happened 1 times"),
        (None, (70, 100), "debit receipt timer", "a", "the total is 170"),
        (True, (80, 120), "debit receipt timer credit", "a", "account 0 has 80"),
        (True, (70, 130), "debit receipt timer timer credit", "a", "the timer of transfer 7 happened 2 times"),
        (True, (70, 130), "debit timer credit", "a", "the receipt of transfer 7 happened 0 times"),
        (True, (70, 130), "debit receipt credit", "a", "the timer of transfer 7 happened 0 times"),
        (True, (70, 130), "debit receipt timer credit", "", "charged with 0 ids"),
        (True, (70, 130), "debit receipt timer credit", "a b", "charged with 2 ids"),
        (None, (100, 100), "", "a", "charged with 1 ids"),
    ],
)
def test_audit_detects_an_incorrect_transfer_step(
    answer: bool | None, balances: tuple[int, int], steps: str, charges: str, difference: str | None
) -> None:
    books = Books()
    books.answers[Transfer(7, source=0, target=1, amount=30, delay=1.0)] = answer
    source = Counter((step, 7) for step in steps.split() if step != "credit")
    target = Counter((step, 7) for step in steps.split() if step == "credit")
    lines = [f"7 {job}" for job in charges.split()]
    found = books.differences([(balances[0], source), (balances[1], target)], lines)
    assert found == [] if difference is None else difference in found[0]


def test_excessive_growth_in_tasks_or_memory_is_detected() -> None:
    before = {"tasks": 200, "memory": 40 << 20}
    assert growth(before, {"tasks": 250, "memory": 50 << 20}) is None
    assert growth(before, before | {"tasks": 400}) == "200 tasks and 40 MiB grew to 400 tasks and 40 MiB"
    assert growth(before, before | {"memory": 80 << 20}) is not None


LOG = """\
90.000 INFO n1: leading in term 1
101.000 INFO accepted node n2 (raft lane)
102.000 INFO lost node n2
120.000 INFO lost node client
130.000 WARNING node n2 has been silent for 5.1 s
140.000 WARNING n1: stepping down in term 1: no majority answers
"""


def test_suspected_member_failures_are_found_in_the_logs(tmp_path: Path) -> None:
    (tmp_path / "n1.log").write_text(LOG, encoding="utf-8")
    found = suspicions(Lines(tmp_path, "*.log"))
    assert [line.split()[1] for line in found] == ["90.000", "102.000", "130.000", "140.000"]
