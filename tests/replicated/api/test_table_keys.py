"""Stored table keys are checked against the declared key type."""

from typing import Literal, NamedTuple, NewType

import pytest

from casty.replicated.api.table_keys import matches, pattern_of, sort_key

UserId = NewType("UserId", int)
type Chain = tuple[int, Chain] | None


class Seat(NamedTuple):
    row: str
    number: int


@pytest.mark.parametrize(
    ("hint", "accepted", "rejected"),
    [
        (UserId, 7, "7"),
        (Chain, (1, (2, None)), ("1", None)),
        (Seat, Seat("A", 1), (1, "A")),
        (tuple[int, ...], (1, 2, 3), 1),
        (tuple[Literal["a"], int], ("a", 1), ("a", "1")),
    ],
)
def test_a_key_matches_only_its_declared_type(hint: object, accepted: object, rejected: object) -> None:
    assert matches(pattern_of(hint), accepted)
    assert not matches(pattern_of(hint), rejected)


def test_integer_keys_sort_correctly_up_to_the_size_limit() -> None:
    largest = 256**127 - 1
    assert sort_key(-largest) < sort_key(0) < sort_key(largest)
    with pytest.raises(TypeError, match="has 128 bytes; the limit is 127"):
        sort_key(largest + 1)
