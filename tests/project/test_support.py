"""What most tests share does what it says."""

from __future__ import annotations

import asyncio

import pytest

from tests.support import for_each


def test_each_value_is_checked_and_those_that_fail_are_named() -> None:
    """Whatever a check fails with, the others are checked."""
    checked: list[int] = []

    @for_each("value", [1, 2, 3, 4], ids=lambda value: f"number {value}")
    def check(value: int, limit: int) -> None:
        checked.append(value)
        assert value != 2
        if value > limit:
            pytest.fail("too large")

    with pytest.raises(BaseExceptionGroup, match="2 of 4 failed: number 2, number 4") as failed:
        check(limit=3)
    assert checked == [1, 2, 3, 4]
    assert [type(error) for error in failed.value.exceptions] == [AssertionError, pytest.fail.Exception]
    assert failed.value.exceptions[0].__notes__ == ["with value = number 2"]


def test_a_check_may_be_a_coroutine() -> None:
    """It runs in a loop of its own, within a bound."""

    @for_each("value", [1, 0])
    async def check(value: int) -> None:
        await asyncio.sleep(0)
        assert value

    with pytest.raises(BaseExceptionGroup, match="1 of 2 failed: 0"):
        check()


def test_a_check_of_no_values_is_refused() -> None:
    """It could not fail."""
    with pytest.raises(ValueError, match="at least one value"):
        for_each("value", [])
