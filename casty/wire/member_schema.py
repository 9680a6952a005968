"""`Schema` says which commands a member can read: its state machines, types and classes (spec PEER-16)."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from enum import Enum, Flag
from types import MappingProxyType
from typing import Any, Final, NamedTuple, cast

from casty.base import _protocol as p
from casty.base.text import shown
from casty.values.dataclass_codec import OPTIONAL, constant_defaults
from casty.values.migration import has_migrate
from casty.values.packing import is_array, is_map, pack, unpack
from casty.values.records import LOOSE, UNSET, record_fields

BYTES_MAX: Final = 1 << 18
"""A schema that would be longer is sent without its types (spec PEER-16)."""

CALLBACK: Final = ""
STORE: Final = "$store4"
"""The names of the two state machines that a member can have."""

MACHINES_V0_2: Final = frozenset({"$leases", "$replicas"})
"""The members of that version tell these. Their commands have headers, which look like unreadable batches."""

STORE_V0_3: Final = "$store"
"""The name of the store in Casty 0.3, which cannot read the requests and records of later versions."""

_TYPED: Final = (p.EXT_DATACLASS, p.EXT_ENUM, p.EXT_MEMBER)
"""The extension values whose bodies begin with the name of a type."""


class Fields(NamedTuple):
    """The fields of a dataclass."""

    needed: frozenset[str]
    """A command without one of them cannot be read."""
    others: frozenset[str]

    def unmarked(self, fields: Mapping[Any, Any]) -> dict[str, object]:
        """The fields of a command, without the optional ones that this class does not have (spec COMMIT-8)."""
        plain = {
            name: value
            for name, value in fields.items()
            if not name.endswith(OPTIONAL) and name not in (UNSET, LOOSE)
        }
        known = (name for name in self.needed | self.others if name + OPTIONAL in fields)
        return plain | {name: unpack(fields[name + OPTIONAL]) for name in sorted(known)}

    def problem(self, fields: Any) -> str | None:
        """Why these fields of a command cannot be read; None if they can."""
        if not is_map(fields):
            return "no such dataclass"
        if unknown := fields.keys() - self.needed - self.others:
            return f"no field {_listed(unknown)}"
        missing = self.needed - fields.keys()
        return f"the command has no field {_listed(missing)}" if missing else None


class Values(NamedTuple):
    """The values of an enum, as far as they are integers or strs."""

    values: frozenset[int | str]

    def problem(self, value: object) -> str | None:
        """Why this value in a command cannot be read; None if it can."""
        is_known = type(value) not in (int, str) or value in self.values
        return None if is_known else f"no value {shown(value)}"


class Bits(NamedTuple):
    """The bits that the flags of an enum have together."""

    bits: int

    def problem(self, value: Any) -> str | None:
        """Why this combination in a command cannot be read; None if it can."""
        if type(value) is not int:
            return "no such flags"
        return f"no flag {value & ~self.bits}" if value & ~self.bits else None


class Names(NamedTuple):
    """The names of the members of an enum (spec VALUE-10)."""

    names: frozenset[str]

    def problem(self, name: object) -> str | None:
        """Why this member or these flags cannot be read; None if they can."""
        unknown = {each for each in (name if is_array(name) else [name]) if type(each) is str} - self.names
        return f"no member {_listed(unknown)}" if unknown else None


class AnyFields(NamedTuple):
    """The fields of a dataclass that converts other ones in `migrate`."""

    def problem(self, fields: object) -> str | None:
        """Nothing is known to be missing."""
        return None


type Shape = Fields | Values | Bits


class ClassSchema(NamedTuple):
    """A class of replicated actors."""

    name: str
    messages: frozenset[str] | None
    """The names of the types that it takes; None for any."""
    attributes: frozenset[str]
    migrates: bool

    def packable(self) -> list[object]:
        """The class as a schema holds it."""
        messages = None if self.messages is None else sorted(self.messages)
        return [self.name, messages, sorted(self.attributes), self.migrates]

    @classmethod
    def of(cls, packed: Any) -> ClassSchema:
        """The class in a schema. Raises TypeError or ValueError."""
        name, messages, attributes, migrates = packed
        taken = None if messages is None else frozenset(map(str, messages))
        return cls(str(name), taken, frozenset(map(str, attributes)), bool(migrates))


class Schema(NamedTuple):
    """The commands that one member can read."""

    machines: frozenset[str]
    """The names of its state machines."""
    types: Mapping[str, Shape] | None
    """The dataclasses and enums by name; None if the member does not say."""
    classes: Mapping[str, ClassSchema] = MappingProxyType({})
    """The classes of replicated actors, by the name of their actors."""
    migrating: frozenset[str] = frozenset()
    """The dataclasses that have `migrate`; empty without classes."""
    members: Mapping[str, frozenset[str]] = MappingProxyType({})
    """The names of the members of each enum; empty without classes."""

    @property
    def has_state(self) -> bool:
        """Whether it has a state of the user. If not, it keeps the values for an apply callback."""
        return bool(self.classes) or CALLBACK in self.machines

    @classmethod
    def of(
        cls,
        machines: Iterable[str],
        types: Mapping[str, type],
        classes: Mapping[str, ClassSchema] | None = None,
    ) -> Schema:
        """The schema of a node with these state machines, types and classes."""
        migrating = frozenset(name for name, kind in types.items() if classes and has_migrate(kind))
        shapes = {name: _shape_of(kind) for name, kind in types.items()}
        members = {
            name: frozenset(kind.__members__)
            for name, kind in types.items()
            if classes and issubclass(kind, Enum)
        }
        return cls(frozenset(machines), shapes, classes or {}, migrating, members)

    def encode(self) -> bytes:
        """The schema as other members get it (spec PEER-16)."""
        machines = sorted(self.machines)
        classes = {name: actor.packable() for name, actor in sorted(self.classes.items())}
        members = {name: sorted(names) for name, names in sorted(self.members.items())}
        more = [classes, sorted(self.migrating), members] if classes else []
        if self.types is not None:
            types = {name: _packable(shape) for name, shape in sorted(self.types.items())}
            data = pack([machines, types, *more])
            if len(data) <= BYTES_MAX:
                return data
        members.clear()
        return pack([machines, None, *more])

    @classmethod
    def decode(cls, data: bytes) -> Schema:
        """The schema that another member has sent. Raises ValueError if it is invalid."""
        if len(data) > BYTES_MAX:
            msg = f"the data has {len(data):,} bytes; the limit is {BYTES_MAX:,}"
            raise ValueError(msg)
        try:
            content: Any = unpack(data)  # every other form raises one of these errors
            machines, types, *more = content
            classes, migrating, members = more or (dict[str, Any](), list[str](), dict[str, Any]())
            shapes = None if types is None else {str(name): _shape(kind) for name, kind in types.items()}
            actors = {str(name): ClassSchema.of(actor) for name, actor in classes.items()}
            names = {str(name): frozenset(map(str, each)) for name, each in members.items()}
            return cls(frozenset(map(str, machines)), shapes, actors, frozenset(map(str, migrating)), names)
        except (TypeError, ValueError, AttributeError) as error:
            msg = f"the data is no list of state machines and types: {error}"
            raise ValueError(msg) from None


def _shape_of(cls: Any) -> Shape:
    if not issubclass(cls, Enum):
        fields = record_fields(cls)
        needed = frozenset(field.name for field in fields if field.init) - constant_defaults(cls).keys()
        return Fields(needed, frozenset(field.name for field in fields) - needed)
    values: list[Any] = [member._value_ for member in cls.__members__.values()]
    if issubclass(cls, Flag):
        bits = 0
        for value in values:
            bits |= value
        return Bits(bits)
    return Values(frozenset(value for value in values if type(value) in (int, str)))


def _packable(shape: Shape) -> object:
    return shape.bits if isinstance(shape, Bits) else [sorted(part, key=repr) for part in shape]


def _shape(packed: Any) -> Shape:
    if type(packed) is int:
        return Bits(packed)
    first, *rest = map(frozenset[Any], packed)
    if rest and not all(isinstance(name, str) for name in first.union(*rest)):
        raise TypeError("the name of a field is a str")
    return Fields(first, *rest) if rest else Values(first)


def type_name_of(message: bytes) -> str | None:
    """The name of a message's type; None for the built-in types that are extension values."""
    value = unpack(message)
    if not isinstance(value, tuple):
        return f"builtins:{type(value).__qualname__}"
    code, body = cast("tuple[int, bytes]", value)
    return cast("list[str]", unpack(body))[0] if code in _TYPED else None


def _listed(names: Iterable[str]) -> str:
    return ", ".join(map(shown, sorted(names)))


def first_unreadable(
    command: bytes,
    types: Mapping[str, Shape | AnyFields],
    members: Mapping[str, frozenset[str]] = MappingProxyType({}),
    meaning: Callable[[str], str] = str,
) -> tuple[str, str] | None:
    """The first type in a command that a member with these types cannot read, and why; None if it can.

    `members` are those of `Schema`. `meaning` gives the name that a type has there.
    """
    values: list[Any] = [unpack(command)]
    while values:
        value = values.pop()
        if is_map(value):
            values += [*value, *value.values()]
        elif is_array(value):
            values += value
        elif isinstance(value, tuple):
            code, body = cast("tuple[int, bytes]", value)
            content: Any = None if code in p.EXT_RAW else unpack(body)
            if code in _TYPED:
                name, content = meaning(content[0]), content[1]
                shape: Shape | AnyFields | Names | None = types.get(name)
                if code == p.EXT_MEMBER:
                    shape = Names(members[name]) if name in members else None
                if isinstance(shape, Fields) and is_map(content):
                    content = shape.unmarked(content)
                if why := shape.problem(content) if shape is not None else "no such type":
                    return name, why
            values.append(content)
    return None
