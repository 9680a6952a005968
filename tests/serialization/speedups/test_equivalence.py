"""The accelerator gives the same results as the Python code. `.ci/run` repeats these tests under sanitizers."""

from __future__ import annotations

import gc
import random
import sys
import traceback
from collections import Counter, deque
from collections.abc import Callable
from datetime import UTC, date, datetime
from decimal import Decimal
from io import BytesIO
from itertools import pairwise
from typing import Any
from uuid import UUID
from zoneinfo import ZoneInfo

import msgpack
import pytest

from casty.base import _protocol as p
from casty.errors import SerializationError
from casty.serialization.registry import TypeRegistry
from casty.serialization.value_codec import CodecMode, ValueCodec
from tests.serialization.speedups.comparison import DECODERS, Comparison, Target
from tests.serialization.speedups.recipes import (
    FORGED_METADATA,
    HOOK_RUNS,
    MODELS,
    SIZES,
    WIRE_NAMES,
    AliasModel,
    ClosedModel,
    Color,
    DefaultsModel,
    Derived,
    FlatModel,
    Frozen,
    LongDefaultModel,
    Migrating,
    Model,
    Mutable,
    MutatingModel,
    NestedModel,
    NestedValidatedModel,
    OpenModel,
    PostInitModel,
    PrivateModel,
    Recipe,
    Ref,
    RootList,
    Slots,
    Stream,
    Validated,
    ValidatedModel,
    simplest_model,
)
from tests.support import seeds

pytestmark = pytest.mark.needs("accelerator")

ORDINARY_VALUES = [
    [None, True, False, 1.5, "é", b"bytes", (1, "a"), {"a": 1}, {1: "a"}],
    [sign * 2**bits + offset for sign in (1, -1) for bits in range(66) for offset in (-1, 0, 1)],
    [Decimal("-1.50"), Decimal("1E-7"), datetime(2026, 1, 2), datetime(2026, 1, 2, 3, 4, 5, 6, UTC)],
    [Frozen(1), Frozen(1, [2], ("a",)), Mutable(1, [Frozen(2)]), Slots(a=1, b=Decimal(2))],
    [Color.RED, UUID(int=5), {1, 2}, Ref("node", "actor")],
]
ORDINARY_MODELS = [
    Model(a=1),
    FlatModel(a=1, ratio=1.5, tags={1}),
    DefaultsModel(a=1, numbers=[1], mistyped=2),
    OpenModel.model_validate({"a": 1, "new": [2]}),
    ClosedModel(a=1, b=2),
    AliasModel.model_validate({"A": 1, "text": 2, "path": ["x"]}),
    ValidatedModel(a=1),
    MutatingModel(a=1, numbers=[1]),
    NestedModel(a=1, child=FlatModel(a=2), children=[Model(a=3)]),
    NestedValidatedModel(a=1, child=MutatingModel(a=2), children=[ValidatedModel(a=3)]),
    RootList([1]),
]


@pytest.mark.extended
@seeds(6)
def test_both_paths_agree_on_valid_changed_and_damaged_values(seed: int) -> None:
    target = Target()
    recipes = 100
    for _ in target.run_random_inputs(seed, recipes):
        pass
    for comparison in target.comparisons:
        for function in ("encode", "decode", "class_names", "decoding_cost"):
            assert comparison.module.accepted[function] >= recipes // 10


@pytest.mark.parametrize("mode", CodecMode)
def test_accelerator_accepts_ordinary_values(mode: CodecMode) -> None:
    comparison = Comparison(mode)
    for value in ORDINARY_VALUES:
        comparison.module.accepted.clear()
        data = comparison.encode(value)
        assert data is not None
        comparison.decode(data)
        accepted = comparison.module.accepted
        assert (accepted["encode"], accepted["decode"], accepted["class_names"]) == (2, len(DECODERS), 1), value
        assert accepted["decoding_cost"] > 0


@pytest.mark.parametrize("mode", CodecMode)
def test_accelerator_handles_the_fields_of_ordinary_models_itself(mode: CodecMode) -> None:
    comparison = Comparison(mode)
    module = comparison.module
    for model in ORDINARY_MODELS:
        module.accepted.clear()
        module.delegated.clear()
        data = comparison.encode(model)
        assert data is not None, model
        assert module.accepted["encode"] >= 2, model
        module.accepted.clear()
        assert comparison.decode_once(data) == model
        assert module.accepted["decode"] == 1, model
        assert module.delegated.isdisjoint(MODELS), model
        comparison.decode(data)
        comparison.count_hooks(data)
        comparison.compare_hook_runs(model)


def test_declined_model_does_not_take_its_neighbors_off_the_accelerator() -> None:
    comparison = Comparison(CodecMode.STATE)
    module = comparison.module
    module.accepted.clear()
    module.delegated.clear()
    assert comparison.encode([Model(a=1), LongDefaultModel(a=1), ClosedModel(a=1)]) is not None
    assert module.accepted["encode"] == 2
    assert module.delegated == {LongDefaultModel}


