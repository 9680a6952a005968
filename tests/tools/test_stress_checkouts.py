"""Tests of `python tools/stress checkouts`: short runs, and the audit of their results."""

from __future__ import annotations

import subprocess
import sys
from collections import Counter
from collections.abc import Callable
from dataclasses import astuple, replace
from itertools import islice
from pathlib import Path

import pytest

from shop import Checkout, Summary
from stress.checkouts.books import Books, Inventory, Parcel, Payment
from stress.checkouts.run import KILL_PROBABILITIES, draw_plan
from tests.support import ROOT

SEED = 94
ROUNDS = 2

DELIVERED = Summary("ann", "delivered", 1.0, "", "")
CANCELLED = replace(DELIVERED, status="cancelled")


def short_run(folder: Path, *options: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, str(ROOT / "tools" / "stress"), "checkouts", *options]
    command += ["--seed", str(SEED), "--rounds", str(ROUNDS), "--keep", str(folder)]
    return subprocess.run(command, capture_output=True, text=True, check=False)


@pytest.mark.slow
@pytest.mark.processes
def test_a_short_run_passes(tmp_path: Path) -> None:
    """[ACTOR-76, ACTOR-78, ACTOR-80, ACTOR-81, ACTOR-83]"""
    victims = {victim for planned in islice(draw_plan(SEED), ROUNDS) for victim in planned.victims}
    assert victims == KILL_PROBABILITIES.keys()
    ended = short_run(tmp_path)
    assert (ended.returncode, ended.stderr) == (0, ""), ended.stdout
    assert "delivered" in ended.stdout and "cancelled" in ended.stdout


@pytest.mark.slow
@pytest.mark.processes
def test_a_short_run_finds_a_worker_that_gives_each_attempt_a_new_key(tmp_path: Path) -> None:
    ended = short_run(tmp_path, "--random-keys")
    assert ended.returncode == 1 and "is cancelled, and has the charges" in ended.stdout, ended.stdout


type Mistake = Callable[[Books, Inventory], object]

MISTAKES: dict[str, Mistake] = {
    "1 is delivered, and has the charges []": lambda books, _: books.payments.pop("a"),
    "1 is delivered, and has the charges [800, 800]": lambda books, _: books.payments.update(
        c=Payment("1", 800)
    ),
    "2 is cancelled, and has the charges [9]": lambda books, _: books.payments.update(c=Payment("2", 9)),
    "3 is refused, and has the charges [9]": lambda books, _: books.payments.update(c=Payment("3", 9)),
    "1 is delivered, and has the parcels []": lambda books, _: books.parcels.pop("a"),
    "2 is cancelled, and has the parcels [(": lambda books, _: books.parcels.update(c=Parcel("2", {})),
    "2 is still paying": lambda _, shop: shop.orders.update({"2": replace(CANCELLED, status="paying")}),
    "stock/tea has 10; expected 8": lambda _, shop: shop.amounts.update({"stock/tea": 10}),
    "wallet/ann has 400; expected 399": lambda books, _: books.payments.update(a=Payment("1", 799)),
    "the copy of order 2 is None": lambda _, shop: shop.copy.pop("2"),
    "the copy of order 3 is ()": lambda _, shop: shop.copy.update({"3": ()}),
}


@pytest.mark.parametrize("difference", MISTAKES)
def test_the_audit_finds_each_mistake(difference: str) -> None:
    books = Books(
        carts=dict.fromkeys("12", Checkout("ann", {"tea": 2}, "visa", "Rome")),
        supplied=Counter({"stock/tea": 10, "wallet/ann": 500}),
        payments={"a": Payment("1", 800), "b": Payment("2", 500, is_refunded=True)},
        parcels={"a": Parcel("1", {"tea": 2}, "delivered"), "b": Parcel("2", {"tea": 2}, "recalled")},
    )
    inventory = Inventory(
        orders={"1": DELIVERED, "2": CANCELLED},
        amounts={"stock/tea": 8, "wallet/ann": 400},
        copy={"1": astuple(DELIVERED), "2": astuple(CANCELLED)},
    )
    assert not list(books.differences(inventory))
    MISTAKES[difference](books, inventory)
    assert difference in next(books.differences(inventory))
