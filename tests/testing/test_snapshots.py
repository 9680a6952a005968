"""Tests of `are_equal`, which must accept snapshots of equal states whose items are ordered differently."""

from __future__ import annotations

import gzip
import json
import pickle
from collections.abc import Callable
from types import SimpleNamespace

import pytest

from casty.serialization.packing import pack
from casty.testing.snapshots import are_equal

FORMATS: dict[str, Callable[[dict[str, int]], bytes]] = {
    "json": lambda state: json.dumps(state).encode(),
    "pairs in json": lambda state: json.dumps([{"key": key, "value": state[key]} for key in state]).encode(),
    "json lines": lambda state: b"\n".join(json.dumps({key: state[key]}).encode() for key in state),
    "msgpack": pack,
    "pickle": pickle.dumps,
    "an object in a pickle": lambda state: pickle.dumps(SimpleNamespace(state=state)),
    "compressed": lambda state: gzip.compress(json.dumps(state).encode()),
}


@pytest.mark.parametrize("encode", FORMATS.values(), ids=FORMATS)
def test_snapshot_comparison_ignores_key_order_but_not_values(
    encode: Callable[[dict[str, int]], bytes],
) -> None:
    assert are_equal(encode({"a": 1, "b": 2}), encode({"b": 2, "a": 1}))
    assert not are_equal(encode({"a": 1, "b": 2}), encode({"a": 2, "b": 1}))


def test_snapshots_of_unknown_format_are_equal_if_their_bytes_are_a_permutation() -> None:
    assert are_equal(b"a=1\nb=2\n", b"b=2\na=1\n")
    assert not are_equal(b"a=1\nb=2\n", b"a=1\nb=3\n")


def test_snapshot_comparison_treats_self_referential_states_as_equal() -> None:
    one: list[object] = [1, 2]
    one.append(one)
    assert are_equal(pickle.dumps(one), pickle.dumps(one[::-1]))
