"""`python tools/stress`: its plans, its checks, and a short run of each workload."""

from __future__ import annotations

import os
import shlex
import subprocess
import sys
from collections import Counter
from collections.abc import Callable, Iterator
from itertools import islice
from pathlib import Path
from zlib import crc32

import pytest

from conformance.history.operation import Operation, write_history
from stress import cli
from stress.actors import run as actors
from stress.load import run as load
from stress.members import run as members
from stress.members.checks import History, Journals, longest_pause
from stress.members.node import Banks
from stress.members.plan import draw_plan
from stress.nodes import CheckError
from stress.rounds import Rounds
from stress.transfers import run as transfers
from stress.transfers.checks import Books
from stress.transfers.node import Transfer
from tests.support import ROOT

PLANS: dict[str, Callable[[int], Iterator[object]]] = {
    "members": draw_plan,
    "actors": actors.draw_plan,
    "transfers": transfers.draw_plan,
    "load": lambda seed: load.draw_plan(seed, 30)[1],
}


@pytest.mark.parametrize("workload", cli.WORKLOADS)
def test_a_seed_always_gives_the_same_faults(workload: str) -> None:
    first, again, other = (list(islice(PLANS[workload](seed), 50)) for seed in (1, 1, 2))
    assert first == again != other


def short_run(folder: Path, arguments: str, plan: Iterator[object], rounds: int) -> str:
    """The output of a run. It has passed its checks, and its faults were those that this process has drawn."""
    command = [sys.executable, str(ROOT / "tools" / "stress"), *arguments.split(), "--busy"]
    command += ["--rounds", str(rounds), "--keep", str(folder)]
    hashes = os.environ | {"PYTHONHASHSEED": "random"}
    ended = subprocess.run(command, env=hashes, capture_output=True, text=True, check=False)
    assert (ended.returncode, ended.stderr) == (0, ""), ended.stdout
    expected = [f"round {number}: {planned}" for number, planned in enumerate(islice(plan, rounds), 1)]
    assert [line for line in ended.stdout.splitlines() if line.startswith("round ")] == expected
    return ended.stdout


@pytest.mark.slow
@pytest.mark.processes
def test_a_short_run_of_members_passes(tmp_path: Path) -> None:
    assert "kill" in short_run(tmp_path, "members --seed 0", draw_plan(0), rounds=2)


@pytest.mark.slow
@pytest.mark.processes
def test_a_short_run_of_actors_passes(tmp_path: Path) -> None:
    printed = short_run(tmp_path, "actors --seed 1 --pause 2", actors.draw_plan(1, 2), rounds=2)
    assert "'unreachable': " in printed


@pytest.mark.slow
@pytest.mark.processes
def test_a_short_run_of_transfers_passes(tmp_path: Path) -> None:
    """ACTOR-57, ACTOR-58, ACTOR-62. Four rounds have each kind of fault."""
    printed = short_run(tmp_path, "transfers --seed 1 --pause 0.5", transfers.draw_plan(1, 0.5), rounds=4)
    assert all(fault in printed for fault in transfers.Fault)


@pytest.mark.slow
@pytest.mark.processes
def test_a_short_run_of_load_passes(tmp_path: Path) -> None:
    """The patterns for the logs also match what real nodes write: an election, and the loss of a node."""
    arguments = "load --seed 1 --pause 1 --state 2 --rate 50 --snapshot-seconds 1 --disk 50"
    short_run(tmp_path, arguments, load.draw_plan(1, 1)[1], rounds=1)
    found = "\n".join(load.false_suspicions(tmp_path, [], since=0))
    assert "leading in term" in found and "lost node" in found


