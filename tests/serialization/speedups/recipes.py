"""Build values of every kind, and forged encodings of them, from arbitrary bytes."""

from __future__ import annotations

import enum
import struct
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Sequence
from dataclasses import InitVar, dataclass, field, fields, make_dataclass
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from typing import Any, Final, Literal, NamedTuple, Self, cast
from uuid import UUID
from zoneinfo import ZoneInfo

import msgpack
import pydantic

from casty.base import _protocol as p
from casty.serialization.records import EXTRA, UNSET


class Color(enum.Enum):
    RED = 1
    BLUE = "b"


class Access(enum.Flag):
    READ = 1
    WRITE = 2


@dataclass(frozen=True)
class Frozen:
    a: int
    b: Any = None
    c: tuple[str, ...] = ()


@dataclass
class Mutable:
    a: Any
    b: list[Frozen] = field(default_factory=list)
    c: float = 0.0
    d: Frozen = Frozen(1)


@dataclass(frozen=True, slots=True, kw_only=True)
class Slots:
    a: Any
    b: datetime | Decimal | None = None


@dataclass(frozen=True, kw_only=True)
class Child(Slots):
    é: Literal[1, "x"] = 1


@dataclass
class LongDefaults:
    a: Any
    b: str = "x" * (p.OPTIONAL_BYTES_MAX - 3)  # with its header, the longest that can be marked
    c: str = "x" * (p.OPTIONAL_BYTES_MAX - 2)


HOOK_RUNS: Final = Counter[str]()
"""How often the hook of each class has run."""


@dataclass
class Validated:
    a: Any

    def __post_init__(self) -> None:
        HOOK_RUNS["Validated"] += 1
        if self.a is True:
            raise ValueError("a must not be True")


@dataclass(frozen=True)
class Changing:
    """A record whose hook changes some values every time, and sets an attribute that is not a field."""

    a: Any
    b: Any = 0

    def __post_init__(self) -> None:
        HOOK_RUNS["Changing"] += 1
        vars(self)["kind"] = type(self.a).__name__
        if type(self.b) is str:
            vars(self)["b"] += "!"


@dataclass
class Derived:
    a: Any
    scale: InitVar[int] = 2
    size: int = field(init=False)

    def __post_init__(self, scale: int) -> None:
        HOOK_RUNS["Derived"] += 1
        self.size = scale


@dataclass
class Migrating:
    a: int

    @classmethod
    def migrate(cls, stored: dict[str, Any]) -> dict[str, Any]:
        return {"a": len(stored)}


class Pair(NamedTuple):
    a: Any
    b: Any = 0


class Model(pydantic.BaseModel):
    a: Any
    b: int = 0


class ValidatedModel(Model):
    @pydantic.field_validator("a")
    @classmethod
    def reject_true(cls, a: object) -> object:
        HOOK_RUNS["ValidatedModel"] += 1
        if a is True:
            raise ValueError("a must not be True")
        return a


class PrivateModel(Model):
    _cache: int = 0


class PostInitModel(Model):
    """A model whose hook derives a private attribute from a field."""

    _kind: str = ""

    def model_post_init(self, context: object, /) -> None:
        HOOK_RUNS["PostInitModel"] += 1
        self._kind = type(self.a).__name__


class FlatModel(pydantic.BaseModel, frozen=True):
    a: int
    ratio: float = 0.0
    tags: set[int] = set()


class DefaultsModel(Model):
    numbers: list[int] = pydantic.Field(default_factory=list)
    text: str = pydantic.Field(default_factory=lambda: "made")
    mistyped: int = cast("int", None)


class LongDefaultModel(Model):
    text: str = "x" * p.OPTIONAL_BYTES_MAX


class OpenModel(Model, extra="allow"):
    """A model that keeps extra values."""


class ClosedModel(Model, extra="forbid", strict=True):
    """A model that refuses extra values, and coerces nothing."""


