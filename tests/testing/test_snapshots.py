"""Tests of `are_equal`, which must accept snapshots of equal states whose dicts are ordered differently."""

import gzip
import json
import pickle
import re
from collections import OrderedDict, deque
from collections.abc import Callable
from types import SimpleNamespace

import pytest

from casty.serialization.packing import pack
from casty.testing.snapshots import are_equal

FORMATS: dict[str, Callable[[dict[str, int]], bytes]] = {
    "json": lambda state: json.dumps(state).encode(),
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


SEQUENCES: dict[str, Callable[[list[int]], bytes]] = {
    **{name: lambda items, encode=encode: encode({"queue": items}) for name, encode in FORMATS.items()},
    "json lines": lambda items: b"\n".join(json.dumps({"item": item}).encode() for item in items),
    "a deque": lambda items: pickle.dumps(deque(items)),
    "an ordered dict": lambda items: pickle.dumps(OrderedDict.fromkeys(items)),
    "an unknown format": lambda items: ";".join(map(str, items)).encode(),
}


@pytest.mark.parametrize("encode", SEQUENCES.values(), ids=SEQUENCES)
def test_sequences_are_compared_in_order(encode: Callable[[list[int]], bytes]) -> None:
    assert not are_equal(encode([1, 2]), encode([2, 1]))


def test_states_that_contain_themselves_are_compared() -> None:
    def cyclic(**state: object) -> bytes:
        state["self"] = state
        return pickle.dumps(state)

    assert are_equal(cyclic(a=re.compile("a"), b=len), cyclic(b=len, a=re.compile("a")))
    assert not are_equal(cyclic(a=1, b=2), cyclic(a=2, b=1))
