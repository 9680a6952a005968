"""The check for changed field types sees through wrappers around a type hint."""

from typing import Annotated, NewType, TypedDict

import pytest

from casty.serialization.field_types import check_of

UserId = NewType("UserId", int)


class Address(TypedDict):
    city: str


@pytest.mark.parametrize(
    ("hint", "accepted", "rejected"),
    [(UserId, 7, "7"), (Annotated[list[int], "cents"], [1], ["1"]), (Address, {"city": "Oslo"}, "Oslo")],
)
def test_a_value_is_checked_against_the_underlying_type(
    hint: object, accepted: object, rejected: object
) -> None:
    assert check_of(hint).fits(accepted)
    assert not check_of(hint).fits(rejected)
