"""`for_each` reports failures. Otherwise hundreds of checks could not fail."""

from __future__ import annotations

import pytest

from tests.support import for_each


def test_for_each_names_each_value_that_fails_and_refuses_an_empty_list() -> None:
    @for_each("value", [0, 1, 2])
    async def check(value: int) -> None:
        assert value == 1

    with pytest.raises(BaseExceptionGroup, match="2 of 3 failed: 0, 2"):
        check()
    with pytest.raises(ValueError, match="at least one value"):
        for_each("value", [])