@pytest.mark.extended
@pytest.mark.parametrize("mode", CodecMode)
def test_drawn_models_reach_the_accelerator(mode: CodecMode) -> None:
    comparison = Comparison(mode)
    module = comparison.module
    chance = random.Random(0)
    handled: set[type] = set()
    for cls in MODELS * 20:
        model = Recipe(chance.randbytes(40)).model(cls, lambda: 1)
        module.delegated.clear()
        module.accepted.clear()
        data = comparison.encode(model)
        if data is not None:
            comparison.decode_once(data)
            if module.accepted["encode"] and module.accepted["decode"] and cls not in module.delegated:
                handled.add(cls)
            comparison.count_hooks(data)
    assert handled == set(MODELS) - {PrivateModel, PostInitModel}  # only Python builds these


@pytest.mark.extended
@pytest.mark.parametrize("mode", CodecMode)
def test_both_paths_agree_on_forged_unset_fields_and_extras(mode: CodecMode) -> None:
    comparison = Comparison(mode)
    for cls in (Model, OpenModel, ValidatedModel, RootList):
        data = comparison.encode(simplest_model(cls))
        assert data is not None
        name, fields = msgpack.unpackb(msgpack.unpackb(data).data)
        pairs = list(fields.items())
        for key, value in FORGED_METADATA:
            replaced = list((fields | {key: value}).items())
            for forged in (replaced, [(key, value), *pairs], [*pairs, (key, value)]):
                header = b"\x92" + msgpack.packb(name) + msgpack.Packer().pack_map_header(len(forged))
                body = header + b"".join(msgpack.packb(part) for pair in forged for part in pair)
                comparison.decode(msgpack.packb(msgpack.ExtType(p.EXT_DATACLASS, body)))


@pytest.mark.parametrize("mode", CodecMode)
def test_records_with_hooks_stay_on_the_accelerator(mode: CodecMode) -> None:
    comparison = Comparison(mode)
    accepted = comparison.module.accepted
    accepted.clear()
    data = comparison.encode(
        [Frozen(1), Validated(Frozen(2)), Derived(3), PrivateModel(a=3), ValidatedModel(a=Validated(4))]
    )
    assert data is not None
    assert accepted["encode"] == 4  # with and without a payload, each before and after the test-decoding
    accepted.clear()
    comparison.decode(data)
    assert accepted["decode"] == len(DECODERS)


@pytest.mark.parametrize("declined", [deque([1]), Counter("a"), Stream(b""), Migrating(1)], ids=type)
def test_hook_runs_once_although_the_accelerator_declines_a_later_part(declined: object) -> None:
    comparison = Comparison(CodecMode.MESSAGE)
    data = comparison.encode([Validated(1), ValidatedModel(a=1), declined])
    assert data is not None
    comparison.count_hooks(data)


@pytest.mark.parametrize(
    "ending",
    [b"", b"\0\0", b"\x91" * 300 + b"\0", b"\xd6\xff\0\0\0\1"],
    ids=["truncated", "trailing byte", "too deep", "timestamp"],
)
def test_no_hook_runs_for_a_value_with_a_malformed_ending(ending: bytes) -> None:
    codec = ValueCodec(TypeRegistry())
    data = codec.encode([*map(Validated, range(100)), 0])
    assert codec.decode(data)
    HOOK_RUNS.clear()
    with pytest.raises(SerializationError):
        codec.decode(data[:-1] + ending)
    assert not HOOK_RUNS


@pytest.mark.extended
def test_both_paths_agree_where_a_length_needs_a_wider_format() -> None:
    comparison = Comparison(CodecMode.MESSAGE)
    for size in (*SIZES, 2**16 - 1, 2**16):
        assert comparison.encode([(None,) * size, dict.fromkeys(map(str, range(size)))]) is not None
        data = comparison.encode(["x" * size, bytes(size), (bytes(size),)])
        assert data is not None
        comparison.decode(data)


@pytest.mark.extended
def test_both_paths_agree_on_misspelled_datetimes_and_decimals() -> None:
    """The accelerator parses these texts itself, and random damage rarely leaves them almost valid."""
    comparison = Comparison(CodecMode.MESSAGE)
    for value in (datetime(2024, 2, 29, 20, 50, 50, 1, UTC), Decimal("-10.50"), Decimal("1.0000001")):
        data = comparison.encode(value)
        assert data is not None
        for at in range(len(data)):
            for character in b"01469.-+E_ ":
                comparison.decode(data[:at] + bytes([character]) + data[at + 1 :])


@pytest.mark.parametrize("mode", CodecMode)
def test_both_paths_agree_on_models_and_named_time_zones(mode: CodecMode) -> None:
    comparison = Comparison(mode)
    ambiguous = datetime(2026, 10, 25, 2, 30, fold=1, tzinfo=ZoneInfo("Europe/Berlin"))
    for value in (Model(a=Frozen(1)), Frozen(1, Model(a=1, b=0)), ambiguous, Frozen(1, ambiguous)):
        data = comparison.encode(value)
        assert data is not None or mode is CodecMode.COMMAND
        if data is not None:
            comparison.decode(data)


