"""Tests that the stress workload `indexes` detects each kind of wrong answer."""

from __future__ import annotations

import pytest

from stress.indexes.actors import Details, Listing
from stress.indexes.model import check_listing
from stress.nodes import CheckError

TICKETS = {"b": Details(0, "1", ("urgent", "bug")), "a": Details(0, "2", ())}
CODES = [("1", "b"), ("2", "a")]
LABELS = [("bug", "b"), ("urgent", "b")]


def test_the_right_listing_passes() -> None:
    check_listing(0, Listing(CODES, LABELS), TICKETS)


@pytest.mark.parametrize(
    ("listing", "message"),
    [
        (Listing(CODES[:1], LABELS), r"by_code .* missing: \[\('2', 'a'\)\]"),
        (Listing(CODES, [("bug", "a"), *LABELS]), r"by_label .* stale: \[\('bug', 'a'\)\]"),
        (Listing(CODES, LABELS[:1] + LABELS), "by_label .* has 3 entries and should have 2"),
        (Listing(CODES[::-1], LABELS), "by_code .* in sorted order"),
    ],
    ids=["missing", "stale", "repeated", "out of order"],
)
def test_a_wrong_listing_fails(listing: Listing, message: str) -> None:
    with pytest.raises(CheckError, match=message):
        check_listing(0, listing, TICKETS)
