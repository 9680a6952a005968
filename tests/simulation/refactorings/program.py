"""One version of a generated application: its description, source code and loaded modules.

Each class, field, enum member and attribute has a number that no refactoring changes. An *abstract value*
refers to its parts by these numbers, so it can be compared across versions. It is an `Instance`, a `Members`, a
tuple of abstract values, or a scalar.
"""

import sys
from collections.abc import Iterator
from dataclasses import dataclass, field
from enum import Enum, Flag, auto
from types import ModuleType
from typing import Any, Final, cast

MODULES: Final = ("shop", "shop.orders", "shop.billing", "shop.model")
RECORDS: Final = ("dataclass", "NamedTuple", "BaseModel")
ENUMS: Final = ("Enum", "IntEnum", "Flag")
FILLED: Final = -1
"""The value that `migrate` supplies for a new field or attribute, if its `is_filled_by_migrate` is true."""

_IMPORTS: Final = """\
import datetime
from collections import Counter
from dataclasses import dataclass, field
from enum import Enum, Flag, IntEnum, auto
from typing import NamedTuple
from uuid import UUID, uuid4
from pydantic import BaseModel, Field, model_validator
from casty import ApplicationError, Done, Failed, Job, ReplicatedActor, Table, stored_as
from tests.simulation.refactorings.steps import Look, Stepper
import shop
"""

_RULE: Final = "    if self.n % 2: raise ValueError('n is odd')"
_RULES: Final = {
    "dataclass": ("def __post_init__(self):", _RULE),
    "BaseModel": ("@model_validator(mode='after')", "def check(self):", _RULE, "    return self"),
}

type Hint = str | int | tuple[str, Hint, Hint]
"""A type annotation: a scalar type's name, a class's number, or "pair" or "union" followed by two hints."""


class Default(Enum):
    """Markers for a part with no default, or with a default that differs on every call."""

    NONE = auto()
    VARIES = auto()


@dataclass(frozen=True)
class Instance:
    """The abstract value of an instance of the class with this number."""

    number: int
    fields: tuple[tuple[int, object], ...]
    """The number and abstract value of each field, sorted by number."""


@dataclass(frozen=True)
class Members:
    """The abstract value of one enum member, or of a combination of flags."""

    number: int
    members: frozenset[int]


@dataclass
class Part:
    """A record field, an enum member or an actor attribute."""

    name: str
    hint: Hint = "int"
    default: object = Default.NONE
    """A `Default` or an abstract value. For an enum member, the source code of its value."""
    container: str = ""
    """The attribute's container type: "list", "dict", "Counter", "Table", or "" for a plain value."""
    key: Hint = "int"
    stored_as: str = ""
    """The former name that the part keeps with `casty.stored_as`, if any."""
    has_factory: bool = False
    """Whether a field gets its constant default from a `default_factory`."""
    is_retyped: bool = False
    """Whether a refactoring has changed this field's type but kept its default, which may no longer fit."""

    @property
    def is_filled_by_migrate(self) -> bool:
        """Whether the remedy for adding this part supplies `FILLED`, which takes precedence over a default."""
        return isinstance(self.default, Default) or type(self.default) is int

    @property
    def stored_name(self) -> str:
        return self.stored_as or self.name

    def rename_in_code(self, name: str) -> None:
        """Rename the part, and keep its stored name."""
        self.stored_as = self.stored_name
        self.name = name


@dataclass
class Class:
    """The description of a generated class."""

    name: str
    module: str
    kind: str
    """One of RECORDS or ENUMS, "ApplicationError" or "actor"."""
    parts: dict[int, Part]
    role: str = ""
    """The class's use, if special: "message", "job", "key", "error", "style", "state" or "inbox".

    The last two are actors. The class "style" has only constant defaults, and serves as a default factory.
    """
    drops_unknown_names: bool = False
    """Whether the class has a leftover `migrate` that drops all names that the class does not declare."""
    has_rule: bool = False

    def accepts(self, n: int) -> bool:
        """Return whether the class's validation rule, if it has one, accepts this value of the field `n`."""
        return not self.has_rule or self.kind == "NamedTuple" or n % 2 == 0