class AliasModel(pydantic.BaseModel):
    a: Any = pydantic.Field(alias="A")
    b: int = pydantic.Field(default=0, alias="text")  # the alias is the name of another field
    text: str = pydantic.Field(default="", validation_alias=pydantic.AliasPath("path", 0))


class MutatingModel(Model):
    """A model whose validators change it in place. The receiver must get the values that were sent."""

    numbers: list[int] = []

    @pydantic.field_validator("numbers", mode="before")
    @classmethod
    def append_zero(cls, numbers: object) -> object:
        HOOK_RUNS["MutatingModel.numbers"] += 1
        if isinstance(numbers, list):
            numbers.append(0)
        return numbers

    @pydantic.model_validator(mode="after")
    def increment(self) -> Self:
        HOOK_RUNS["MutatingModel"] += 1
        self.b += 1
        return self


class NestedModel(Model):
    child: FlatModel | None = None
    children: list[Model] = []


class NestedValidatedModel(Model):
    """A model that has validators only in the models that it contains."""

    child: MutatingModel | None = None
    children: list[ValidatedModel] = []


class RootList(pydantic.RootModel[list[int]]):
    """A root model."""


class Stream:
    """A class whose converter consumes the value: only the first `read` returns the content."""

    reads: Final[list[Stream]] = []
    """The stream of each call of `read`. Clear this to rewind all streams."""

    def __init__(self, content: object) -> None:
        self.content = content

    def read(self) -> object:
        is_consumed = self in self.reads
        self.reads.append(self)
        return b"" if is_consumed else self.content


class Ref(NamedTuple):
    """Stands for an actor ref."""

    node_id: str
    address: str


class Text(str):
    """A subclass of a native type, which cannot be sent."""


def _record_class(width: int) -> Any:
    optional = [(f"f{number}", Any, 0) for number in range(1, width)]
    return make_dataclass(f"Width{width}", [("a", Any), *optional], module=__name__)


# The widths lie around the end of msgpack's short maps, and around the accelerator's FIELDS_MAX.
DATACLASSES: Final[list[Any]] = [Frozen, Mutable, Slots, Child, LongDefaults, Validated, Changing, Migrating]
DATACLASSES.extend(map(_record_class, (1, 15, 16, 32, 33)))
MODELS: Final[list[Any]] = [
    *(Model, ValidatedModel, PrivateModel, PostInitModel, FlatModel, DefaultsModel, LongDefaultModel),
    *(OpenModel, ClosedModel, AliasModel, MutatingModel, NestedModel, NestedValidatedModel, RootList),
]
FIELDS: Final[dict[Any, list[str]]] = {
    **{cls: [each.name for each in fields(cls)] for cls in DATACLASSES},
    Pair: ["a", "b"],
    Derived: ["a"],
}
"""The field names of each record class that is not a model. Only `a` is required."""
WIRE_NAMES: Final = {cls: f"t:{cls.__name__}" for cls in (*FIELDS, *MODELS, Color, Access, Stream)}

