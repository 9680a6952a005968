"""`ResultChecks`: members find out whether their results differ (REQUEST-7)."""

from __future__ import annotations

from collections.abc import Iterable

import pytest

from casty.log.divergence import RESULTS, RESULTS_MAX, SECONDS, Difference, ResultChecks
from casty.replicated.sessions import Response, Status


def member(indexes: Iterable[int], *, wrong: int = 0, status: Status = Status.OK) -> ResultChecks:
    """A member that has applied these commands; one of them has another result."""
    results = ResultChecks()
    for index in indexes:
        results.note(index, "int", Response(status, b"wrong" if index == wrong else b"%d" % index))
    return results


def check_of(leader: ResultChecks) -> bytes:
    check = leader.check_due("n1", SECONDS)
    assert check is not None
    return check


def test_the_first_result_that_differs_is_named() -> None:
    """With its index and the type of the command."""
    check = check_of(member([3, 5, 6, 8]))
    assert member([3, 5, 6, 8]).compare(check) is None
    assert member([3, 5, 6, 8], wrong=5).compare(check) == Difference(5, "int", "n1")


@pytest.mark.parametrize("known", [[], [8], [6, 8], [6, 8, 9, 12], [1, 2, 3, 5, 6, 8]])
def test_a_member_compares_what_it_has(known: list[int]) -> None:
    """It has fewer results after it got a snapshot, and more if the leader did."""
    check = check_of(member([3, 5, 6, 8]))
    results = member(known)
    assert results.compare(check) is None
    if 6 in known:
        assert member(known, wrong=6).compare(check) == Difference(6, "int", "n1")
    if 9 in known:
        assert results.compare(check_of(member([9, 12], wrong=12))) == Difference(12, "int", "n1")


def test_exceptions_are_compared_without_their_text() -> None:
    """It may hold addresses in memory."""
    check = check_of(member([1], status=Status.FAILED))
    assert member([1], wrong=1, status=Status.FAILED).compare(check) is None
    assert member([1]).compare(check) == Difference(1, "int", "n1")


def test_a_check_is_due_after_some_results_or_some_time() -> None:
    assert ResultChecks().check_due("n1", SECONDS) is None
    assert member([1]).check_due("n1", SECONDS - 1) is None
    results = member(range(RESULTS))
    assert results.check_due("n1", 1)
    assert results.compare(check_of(results)) is None
    assert results.check_due("n1", 2) is None


def test_many_results_take_little_memory() -> None:
    """An older leader never lets the members compare them."""
    results = member(range(2 * RESULTS_MAX))
    assert len(check_of(results)) < 5 * RESULTS_MAX


def test_an_invalid_check_is_refused() -> None:
    with pytest.raises(ValueError, match="checksums"):
        ResultChecks().compare(b"\x01")


def test_a_check_of_other_types_shows_nothing() -> None:
    """REQUEST-7: a result has other bytes when its class has got a field."""
    assert member([1], wrong=1).compare(check_of(member([1])), schema=7) is None
