"""Tests that the journal checks of the stress workload `distributed` detect each kind of violation."""

import json
from pathlib import Path

import pytest

from stress.distributed.journal import Record, read_records, violations

STARTED = Record(1.0, "start", "a", process=1, instance=0, token=5, held_until=8.0)
HANDLED = STARTED._replace(time=2.0, event="message", number=0)
STOPPED = STARTED._replace(time=3.0, event="stop")


def successor(time: float, *, token: int = 6, number: int = 1) -> list[Record]:
    """Return the journal records of an actor restarting in a second process at `time` and handling a message.

    `token` is the fencing token of its lease, and `number` is the message's sequence number.
    """
    start = Record(time, "start", "a", process=2, instance=0, token=token, held_until=time + 7)
    return [start, start._replace(time=time + 0.1, event="message", number=number)]


@pytest.mark.parametrize(
    ("old", "new", "expected"),
    [
        ([STARTED, HANDLED, STOPPED], successor(3.5), []),
        ([STARTED, HANDLED], successor(8.5), []),
        ([STARTED, HANDLED, STOPPED], successor(2.5), ["overlap by 0.500 s"]),
        ([STARTED, HANDLED], successor(7.0), ["overlap by 1.000 s"]),
        ([STARTED, HANDLED, STOPPED], successor(3.5, token=5), ["did not rise"]),
        ([STARTED, HANDLED, STOPPED], successor(3.5, token=4), ["did not rise"]),
        ([STARTED, STOPPED], successor(3.5), ["never handled the messages [0]"]),
        ([STARTED, HANDLED, STOPPED], successor(3.5, number=0), ["message 0 after message 0", "messages [1]"]),
        ([], [], ["never handled the messages [0, 1]"]),
    ],
)
def test_the_journals_reveal_overlaps_stale_tokens_duplicates_and_losses(
    tmp_path: Path, old: list[Record], new: list[Record], expected: list[str]
) -> None:
    for name, records in {"old": old, "new": new}.items():
        lines = "".join(f"{json.dumps(record)}\n" for record in records)
        (tmp_path / f"{name}.journal").write_text(f"{lines}[9.0, ", encoding="utf-8")
    found = list(violations(read_records(tmp_path), {"a": {0, 1}}))
    assert len(found) == len(expected), found
    assert all(part in text for part, text in zip(expected, found, strict=True)), found