CONSTANTS: Final = (None, True, False, 0, 1, "", "x", 0.0, -0.0, (), ("a", "b"), Frozen(1), [Frozen(2)])
RARE_VALUES: Final = (
    *(Color.RED, Color.BLUE, Access.READ | Access.WRITE, Ref("node", "actor"), UUID(int=5), 1j, timedelta(1)),
    *(date.max, time(1, 2), Decimal("NaN"), Decimal("-0"), [Model(a=1), *(cls(a=1) for cls in DATACLASSES)]),
)
FIELD_VALUES: Final[dict[str, Sequence[object]]] = {
    "a": (1, 2, 3, True),
    "b": (0, 1, 2, 3, "1", 1.0, True),
    "ratio": (0.0, -0.0, 1.5, 1, "1.5"),
    "tags": (set(), {1}, {1, 2}, {"1"}, [1]),
    "numbers": ([], [1], [1, 2], [1.0], ["1"], (1,)),
    "root": ([], [1], [1, 2], ["1"]),
    "text": ("", "x", "made", b"x"),
    "mistyped": (None, 1, 2),
}
"""Values for the fields of models, by field name: valid ones, and then some that pydantic would coerce."""
INNER_MODELS: Final[dict[Any, dict[str, Any]]] = {
    NestedModel: {"child": FlatModel, "children": Model},
    NestedValidatedModel: {"child": MutatingModel, "children": ValidatedModel},
}
FORGED_UNSET: Final[Sequence[object]] = (
    *(None, 1, "b", b"b", {"b": 1}),
    *([], ["a"], ["b", "b"], ["new", EXTRA], ["b", 1, None], ["b", ["a"]], [{}]),
)
FORGED_EXTRAS: Final[Sequence[object]] = (
    *(None, 0, "a", [], [["new", 1]]),
    *({}, {"new": 1}, {"a": 2}, {"b": "1"}, {1: 1}, {b"new": 1}, {"_cache": 1}, {UNSET: ["a"]}, {EXTRA: {}}),
)
FORGED_METADATA: Final[Sequence[tuple[str, object]]] = (
    *((UNSET, names) for names in FORGED_UNSET),
    *((EXTRA, extras) for extras in FORGED_EXTRAS),
    (f"{UNSET}?", msgpack.packb(["b"])),
    (f"{EXTRA}?", msgpack.packb({"new": 1})),
)
"""Entries that an attacker might put among a model's fields."""
UNSENDABLE: Final = (object(), Text(), "\ud800", bytearray(1), memoryview(b"a"), msgpack.ExtType(3, b"\x90"))
"""Values that at least one mode refuses."""
ZONES: Final = (None, UTC, timezone(timedelta(hours=2)), timezone(timedelta(0), "Z"), ZoneInfo("Europe/Berlin"))
SIZES: Final = (0, 1, 2, 3, 6, 7, 14, 15, 16, 17, 31, 32, 253, 255, 256, 509, 510, 513, 1024)
"""Lengths at which a msgpack format or a buffer ends."""
FORGED_TEXTS: Final = (
    *WIRE_NAMES.values(),
    "old:Frozen",
    "os:Missing",
    "a",
    "b",
    "b?",
    "new",
    "new?",
    "$loose",
    UNSET,
    EXTRA,
)
TIMESTAMP: Final = msgpack.unpackb(b"\xd6\xff\0\0\0\1")
"""A value of msgpack's own extension type, which the protocol forbids."""
WRAPPERS: Final[Sequence[Callable[[Any], object]]] = (
    lambda value: [value],
    lambda value: (value,),
    lambda value: {"a": value},
    lambda value: Frozen(1, value),
    lambda value: deque([value]),
    lambda value: defaultdict(list, a=value),
    lambda value: [Validated(1), value],
    lambda value: [value, ValidatedModel(a=1)],
    Stream,
)


def simplest_model(cls: Any) -> Any:
    """Return a valid instance of a class in `MODELS`, with only its required field set."""
    return cls.model_construct([1]) if cls is RootList else cls.model_construct(a=1)


