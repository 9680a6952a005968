"""Stored state is read by another version of its class either without loss or with an error."""

import random
import sys
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, make_dataclass
from datetime import date, datetime
from enum import Enum, Flag, IntFlag
from functools import partial, reduce
from itertools import count
from types import ModuleType
from typing import Any, ClassVar, Literal
from uuid import UUID, uuid4
from zoneinfo import ZoneInfo

import pydantic
import pytest
from hypothesis import given
from hypothesis import strategies as st

from casty.errors import ApplicationError, SerializationError
from casty.serialization.migration import has_migrate
from casty.serialization.registry import TypeRegistry
from casty.serialization.relocation import Relocations
from casty.serialization.stored_errors import require_error_classes
from casty.serialization.value_codec import CodecMode, ValueCodec
from casty.wire.member_schema import first_unreadable
from conformance.wire.extension import NamedMember
from conformance.wire.value import Dataclass, pack


@dataclass(frozen=True)
class Color:
    name: str = "red"


@dataclass
class Old:
    items: list[int]
    limit: int = 5
    color: Color = Color()


def codec_of(**types: type) -> ValueCodec:
    registry = TypeRegistry(trusted_modules=[])
    for name, cls in types.items():
        registry.register(cls, name)
    return ValueCodec(registry, CodecMode.STATE)


def read_as(cls: type, value: Old, **others: type) -> Any:
    return codec_of(cart=cls, **others).decode(codec_of(cart=Old, color=Color).encode(value))


def version(*fields: Any, migrate: Callable[[dict[str, Any]], object] | None = None) -> type:
    return make_dataclass("New", fields, namespace={"migrate": staticmethod(migrate)} if migrate else {})


def test_a_stored_value_survives_new_defaults_and_constructors() -> None:
    @dataclass
    class New:
        items: list[int]
        limit: int = 9
        color: Color = Color()
        key: UUID = field(default=UUID(int=0))

        def __post_init__(self) -> None:
            self.items.sort()
            self.limit += 1

    new = read_as(New, Old([2, 1]), color=Color)
    assert (new.items, new.limit, type(new.key)) == ([2, 1], 5, UUID)
    assert (codec := codec_of(cart=New, color=Color)).decode(codec.encode(new)) == new


def test_migrate_may_not_silently_drop_a_non_default_field() -> None:
    """[ACTOR-61] `migrate` may drop a field without reading it only if the field has its default value."""

    def migrate(stored: dict[str, Any]) -> dict[str, Any]:
        return {"things": stored["items"]}

    new = version("things", migrate=migrate)
    assert vars(read_as(new, Old([1]))) == {"things": [1]}
    with pytest.raises(SerializationError, match="after migrate, the class has no field 'limit'"):
        read_as(new, Old([1], limit=6))


def test_renamed_field_does_not_silently_get_a_different_default() -> None:
    """[ACTOR-61]"""
    old, term = version(("days", int, 30)), ("term", int, 14)
    assert carried(old(), old, version(("term", int, 30))).term == 30
    assert carried(old(), old, version(term, migrate=lambda stored: {"term": stored["days"]})).term == 30
    for new in (version(term), version(term, migrate=lambda stored: stored)):
        with pytest.raises(SerializationError, match="appears to have been renamed, and 'term'"):
            carried(old(), old, new)


def test_migrate_receives_decodable_fields_stored_at_their_default() -> None:
    seen: list[dict[str, Any]] = []

    def migrate(stored: dict[str, Any]) -> dict[str, Any]:
        seen.append(dict(stored))
        return {"things": stored.pop("items"), **stored}

    new = version("things", migrate=migrate)
    assert vars(read_as(new, Old([1]))) == vars(read_as(new, Old([1]), color=Color)) == {"things": [1]}
    assert seen[::2] == [{"items": [1], "limit": 5}, {"items": [1], "limit": 5, "color": Color()}]
    assert has_migrate(new)
    assert not has_migrate(Old)


def test_migrate_is_not_called_if_field_names_are_unchanged() -> None:
    new = version("color", "limit", "items", migrate=lambda stored: None)
    assert read_as(new, Old([1]), color=Color).items == [1]


def test_migrate_also_applies_to_a_value_nested_in_a_default_field() -> None:
    color = version("label", migrate=lambda stored: {"label": stored["name"]})
    assert read_as(version("items", "limit", "color"), Old([]), color=color).color.label == "red"


