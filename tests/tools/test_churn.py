"""The parts of `tools/churn.py` that decide: its plan, and the checks of what the nodes and clients wrote."""

from __future__ import annotations

from itertools import islice
from pathlib import Path
from zlib import crc32

import pytest
from churn_history import History, longest_pause
from churn_journals import Journals
from churn_machines import Banks
from churn_plan import draw_plan

from conformance.history.operation import Operation, write_history


def test_a_seed_gives_always_the_same_plan() -> None:
    first, again, other = (list(islice(draw_plan(seed), 50)) for seed in (1, 1, 2))
    assert first == again != other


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
    ("first", "second", "before", "fault"),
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
    tmp_path: Path, first: str, second: str, before: str, fault: str | None
) -> None:
    """COMMIT-3."""
    write_journal(tmp_path, "n1", first)
    write_journal(tmp_path, "n2", second, before=before)
    journals = Journals(tmp_path)
    journals.read()
    journals.check(["a", "c"], until=8)
    assert journals.faults[:1] == ([fault] if fault is not None else [])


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


def test_a_bank_tells_when_money_is_lost() -> None:
    """It counts its transfers, and a wrong total is no count."""
    banks = Banks()
    assert banks.get("a") is None
    assert banks.apply({"op": "incr", "key": "a", "transfer": [0, 1, 30]}) == 1
    copy = Banks()
    copy.restore(banks.snapshot())
    assert copy.get("a") == 1
    copy.restore(banks.snapshot().replace(b"70", b"60"))
    assert copy.get("a") == "a total of 490 after 1 transfers"