class Recipe:
    """Makes choices by reading bytes, so that a fuzzer can steer them. After the end, it reads zeros."""

    def __init__(self, data: bytes) -> None:
        self._data = data
        self._size_left = 1100  # large values would slow down the fuzzer

    def take(self, count: int) -> bytes:
        taken = self._data[:count]
        self._data = self._data[count:]
        return taken.ljust(count, b"\0")

    def below(self, limit: int) -> int:
        return self.take(1)[0] % limit

    def one_in(self, count: int) -> bool:
        return self.below(count) == count - 1

    def pick[T](self, options: Sequence[T]) -> T:
        return options[self.below(len(options))]

    def value(self, depth: int = 0) -> Any:
        """Build a value, which usually can be sent."""
        if depth > 3 or self.below(4) < depth:
            return self._scalar()
        try:
            return self._container(lambda: self.value(depth + 1))
        except (TypeError, ValueError, AttributeError, RecursionError):  # such as an unhashable key
            return self._scalar()

    def model(self, cls: Any, new_item: Callable[[], Any]) -> object:
        """Build a pydantic model without validating it, so that it may be invalid."""
        values: dict[str, Any] = {}
        for name, info in cls.model_fields.items():
            if info.is_required() or self.one_in(2):
                values[name] = self._model_field(cls, name, new_item)
        model = cls.model_construct(**values)
        if cls is OpenModel:
            for _ in range(self.below(3)):
                model.model_extra[self.pick(("new", "other", "é", "new?", "b", UNSET))] = new_item()
        if cls in (PrivateModel, PostInitModel) and self.one_in(4):
            setattr(model, "_cache" if cls is PrivateModel else "_kind", new_item())
        if self.one_in(8):
            model.model_fields_set.clear()
        if self.one_in(16):  # moves the first field to the end
            first = next(iter(vars(model)))
            vars(model)[first] = vars(model).pop(first)
        return model

    def _model_field(self, cls: Any, name: str, new_item: Callable[[], Any]) -> object:
        is_untyped = cls.model_fields[name].annotation is Any
        if self.one_in(2 if is_untyped else 16):
            return new_item()
        if name in FIELD_VALUES:
            return self.pick(FIELD_VALUES[name])
        inner = self.model(INNER_MODELS[cls][name], new_item)
        return inner if name == "child" else [inner] * self.below(3)

    def _size(self) -> int:
        size = min(self.pick(SIZES), self._size_left)
        self._size_left -= size
        return size

    def _scalar(self) -> object:
        match self.below(10):
            case 1:
                return self.pick((1, -1)) * 2 ** self.below(72) + self.below(3) - 1
            case 2:
                return struct.unpack(">d", self.take(8))[0]
            case 3:
                texts: Sequence[str | bytes] = ("x", "é", "😀", "?", b"?")
                return self.pick(texts) * self._size()
            case 4:
                return Decimal(self.below(256) - 9).scaleb(self.below(14) - 10)
            case 5:
                moment = datetime.min + timedelta(microseconds=int.from_bytes(self.take(8)) % (3 * 10**17))
                return moment.replace(tzinfo=self.pick(ZONES), fold=int(self.one_in(4)))
            case 6:
                return self.pick(UNSENDABLE if self.one_in(8) else RARE_VALUES)
            case _:
                return self.pick(CONSTANTS)

    def _container(self, new_item: Callable[[], Any]) -> object:
        count = range(self.pick((0, 1, 1, 2, 2, 3, 3, 16)))
        match self.below(16):
            case 0:
                return new_item()
            case 1 | 2:
                return self.pick((list, tuple))(new_item() for _ in count)
            case 3:
                return self.pick((set, frozenset, deque, Counter))(new_item() for _ in count)
            case 4:
                return {self._scalar() if self.one_in(2) else f"key{at}": new_item() for at in count}
            case 5:
                builders: Sequence[Callable[[range], object]] = (list, tuple, dict.fromkeys)
                return self.pick(builders)(range(self._size()))
            case 6:
                value = new_item()
                wrap = self.pick(WRAPPERS)
                is_deep = wrap is not Stream and self.one_in(8)
                for _ in range(self.pick((20, 21, 22, 31, 32, 63, 64, 65, 86)) if is_deep else 1):
                    value = wrap(value)
                return value
            case 7 | 8 | 9 | 10 | 11:
                return self._tamper(self.model(self.pick(MODELS), new_item))
            case _:
                cls = self.pick(list(FIELDS))
                record = cls(**{name: new_item() for name in FIELDS[cls][:4] if name == "a" or self.one_in(3)})
                return self._tamper(record)

    def _tamper(self, record: object) -> object:
        """Sometimes change a record's attributes, bypassing its class."""
        if self.one_in(32):
            vars(record)["undeclared"] = 1
        if self.one_in(32):
            vars(record).pop("a", None)
        if self.one_in(16):
            vars(record)["a"] = True  # which hooks and validators reject
        return record

    def forge(self, data: bytes, depth: int = 0) -> bytes:
        """Change a valid encoding as another version or an attacker might, but keep most lengths right."""
        if depth > 30:
            return data
        return self._repack(msgpack.unpackb(data, object_pairs_hook=tuple, strict_map_key=False), depth)

    def _repack(self, node: Any, depth: int) -> bytes:
        """Pack a tree in which maps are tuples of pairs, and sometimes change a node."""
        if self.one_in(64):
            return self.take(self.below(10))
        if self.one_in(64):
            return b"\x91" * self.pick((1, 60, 64, 250, 256)) + self._repack(node, depth + 1)
        if self.one_in(64):
            node = self.pick((None, True, 1, 1.5, "a", b"\x01", [], (), TIMESTAMP))
        if isinstance(node, msgpack.ExtType):
            body = node.data if node.code in p.EXT_RAW else self.forge(node.data, depth + 1)
            code = self.below(20) if self.one_in(32) else node.code
            return msgpack.packb(msgpack.ExtType(code, body))
        if isinstance(node, list):
            items = [self._repack(item, depth + 1) for item in node]
            return self._join(items, short=0x90, long=0xDD)
        if isinstance(node, tuple):
            pairs = [pair for key, value in node for pair in self._repack_pair(key, value, depth + 1)]
            return self._join(pairs, short=0x80, long=0xDF)
        if isinstance(node, str) and self.one_in(8):
            return self._forge_text(node)
        if isinstance(node, float) and node == 0:
            return b"\xca" + struct.pack(">f", node)  # Casty itself writes only 64-bit floats
        return msgpack.packb(node)

    def _repack_pair(self, key: object, value: object, depth: int) -> list[bytes]:
        """Return the packed pairs that replace one pair of a map: none, the same, or changed ones."""
        packed_value = self._repack(value, depth)
        pair = self._repack(key, depth) + packed_value
        if key in (UNSET, EXTRA) and self.one_in(3):
            return [self._forge_metadata()]
        match self.below(32):
            case 1:
                return []
            case 2:
                return [pair, pair]
            case 3 | 4:
                return [msgpack.packb(f"{key}?") + msgpack.packb(packed_value)]
            case 5:
                return [pair, msgpack.packb("new") + packed_value]
            case 6:
                return [pair, msgpack.packb("new?") + msgpack.packb(packed_value)]
            case 7:
                return [pair, self._forge_metadata()]
            case 8:
                return [self._forge_metadata(), pair]
            case _:
                return [pair]

    def _forge_metadata(self) -> bytes:
        key, value = self.pick(FORGED_METADATA)
        return msgpack.packb(key) + msgpack.packb(value)

    def _forge_text(self, text: str) -> bytes:
        data = bytearray((self.pick(FORGED_TEXTS) if self.one_in(3) else text).encode())
        for _ in range(self.below(3)):
            at = self.below(len(data) + 1)
            data[at : at + self.below(2)] = [self.pick(b"0123469.-+E_ T?\xff")] * self.below(2)
        header = bytes([0xA0 + len(data)]) if len(data) < 32 else b"\xdb" + len(data).to_bytes(4)
        return header + data

    def _join(self, parts: list[bytes], *, short: int, long: int) -> bytes:
        """Pack an array or a map in one of two formats, not always the shorter."""
        if len(parts) < 16 and not self.one_in(16):
            return bytes([short + len(parts)]) + b"".join(parts)
        return bytes([long]) + len(parts).to_bytes(4) + b"".join(parts)