@pytest.mark.parametrize(
    ("cls", "why"),
    [
        (version("items"), "has no field 'limit'"),
        (version("items", "limit", "owner"), "'owner' is missing"),
        (version("items", migrate=lambda stored: stored), "after migrate, the class has no field 'limit'"),
        (version("items", migrate=lambda stored: stored["x"]), "migrate raised KeyError"),
        (version("items", migrate=lambda stored: None), "migrate returned a NoneType"),
    ],
)
def test_an_error_names_the_class_both_shapes_and_the_remedy(cls: type, why: str) -> None:
    shapes = "fields 'items', 'limit', 'color', and the class has 'items'"
    with pytest.raises(SerializationError, match=f"stored cart .*{why}.*{shapes}.*`migrate"):
        read_as(cls, Old([1], limit=6))


def test_named_zones_are_stored_and_buffers_are_not() -> None:
    codec, moment = codec_of(), datetime(2026, 1, 1, tzinfo=ZoneInfo("Europe/Berlin"))
    assert repr(codec.decode(codec.encode(moment))) == repr(moment)
    for buffer in (bytearray(1), [memoryview(b"a")]):
        with pytest.raises(SerializationError, match="use bytes"):
            codec.encode(buffer)


def test_new_constructor_cannot_mutate_nested_stored_values() -> None:
    @dataclass
    class New:
        items: list[list[int]]

        def __post_init__(self) -> None:
            self.items[0].clear()

    nested: Any = [[1]]
    assert read_as(New, Old(nested)).items == [[1]]


def enum_of(base: Any, members: object) -> Any:
    return base("Kind", members)


def carried(value: object, old: type, new: type) -> Any:
    return codec_of(kind=new).decode(codec_of(kind=old).encode(value))


@pytest.mark.extended
@given(st.permutations("ABCDE"), st.permutations("ABCD"), st.sets(st.sampled_from("ABCD")))
def test_stored_enum_members_and_flags_are_identified_by_name(
    later: list[str], first: list[str], names: set[str]
) -> None:
    """[VALUE-10] Stored enum members are matched by name, including in keys and sets, and when a combination
    of flags gains a member.
    """
    old, new = enum_of(Enum, first), enum_of(Enum, later)
    assert carried({old[name]: {old[name]} for name in names}, old, new) == {new[n]: {new[n]} for n in names}
    old, new = (
        enum_of(Flag, {name: 1 << at for at, name in enumerate(each)} | {"ALL": (1 << len(each)) - 1})
        for each in (first, later)
    )
    before, after = (reduce(Flag.__or__, [kind[name] for name in names], kind(0)) for kind in (old, new))
    assert carried(before, old, new) is after
    assert codec_of(kind=old).encode(before) == pack(NamedMember("kind", tuple(sorted(names))))


def test_renamed_enum_member_is_read_through_an_alias_but_not_through_missing() -> None:
    """[VALUE-10] A stored member that was renamed decodes if its old name remains as an alias. The
    `_missing_` hook does not help.
    """

    class Open(Enum):
        OTHER = 0

        @classmethod
        def _missing_(cls, value: object) -> Any:
            member = object.__new__(cls)
            member._value_ = value
            return member

    old, new = enum_of(Enum, "PAID"), enum_of(Enum, {"SETTLED": 7, "PAID": 7})
    assert carried(old.PAID, old, new) is new.SETTLED
    with pytest.raises(SerializationError, match=r"no member 'PAID'; the members are 'OTHER'.*alias"):
        carried(old.PAID, old, Open)
    assert carried(Open(5), Open, Open).value == 5
    data = codec_of(kind=old).encode([old.PAID])
    assert first_unreadable(data, {}, {"kind": frozenset(new.__members__)}) is None
    assert first_unreadable(data, {}, {"kind": frozenset({"OTHER"})}) == ("kind", "no member 'PAID'")


def test_bits_without_a_name_never_become_a_flag() -> None:
    """[VALUE-10]"""
    old = enum_of(IntFlag, {"A": 1, "PAIR": 6})
    assert carried(old(1 | 6 | 64), old, enum_of(IntFlag, {"A": 2, "PAIR": 24})) == 2 | 24 | 64
    assert carried(old(2), old, old) == 2
    with pytest.raises(SerializationError, match="0b1000 of kind had no name"):
        carried(old(9), old, enum_of(IntFlag, {"A": 1, "ADMIN": 8}))


class MovedError(ApplicationError):
    pass


@pytest.mark.parametrize("has_collision", [False, True])
def test_application_error_decodes_after_its_class_moves_to_another_module(has_collision: bool) -> None:
    """[VALUE-11]"""
    types, groups = TypeRegistry(), [["old:MovedError", f"{__name__}:MovedError"]] * has_collision
    codec = ValueCodec(types, CodecMode.REPLY, relocations=Relocations(types, lambda name: groups))
    data = pack(Dataclass("casty:Error", {"value": ["old:MovedError", "no", ["no"], {"left": 2}]}))
    assert type(error := codec.decode(data)) is (ApplicationError if has_collision else MovedError)
    assert not has_collision or codec.encode(error) == data, "a version without the class saves it unchanged"