@pytest.mark.parametrize("error", [CheckError("a command is lost"), TimeoutError("no answer")])
def test_a_failed_run_prints_the_command_that_repeats_its_faults(
    error: Exception, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """With the seed that was drawn, and with rounds instead of seconds."""
    runs: list[list[object]] = []

    async def fail_in_round_three(_: Path, plan: Iterator[object], **options: object) -> None:
        runs.append([*islice(plan, 3), options])
        raise error

    monkeypatch.setattr(members, "run", fail_in_round_three)
    monkeypatch.setattr("logging.basicConfig", lambda **_: None)
    assert cli.main(["members", "--seconds=999", "--memory", "--keep", str(tmp_path / "first")]) == 1
    printed = capsys.readouterr().out
    assert str(error) in printed
    replay = shlex.split(printed.partition("replay it with: tools/dev run python tools/stress ")[2])
    assert replay == ["members", "--memory", "--seed", replay[3], "--rounds", "3"]
    assert cli.main([*replay, "--keep", str(tmp_path / "again")]) == 1
    assert runs == [runs[0], runs[0]]


def test_a_number_of_rounds_replaces_the_time() -> None:
    assert list(Rounds(seconds=0, count=None).take("abc")) == []
    assert list(Rounds(seconds=0, count=2).take("abc")) == ["a", "b"]


def test_a_plan_never_loses_the_disks_of_a_majority() -> None:
    """Such a cluster is lost for good."""
    voters = frozenset({"n1", "n2", "n3"})
    for planned in islice(draw_plan(3), 1000):
        assert 2 * len(voters - planned.wiped) > len(voters)
        assert planned.add == planned.voters - (voters - planned.wiped)
        voters = planned.voters


def write_journal(folder: Path, name: str, history: str, *, before: str = "") -> None:
    """Writes one run, for example "2a 3b" for two commands at the indexes 2 and 3.

    "3-" is a snapshot at index 3 with the commands in `before`. At last, the process is killed while it writes.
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
        ("2a 3b 5c", "2a 3b 5c", "", None),
        ("2a 3b 5c", "3- 5c", "ab", None),
        ("2a 3b 5c", "3- 5c", "a", "n2.journal has another history up to index 3 than others"),
        ("2a 3b 5c", "2a 3x", "", "n2.journal has x at index 3, others have b"),
        ("2a 3b 5c", "2a 5c", "", "n2.journal has another history up to index 5 than others"),
        ("2a 3b 5c", "2a 3b 5c 6b", "", "b was applied at indexes 3 and 6"),
        ("2a 3b 4d", "2a 3b 5c", "", "a command before index 5 is lost"),
        ("2a 3b", "2a 3b", "", "1 acknowledged commands are lost, such as c"),
    ],
)
def test_a_difference_between_two_nodes_is_found(
    tmp_path: Path, first: str, second: str, before: str, violation: str | None
) -> None:
    """COMMIT-3."""
    write_journal(tmp_path, "n1", first)
    write_journal(tmp_path, "n2", second, before=before)
    journals = Journals(tmp_path)
    journals.read()
    journals.check(["a", "c"], until=8)
    assert journals.violations[:1] == ([violation] if violation is not None else [])


def test_a_history_joins_the_clients_of_all_nodes(tmp_path: Path) -> None:
    """SESSION-2: the second client must count the increment of the first."""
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


def test_a_bank_reports_lost_money() -> None:
    """It counts its transfers, and a wrong total is no count."""
    banks = Banks()
    assert banks.get("a") is None
    assert banks.apply({"op": "incr", "key": "a", "transfer": [0, 1, 30]}) == 1
    copy = Banks()
    copy.restore(banks.snapshot())
    assert copy.get("a") == 1
    copy.restore(banks.snapshot().replace(b"70", b"60"))
    assert copy.get("a") == "a total of 490 after 1 transfers"


@pytest.mark.parametrize(
    ("answer", "balances", "steps", "charges", "difference"),
    [
        (True, (70, 130), "debit timer credit", "a a", None),
        (None, (70, 130), "debit timer credit", "a", None),
        (None, (100, 100), "", "", None),
        (True, (100, 100), "", "", "the debit of transfer 7 happened 0 times"),
        (False, (70, 130), "debit timer credit", "a", "the debit of transfer 7 happened 1 times"),
        (None, (70, 100), "debit timer", "a", "the total is 170"),
        (True, (80, 120), "debit timer credit", "a", "account 0 has 80"),
        (True, (70, 130), "debit timer timer credit", "a", "the timer of transfer 7 happened 2 times"),
        (True, (70, 130), "debit credit", "a", "the timer of transfer 7 happened 0 times"),
        (True, (70, 130), "debit timer credit", "", "charged with 0 ids"),
        (True, (70, 130), "debit timer credit", "a b", "charged with 2 ids"),
        (None, (100, 100), "", "a", "charged with 1 ids"),
    ],
)
def test_a_wrong_step_of_a_transfer_is_found(
    answer: bool | None, balances: tuple[int, int], steps: str, charges: str, difference: str | None
) -> None:
    books = Books()
    books.answers[Transfer(7, source=0, target=1, amount=30, delay=1.0)] = answer
    source = Counter((step, 7) for step in steps.split() if step != "credit")
    target = Counter((step, 7) for step in steps.split() if step == "credit")
    lines = [f"7 {delivery}" for delivery in charges.split()]
    found = books.differences([(balances[0], source), (balances[1], target)], lines)
    assert found == [] if difference is None else difference in found[0]


def test_more_tasks_or_memory_are_found() -> None:
    before = {"tasks": 200, "memory": 40 << 20}
    actors.check_growth(before, {"tasks": 250, "memory": 50 << 20})
    for more in ({"tasks": 400}, {"memory": 80 << 20}):
        with pytest.raises(CheckError, match="grows"):
            actors.check_growth(before, before | more)


def test_a_lost_write_and_another_state_are_found() -> None:
    good = {"state": [1, 2], "sequences": (5).to_bytes(8) + (7).to_bytes(8)}
    assert load.differences({"n1": good, "n2": good}, [5, 6]) == []
    assert load.differences({"n1": good}, [5, 8]) == ["n1 lacks 1 commands that were acknowledged"]
    assert "the states differ" in load.differences({"n1": good, "n2": good | {"state": [1, 3]}}, [5, 7])[0]


LOG = """\
90.000 INFO n1: leading in term 1
101.000 INFO accepted node n2 (raft lane)
102.000 INFO lost node n2
111.000 INFO lost node n3
120.000 INFO lost node client
130.000 WARNING node n2 has been silent for 5.1 s
140.000 WARNING n1: stepping down in term 1: no majority answers
150.000 INFO lost node n3 (3 more such lines in 300 s)
"""


def test_only_a_killed_node_may_be_considered_dead(tmp_path: Path) -> None:
    (tmp_path / "n1.log").write_text(LOG, encoding="utf-8")
    for name in ("n2", "n3"):
        (tmp_path / f"{name}.log").touch()
    found = load.false_suspicions(tmp_path, [load.Outage("n3", 110.0, 115.0)], since=100.0)
    assert [line.split()[1] for line in found] == ["102.000", "130.000", "140.000", "150.000"]
