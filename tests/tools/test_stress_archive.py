"""Tests that the stress workload `archive` detects each kind of wrong restore."""

from __future__ import annotations

import pytest

from stress.archive.history import Cut, Restored, Write, check_prefix, check_time
from stress.nodes import CheckError

FIRST = Write(0, 0, cents=5, began=10, transaction_time=11, acknowledged=12)
SECOND = Write(1, 0, cents=7, began=20, transaction_time=21, acknowledged=22)
DELETION = Write(0, 1, cents=None, began=30, transaction_time=31, acknowledged=32)
UNANSWERED = Write(1, 1, cents=9, began=40)
HISTORY = {0: [FIRST, DELETION], 1: [SECOND, UNANSWERED]}


@pytest.mark.parametrize(
    ("first", "second", "until"),
    [
        (Restored(1, {0: 5}), Restored(1, {0: 7}), 21),
        (Restored(2, {}), Restored(1, {0: 7}), 50),
        (Restored(2, {}), Restored(2, {0: 7, 1: 9}), 50),
    ],
    ids=["before the deletion", "without the unanswered write", "with the unanswered write"],
)
def test_an_exact_restore_passes(first: Restored, second: Restored, until: float) -> None:
    check_time(check_prefix(HISTORY, {0: first, 1: second}), until)


@pytest.mark.parametrize(
    ("first", "second", "message"),
    [
        (Restored(1, {}), Restored(1, {0: 7}), r"customer 0 has the wrong orders \[0\]"),
        (Restored(2, {0: 5}), Restored(1, {0: 7}), r"customer 0 has the wrong orders \[0\]"),
        (Restored(3, {}), Restored(1, {0: 7}), "has 3 writes, but only 2 were sent"),
        (Restored(2, {}), Restored(0, {}), "but lacks the earlier"),
    ],
    ids=["missing order", "half a deletion", "duplicate write", "hole"],
)
def test_a_restore_that_is_not_a_prefix_fails(first: Restored, second: Restored, message: str) -> None:
    with pytest.raises(CheckError, match=message):
        check_prefix(HISTORY, {0: first, 1: second})


@pytest.mark.parametrize(
    ("cut", "until", "message"),
    [
        (Cut([SECOND], []), 20.999, "has the later"),
        (Cut([UNANSWERED], []), 38, "has the later"),
        (Cut([], [SECOND]), 21, "lacks the earlier"),
    ],
    ids=["late by the cluster's clock", "late by the client's clock", "early"],
)
def test_a_restore_to_another_time_fails(cut: Cut, until: float, message: str) -> None:
    with pytest.raises(CheckError, match=message):
        check_time(cut, until)