def error_version(fields: dict[str, Any], is_dataclass: bool, **more: object) -> Any:
    cls = type(
        "Declined", (ApplicationError,), {"__annotations__": dict.fromkeys(fields, int), **fields, **more}
    )
    return dataclass(cls) if is_dataclass else cls


@pytest.mark.parametrize("is_dataclass", [False, True])
def test_stored_error_attributes_are_migrated_like_dataclass_fields(is_dataclass: bool) -> None:
    """[ACTOR-61], [VALUE-12]"""

    def migrate(stored: dict[str, Any]) -> dict[str, Any]:
        return {"owed": stored["cents"]}

    old = error_version({"cents": 0}, is_dataclass)
    error = old()
    error.cents = 250
    new = error_version({"owed": 0}, is_dataclass, migrate=staticmethod(migrate))
    assert vars(carried(error, old, new)) == {"owed": 250}
    assert carried(error, old, error_version({"cents": 0, "tax": 7}, is_dataclass)).tax == 7
    with pytest.raises(SerializationError, match=r"appears to have been renamed.*`migrate"):
        carried(error, old, error_version({"owed": 0}, is_dataclass))
    del error.cents
    error.other = 250
    assert vars(carried(error, old, old)) == {"other": 250}, "a version can read what it wrote"


def test_strict_decoding_requires_an_error_class_only_if_the_writer_had_it() -> None:
    """[ACTOR-61], [VALUE-12]"""
    data, codec = codec_of(gone=MovedError).encode(MovedError("no")), codec_of()
    assert codec.encode(codec.decode(data)) == data
    saved = codec.encode(codec.decode_request(data))
    with require_error_classes():
        assert type(codec.decode(saved)) is ApplicationError
        assert type(codec_of(gone=MovedError).decode(saved)) is MovedError
        with pytest.raises(SerializationError, match=r"register_type\(cls, 'gone'\)"):
            codec.decode(data)


def weekday() -> str:
    return f"{date.today():%A}"  # noqa: DTZ011, RUF100


