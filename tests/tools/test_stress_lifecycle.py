"""Tests that the stress workload `lifecycle` detects each kind of wrong data."""

from pathlib import Path

import pytest

from stress.lifecycle.deployment import Deployment
from stress.lifecycle.history import (
    Cut,
    Stored,
    Write,
    check_charged_by,
    check_complete,
    check_prefix,
    check_statement,
    check_time,
    check_window,
    unpaid_orders,
)
from stress.lifecycle.run import FAULTY_CLEANUP
from stress.lifecycle.shop.actors import OrderRow, Statement
from stress.nodes import CheckError

FIRST = Write("ann", 0, cents=5, began=10, transaction_time=11, acknowledged=12)
SECOND = Write("bob", 0, cents=7, began=20, transaction_time=21, acknowledged=22)
THIRD = Write("ann", 1, cents=3, began=30, transaction_time=31, acknowledged=32)
UNANSWERED = Write("bob", 1, cents=9, began=40)
HISTORY = {"ann": [FIRST, THIRD], "bob": [SECOND, UNANSWERED]}

PAID = OrderRow(0, cents=5, timer_firings=1, charged_by=["payments"])
UNPAID = OrderRow(1, cents=3, timer_firings=1, charged_by=[])


@pytest.mark.parametrize(
    ("ann", "bob", "until"),
    [
        (Stored(1, {0: 5}), Stored(1, {0: 7}), 21),
        (Stored(2, {0: 5, 1: 3}), Stored(1, {0: 7}), 50),
        (Stored(2, {0: 5, 1: 3}), Stored(2, {0: 7, 1: 9}), 50),
    ],
    ids=["to an earlier time", "without the unanswered write", "with the unanswered write"],
)
def test_an_exact_restore_passes(ann: Stored, bob: Stored, until: float) -> None:
    check_time(check_prefix(HISTORY, {"ann": ann, "bob": bob}), until)


@pytest.mark.parametrize(
    ("ann", "bob", "message"),
    [
        (Stored(1, {}), Stored(1, {0: 7}), r"ann has missing or wrong prices for \[0\]"),
        (Stored(1, {0: 6}), Stored(1, {0: 7}), r"ann has missing or wrong prices for \[0\]"),
        (Stored(1, {0: 5, 1: 3}), Stored(1, {0: 7}), r"ann has missing or wrong prices for \[1\]"),
        (Stored(3, {}), Stored(1, {0: 7}), "has 3 writes, but only 2 were sent"),
        (Stored(2, {0: 5, 1: 3}), Stored(0, {}), "but lacks the earlier"),
    ],
    ids=["missing order", "wrong price", "half a transaction", "duplicate write", "hole"],
)
def test_data_that_is_not_a_prefix_fails(ann: Stored, bob: Stored, message: str) -> None:
    with pytest.raises(CheckError, match=message):
        check_prefix(HISTORY, {"ann": ann, "bob": bob})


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


def test_only_unanswered_writes_may_be_missing_without_a_disaster() -> None:
    check_complete(Cut([FIRST], [UNANSWERED]))
    with pytest.raises(CheckError, match="lacks the acknowledged"):
        check_complete(Cut([FIRST], [SECOND]))


def test_a_disaster_may_lose_only_the_writes_of_the_window() -> None:
    cut = Cut([FIRST, SECOND], [THIRD, UNANSWERED])
    assert check_window(cut, moment=42) == 10
    with pytest.raises(CheckError, match=r"16\.0 s behind"):
        check_window(cut, moment=48)


@pytest.mark.parametrize(
    ("orders", "indexed", "message"),
    [
        ([PAID], [], "unique index"),
        ([PAID], ["ann-0", "ann-1"], "unique index"),
        ([OrderRow(0, 5, timer_firings=2, charged_by=[])], ["ann-0"], "too often"),
        ([OrderRow(0, 5, timer_firings=1, charged_by=["payments"] * 2)], ["ann-0"], "too often"),
    ],
    ids=["missing entry", "stale entry", "timer fired twice", "job reported twice"],
)
def test_a_wrong_index_timer_or_job_fails(orders: list[OrderRow], indexed: list[str], message: str) -> None:
    with pytest.raises(CheckError, match=message):
        check_statement("ann", Statement(1, orders, indexed))


def test_a_job_must_have_run_on_the_expected_worker() -> None:
    statements = {"ann": Statement(2, [PAID, UNPAID], ["ann-0", "ann-1"])}
    assert unpaid_orders(statements) == [("ann", 1)]
    check_charged_by(statements, [("ann", 0)], "payments")
    with pytest.raises(CheckError, match="expected stand-in to charge"):
        check_charged_by(statements, [("ann", 0)], "stand-in")
    with pytest.raises(CheckError, match="no order"):
        check_charged_by(statements, [], "payments")


def test_the_edits_of_the_releases_apply_to_the_application(tmp_path: Path) -> None:
    deployment = Deployment(tmp_path)
    deployment.build_release("faulty", FAULTY_CLEANUP)
    with pytest.raises(CheckError, match="does not contain"):
        deployment.build_release("stale", {"class Invoice(": ""})