@dataclass(eq=False)
class Program:
    """One version of the generated application.

    For the classes and parts in `remedied`, it includes the aliases and migrations that the manual recommends
    for reading data written with the classes in `other`.
    """

    label: str
    classes: dict[int, Class]
    """The classes by number. Each refers only to earlier ones."""
    other: dict[int, Class] = field(default_factory=dict[int, Class])
    remedied: frozenset[int] = frozenset()

    def __post_init__(self) -> None:
        self.modules = {name: ModuleType(name) for name in MODULES}
        self.types: dict[int, Any] = {}

    @property
    def attributes(self) -> dict[int, Part]:
        return self.classes[self.number_of("state")].parts

    def number_of(self, role: str) -> int:
        """Return the number of the class with this role."""
        return next(number for number, each in self.classes.items() if each.role == role)

    def load(self) -> None:
        """Execute the generated source code in this version's modules."""
        sys.modules.update(self.modules)
        for name, module in self.modules.items():
            exec(_IMPORTS, vars(module))
            if name != "shop":
                setattr(self.modules["shop"], name.removeprefix("shop."), module)
        for number, each in self.classes.items():
            names = vars(self.modules[each.module])
            exec(compile("\n".join(self._lines(number)), each.module, "exec", dont_inherit=True), names)
            self.types[number] = names[each.name]

    def old_names(self) -> Iterator[tuple[int, str]]:
        """Yield the number and former name of each class that needs an alias from `register_type`."""
        for number in sorted(self.remedied & self.classes.keys() & self.other.keys()):
            yield number, f"{self.other[number].module}:{self.other[number].name}"

    def formerly_declared(self) -> list[int]:
        """Return the classes that need `register_type` because only the other version's messages name them."""
        sent = _classes_in_messages(self.other) & self.classes.keys()
        aliased = dict(self.old_names()).keys()
        return sorted(sent - _classes_in_messages(self.classes) - aliased)

    def accepts_from_clients(self, number: int) -> bool:
        """Return whether this version's messages name a class, or did so in the version that it replaces."""
        return number in _classes_in_messages(self.classes) | _classes_in_messages(self.other)

    def named_in_migrate(self, number: int) -> set[int]:
        """Return the numbers of a record class's fields whose names occur in its `migrate`."""
        source = "".join(self._lines(number)).partition("def migrate")[2]
        return {n for n, part in self.classes[number].parts.items() if repr(part.stored_name) in source}

    def source(self) -> list[str]:
        lines = [f"{each.module:<13}| {line}" for n, each in self.classes.items() for line in self._lines(n)]
        lines += [f"register_type({self._hint(number)}, {name!r})" for number, name in self.old_names()]
        lines += [f"register_type({self._hint(number)})" for number in self.formerly_declared()]
        return lines

    # ------------------------------------------------------------------------------ abstract values and objects

    def build(self, abstract: object) -> Any:
        """Construct the Python object for an abstract value."""
        return eval(self.expression(abstract), vars(self.modules["shop"]))

    def expression(self, abstract: object) -> str:
        """Return source code that evaluates to an abstract value."""
        match abstract:
            case Instance(number, fields):
                owner = self.classes[number]
                arguments = ", ".join(f"{owner.parts[n].name}={self.expression(each)}" for n, each in fields)
                return f"{self._hint(number)}{'.model_construct' * (owner.kind == 'BaseModel')}({arguments})"
            case Members(number, members):
                names = (f"{self._hint(number)}.{self.classes[number].parts[n].name}" for n in sorted(members))
                return " | ".join(names) or f"{self._hint(number)}(0)"
            case tuple():
                items = cast("tuple[object, ...]", abstract)
                return f"({''.join(self.expression(item) + ', ' for item in items)})"
            case dict():
                rows = cast("dict[object, object]", abstract).items()
                return f"{{{', '.join(f'{self.expression(k)}: {self.expression(v)}' for k, v in rows)}}}"
            case _:
                return repr(abstract)

    def to_abstract(self, value: Any) -> object:
        """Return the abstract value of a Python object. An instance of another version's class matches none."""
        kind = type(cast("object", value))
        if kind is tuple:
            return tuple(map(self.to_abstract, value))
        number = next((number for number, each in self.types.items() if each is kind), None)
        if number is None:
            return repr(value) if isinstance(value, tuple | Enum) else cast("object", value)
        parts = sorted(self.classes[number].parts.items())
        if not isinstance(value, Enum):
            return Instance(
                number, tuple((n, self.to_abstract(getattr(value, part.name))) for n, part in parts)
            )
        names = [each.name for each in value] if isinstance(value, Flag) else [value.name]
        return Members(number, frozenset(n for n, part in parts if part.name in names))

    # -------------------------------------------------------------------------------------------- the source

    def resolve(self, hint: Hint) -> Hint:
        """Return `hint` with every removed class replaced by `int`."""
        if isinstance(hint, tuple):
            return hint[0], self.resolve(hint[1]), self.resolve(hint[2])
        return hint if isinstance(hint, str) or hint in self.classes else "int"

    def _hint(self, hint: Hint) -> str:
        match hint := self.resolve(hint):
            case int():
                return f"{self.classes[hint].module}.{self.classes[hint].name}"
            case ("pair", first, second):
                return f"tuple[{self._hint(first)}, {self._hint(second)}]"
            case (_, first, second):
                return f"{self._hint(first)} | {self._hint(second)}"
            case _:
                return hint

    def _lines(self, number: int) -> Iterator[str]:
        each = self.classes[number]
        before = self.other[number].parts if number in self.other else each.parts
        job = ["Job[object]"] * (each.role == "job")
        if stored_names := {part.name: part.stored_as for part in each.parts.values() if part.stored_as}:
            yield f"@stored_as(**{stored_names})"
        if each.kind == "actor":
            message = self._hint(self.number_of("message"))
            outcome = self._hint(self.number_of("job"))
            messages = f"Look | {message} | Done[{outcome}] | Failed[{outcome}]"
            yield f"class {each.name}(Stepper, ReplicatedActor[{messages}]):"
        elif each.kind == "dataclass":
            yield "@dataclass(frozen=True, kw_only=True)"
            yield f"class {each.name}({''.join(job)}):"
        else:
            yield f"class {each.name}({', '.join([each.kind, *job])}):"
        yield from (f"    {line}" for line in self._body(each, before))
        if each.kind not in ENUMS:
            yield from (f"    {line}" for line in self._migrate(each, before))

    def _body(self, owner: Class, before: dict[int, Part]) -> Iterator[str]:
        parts = owner.parts.values()
        if owner.kind in ENUMS:
            yield from (f"{part.name} = {part.default}" for part in parts)
            for number in sorted(self.remedied & before.keys() & owner.parts.keys()):
                yield f"{before[number].name} = {owner.parts[number].name}"
        elif owner.kind == "ApplicationError":
            yield "def __init__(self, detail): self.detail = detail"
        elif owner.kind == "actor":
            yield "def __init__(self):"
            yield from [f"    self.{part.name} = {self._initial(part)}" for part in parts] or ["    pass"]
        else:
            for part in sorted(parts, key=lambda part: part.default is not Default.NONE):
                yield f"{part.name}: {self._hint(part.hint)}{self._default(owner, part)}"
            if owner.has_rule and owner.kind != "NamedTuple":
                yield from _RULES[owner.kind]

    def _initial(self, part: Part) -> str:
        if part.container == "Table":
            return f"Table[{self._hint(part.key)}, {self._hint(part.hint)}]()"
        if part.container:
            return f"{part.container}()"
        return "uuid4()" if part.default is Default.VARIES else self.expression(part.default)

    def _default(self, owner: Class, part: Part) -> str:
        if part.default is Default.NONE:
            return ""
        if part.default is Default.VARIES:
            factory = "uuid4"
        elif not part.has_factory or owner.kind == "NamedTuple":
            return f" = {self.expression(part.default)}"
        elif isinstance(part.default, Instance):
            factory = self._hint(part.default.number)
        else:
            factory = f"lambda: {self.expression(part.default)}"
        return f" = {'Field' if owner.kind == 'BaseModel' else 'field'}(default_factory={factory})"

    def _migrate(self, owner: Class, before: dict[int, Part]) -> Iterator[str]:
        lines: list[str] = []
        for number in sorted(self.remedied & (before.keys() | owner.parts.keys())):
            old = before.get(number)
            new = owner.parts.get(number)
            if old and new:
                lines.append(f"if {old.name!r} in stored: stored[{new.name!r}] = stored.pop({old.name!r})")
            elif new and new.is_filled_by_migrate:
                lines.append(f"stored.setdefault({new.name!r}, {FILLED})")
            elif old and owner.kind != "actor":
                lines.append(f"stored.pop({old.name!r}, None)")
        if lines or owner.drops_unknown_names:
            names = [part.stored_name for part in owner.parts.values()]
            result = (
                f"{{key: stored[key] for key in {names} if key in stored}}"
                if owner.drops_unknown_names
                else "stored"
            )
            yield from ("@staticmethod", "def migrate(stored):")
            yield from (f"    {line}" for line in [*lines, f"return {result}"])


def _classes_in_messages(classes: dict[int, Class]) -> set[int]:
    """Return the numbers of the message and job classes, and of all classes that their fields can contain."""
    found: set[int] = set()
    hints: list[Hint] = [number for number, each in classes.items() if each.role in ("message", "job")]
    while hints:
        hint = hints.pop()
        if isinstance(hint, tuple):
            hints += hint[1:]
        elif isinstance(hint, int) and hint in classes:
            found.add(hint)
            hints += [part.hint for part in classes[hint].parts.values()]
    return found