DIFFERENT: list[Callable[[], object]] = [
    *(uuid4, count().__next__, date.today, partial(datetime.now, None), lambda: [weekday()]),
    *(lambda: time.time() // 86_400, lambda: random.random() > 2),
    *(lambda: time.strftime("%Y"), lambda: time.strftime("%Y", time.gmtime())),
    version(("day", date, field(default_factory=date.today))),
]


def test_migrate_may_log_a_timestamp() -> None:
    """[ACTOR-61] `migrate` may read the clock to write a log line, because only its result must be
    deterministic.
    """
    log: list[float] = []

    def migrate(stored: dict[str, Any]) -> dict[str, Any]:
        log.append(time.time())
        return stored | {"key": 7}

    assert read_as(version("items", "key", migrate=migrate), Old([1])).key == 7


def test_a_new_field_outside_the_constructor_needs_a_constant_default() -> None:
    """[ACTOR-61]."""
    old = version("items")
    data = codec_of(cart=old).encode(old([1]))
    new = version("items", ("day", date, field(init=False, default_factory=date.today)))
    with pytest.raises(SerializationError, match="'day' may differ each time"):
        codec_of(cart=new).decode(data)


@pytest.mark.parametrize("make", DIFFERENT)
def test_stored_value_cannot_gain_a_nondeterministic_field(make: Callable[[], Any]) -> None:
    """[ACTOR-61] A stored value cannot gain a nondeterministic field, although a client's message can.

    The field may come from a default, from `__post_init__` or from `migrate`.
    """
    old, new = version("items"), ("items", ("key", Any, field(default_factory=make)))
    data = codec_of(cart=old).encode(old([1]))
    hook: dict[str, Callable[[Any], None]] = {
        "__post_init__": lambda self: setattr(self, "key", self.key or make())
    }
    classes = (
        version(*new),
        pydantic.create_model("New", items=(Any, ...), key=(Any, pydantic.Field(default_factory=make))),
        make_dataclass("New", ["items", ("key", Any, None)], namespace=hook),
        version("items", "key", migrate=lambda stored: stored | {"key": make()}),
    )
    # In `__post_init__` and `migrate`, only values that differ between two readings are detected.
    for cls in classes if make in DIFFERENT[:2] else classes[:2]:
        with pytest.raises(SerializationError, match=r"'key' may differ each time.*`migrate"):
            codec_of(cart=cls).decode(data)
        assert codec_of(cart=cls).decode_request(data)
    assert read_as(version(*new, migrate=lambda stored: stored | {"key": 7}), Old([1])).key == 7


@dataclass
class Dated:
    things: list[int]
    year: str
    day: date = field(default_factory=date.today)
    NAMES: ClassVar = {"items": "things"}

    @staticmethod
    def migrate(stored: dict[str, Any]) -> dict[str, Any]:
        year = time.strftime("%Y", time.gmtime(stored.pop("limit")))
        return {Dated.NAMES["items"]: stored.pop("items"), "year": year, "day": date.min}


def test_migrate_may_use_datetime_types_without_reading_the_clock() -> None:
    assert read_as(Dated, Old([1])) == Dated([1], "1970", date.min)


type Tree = int | list[Tree]

FITTING: list[tuple[object, object]] = [
    *((int | None, 1), (str, "1"), (Color, Color()), (Literal[b"a"], b"a"), (date, date.min)),
    *(
        (list[int], [1]),
        (Sequence[list[str]], [["1"]]),
        (dict[str, int], {"a": 1}),
        (dict[str, str], {"a": "1"}),
    ),
    *((tuple[int, ...], (1, 2, 3)), (tuple[int, Tree], (1, [[2]]))),
]


@pytest.mark.extended
@given(st.sampled_from(FITTING), st.sampled_from(FITTING), st.sampled_from(FITTING))
def test_a_field_with_another_type_needs_migrate(old: Any, new: Any, written: Any) -> None:
    """[ACTOR-61] [VALUE-12] A changed field type needs `migrate`, unless the value already violated its
    writer's annotation.
    """
    first, value = version(("x", old[0])), written[1]
    data = codec_of(it=first, color=Color).encode(first(value))

    def read(migrate: Callable[[dict[str, Any]], object] | None = None) -> Any:
        cls = version(("x", new[0]), migrate=migrate)
        return codec_of(it=cls, color=Color).decode(data)

    if written is old and old is not new:
        with pytest.raises(SerializationError, match=r"in 'x' does not match.*`migrate"):
            read()
        assert read(migrate=lambda stored: {"x": new[1]}).x == new[1]
    else:
        assert read().x == read(migrate=lambda stored: None).x == value


class Fee(pydantic.BaseModel):
    cents: int

    @pydantic.model_validator(mode="after")
    def add(self) -> Fee:
        self.cents += 100
        return self


class Bill(pydantic.BaseModel):
    fees: list[Fee]
    _calls: int = 0

    def model_post_init(self, context: object, /) -> None:
        self.fees.append(Fee(cents=0))


@pytest.mark.parametrize("mode", [CodecMode.MESSAGE, CodecMode.STATE])
def test_round_trip_does_not_reapply_mutating_pydantic_validators(mode: CodecMode) -> None:
    bill, codec = Bill.model_validate({"fees": [{"cents": 1}]}), ValueCodec(TypeRegistry(), mode)
    assert codec.decode(codec.encode(bill)) == bill
    assert [fee.cents for fee in bill.fees] == [101, 100]


def test_decoding_uses_the_new_class_after_a_module_is_reloaded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "notebook", module := ModuleType("notebook"))
    codec, data = ValueCodec(TypeRegistry(["notebook"])), pack(NamedMember("notebook:State", "PAID"))
    for _ in range(3):
        exec("import enum\nclass State(enum.Enum): PAID = 1", vars(module))
        assert codec.decode(data) is module.State.PAID


def test_a_replaced_constructor_gets_the_fields_by_name(monkeypatch: pytest.MonkeyPatch) -> None:
    @dataclass(frozen=True)
    class Pair:
        a: int
        b: int

    types = TypeRegistry()
    types.register(Pair, "pair")
    codec = ValueCodec(types, CodecMode.STATE)
    data = codec.encode(Pair(3, 4))
    codec.decode(data)
    original = Pair.__init__
    monkeypatch.setattr(Pair, "__init__", lambda self, b, a: original(self, a, b))
    assert vars(codec.decode(data)) == {"a": 3, "b": 4}


@pytest.mark.parametrize(
    ("annotation", "options", "is_simple"),
    [
        (str, {"default": "new"}, True),
        (list[int], {"default_factory": list}, True),
        (str, {"default": "\ud800"}, False),
        (int, {"default": "not an int"}, False),
        (Color, {"default": Color()}, False),
    ],
)
def test_only_a_simple_default_is_added_without_a_conversion(
    annotation: Any, options: dict[str, Any], is_simple: bool
) -> None:
    """[ACTOR-96] After a conversion, the compatibility check also tests that the value can be saved."""
    data = codec_of(cart=Color).encode(Color("blue"))
    new = version(("name", str), ("added", annotation, field(**options)))
    codec = codec_of(cart=new, color=Color)
    first: Any = codec.decode(data)
    assert first == new("blue")
    assert (codec.decoder.conversions == 0) is is_simple
    if isinstance(first.added, list):
        first.added.append(1)
    assert codec.decode(data) == new("blue")