@pytest.mark.parametrize("declined", [bytearray(1), {Frozen(1, 1.5): 1}, Model(a=1)], ids=type)
def test_converter_runs_once_although_the_accelerator_declines_the_value(declined: object) -> None:
    stream = Stream(b"report")
    for value in ([stream, declined], [Frozen(1, stream), declined], [{"a": (stream,)}, declined]):
        data = Comparison(CodecMode.MESSAGE).encode(value)
        assert data is not None and b"report" in data
        assert Stream.reads.count(stream) == 1


@pytest.mark.parametrize("is_valid", [True, False])
def test_decoding_converter_runs_once_although_the_accelerator_gives_up_later(is_valid: bool) -> None:
    decoded: list[bytes] = []

    def open_stream(content: bytes) -> BytesIO:
        decoded.append(content)
        return BytesIO(content)

    types = TypeRegistry()
    types.register(BytesIO, "stream", encode=BytesIO.getvalue, decode=open_stream)
    codec = ValueCodec(types)
    data = codec.encode([BytesIO(b"report"), deque([1]), date(2026, 1, 31)])  # a client's deque is declined
    decoded.clear()
    if is_valid:
        codec.decode_limited(data)
    else:
        with pytest.raises(SerializationError, match="a date cannot be decoded"):
            codec.decode(data.replace(b"01-31", b"02-31"))
    assert decoded == [b"report"]


def _texts() -> list[str]:
    """Return strings that only their container keeps alive."""
    return [f"text {number}" for number in range(100)]


TRIGGER = Ref("node", "actor")
CHANGES: dict[str, tuple[Callable[[], Any], Callable[[Any], object]]] = {
    "list shrinks": (lambda: [[TRIGGER, *_texts()], *_texts()], list.clear),
    "list grows": (lambda: [TRIGGER, *_texts()], lambda items: items.extend(range(10_000))),
    "dict shrinks": (lambda: {"a": [TRIGGER, *_texts()], **dict.fromkeys(_texts())}, dict.clear),
    "dict grows": (lambda: {"a": TRIGGER}, lambda pairs: pairs.update(dict.fromkeys(_texts()))),
    "key loses its value": (lambda: {(TRIGGER,): _texts()}, dict.clear),
    "field is replaced": (lambda: Mutable([TRIGGER, *_texts()]), lambda record: setattr(record, "a", None)),
}


@pytest.mark.parametrize("case", CHANGES)
def test_value_may_change_while_it_is_encoded(case: str) -> None:
    """A finalizer or another thread can change a value whenever the accelerator calls Python."""
    build, change = CHANGES[case]
    pending: list[object] = []

    def ref_parts(value: object) -> Ref | None:
        if pending:
            assert "try_encode" in [frame.name for frame in traceback.extract_stack()]
            change(pending.pop())
        return value if isinstance(value, Ref) else None

    types = TypeRegistry()
    types.register(Mutable)
    codec = ValueCodec(types, ref_parts=ref_parts, make_ref=Ref)
    codec.encode(build())  # the accelerator declines the first value of each class
    value = build()
    pending.append(value)
    received = codec.decode(codec.encode(value))
    assert not pending
    assert received in (build(), value)


def test_decoded_dict_keys_are_freed() -> None:
    """Before Python 3.12.7, interning a key would keep it alive forever."""
    codec = ValueCodec(TypeRegistry())
    data = codec.encode({f"unique key {number}": 1 for number in range(5000)})
    gc.collect()
    before = sys.getallocatedblocks()
    codec.decode(data)
    assert sys.getallocatedblocks() - before < 1000


@pytest.mark.slow
def test_accelerator_leaks_neither_memory_nor_references() -> None:
    target = Target()

    def run_and_count() -> tuple[int, int]:
        for _ in target.run_random_inputs(seed=0, count=600):
            pass
        getattr(sys, "_clear_internal_caches", sys._clear_type_cache)()
        gc.collect()
        return sys.getallocatedblocks(), sum(map(sys.getrefcount, [*WIRE_NAMES, *gc.get_objects()]))

    run_and_count()  # fills the caches
    counts = [run_and_count() for _ in range(4)]
    # A leak grows in every round. A few blocks are expected, for the results and for counters that pass 256.
    growth = [(after[0] - before[0], after[1] - before[1]) for before, after in pairwise(counts)]
    assert min(blocks for blocks, _ in growth) <= 10, growth
    assert min(references for _, references in growth) <= 0, growth


def test_contents_of_a_cycle_are_not_encoded_again_and_again() -> None:
    """A value that merely occurs twice is not a cycle."""
    seen: list[object] = []

    def ref_parts(value: object) -> Ref:
        seen.append(value)
        return TRIGGER

    codec = ValueCodec(TypeRegistry(), ref_parts=ref_parts, make_ref=Ref)
    rows = [TRIGGER] * 1000
    value: dict[str, object] = {"rows": rows, "again": rows}
    for _ in range(2):  # the accelerator declines the first value of each class
        assert codec.decode(codec.encode(value)) == value
    value["parent"] = value
    seen.clear()
    with pytest.raises(SerializationError, match=r"dict\['parent'\]: .* contains itself"):
        codec.encode(value)
    assert len(seen) <= 2 * len(rows)
