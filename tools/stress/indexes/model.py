"""Computes what the indexes must contain from the tickets, and compares an answer with it."""

from __future__ import annotations

from collections.abc import Mapping

from stress.indexes.actors import Details, Listing
from stress.nodes import CheckError


def listing_of(tickets: Mapping[str, Details]) -> Listing:
    """Return the index entries of one team's tickets, in the order of the indexes."""
    codes = [(details.code, key) for key, details in tickets.items()]
    labels = [(label, key) for key, details in tickets.items() for label in details.labels]
    return Listing(sorted(codes), sorted(labels))


def check_listing(team: int, found: Listing, tickets: Mapping[str, Details]) -> None:
    """Raise CheckError unless `found` has exactly the entries of the team's `tickets`, in order."""
    expected = listing_of(tickets)
    indexes = (("by_code", found.codes, expected.codes), ("by_label", found.labels, expected.labels))
    for name, rows, expected_rows in indexes:
        if rows != expected_rows:
            missing = sorted(set(expected_rows) - set(rows))
            stale = sorted(set(rows) - set(expected_rows))
            raise CheckError(
                f"the index {name} is wrong for team {team}: it has {len(rows)} entries and should have "
                f"{len(expected_rows)}, in sorted order; missing: {missing[:5]}, stale: {stale[:5]}"
            )
