"""`ActorClass`: one class of replicated actors under one name. It creates objects from attributes, and fits the
attributes of other versions to the class (ACTOR-61)."""

from __future__ import annotations

import inspect
from collections import deque
from collections.abc import Callable, Collection, Mapping, Sized
from functools import partial
from types import MemberDescriptorType
from typing import Any, cast, get_origin

from casty.base.arguments import checked_seconds
from casty.base.exceptions import text_of
from casty.errors import ActorStartError, SerializationError
from casty.replicated.actor import ReplicatedActor
from casty.replicated.jobs.job import Done, Failed
from casty.replicated.jobs.messages import DONE_TYPE, FAILED_TYPE
from casty.replicated.layout import KEPT, looks_renamed
from casty.replicated.store import Writes
from casty.replicated.table import Table
from casty.runtime.hooks import HOOKS
from casty.runtime.message_types import Types, class_name, message_types, type_arguments
from casty.values.dataclass_codec import listed
from casty.values.packing import is_map
from casty.values.value_codec import ValueCodec
from casty.wire.member_schema import ClassSchema

type Values = dict[str, Any]
"""The attributes of an object."""


class ShapeError(Exception):
    """The stored attributes do not fit the class. The text names both shapes and the remedy."""


class ActorClass:
    """The class, its arguments, and the names of its attributes."""

    def __init__(
        self, name: str, kind: type[ReplicatedActor[Any]], arguments: Mapping[str, object], codec: ValueCodec
    ) -> None:
        """`codec` encodes states. Raises TypeError if the class cannot work or its attributes cannot be saved,
        and ActorStartError if its constructor raises."""
        self.name = name
        self.kind: type[ReplicatedActor[Any]] = get_origin(kind) or kind
        self.accepted = message_types(kind)
        """The types of its messages; None for any."""
        self.idempotency_seconds = checked_seconds("idempotency_seconds", self.kind.idempotency_seconds)
        self._jobs: dict[type, Types | None] = {each: type_arguments(kind, each) for each in (Done, Failed)}
        self._migrate: Callable[[Values], object] | None = getattr(self.kind, "migrate", None)
        self._arguments = arguments
        self._codec = codec
        self._slots = tuple(
            slot
            for cls in self.kind.__mro__
            for slot, value in vars(cls).items()
            if type(value) is MemberDescriptorType and cls is not ReplicatedActor
        )
        _check_class(self.kind)
        first = self.initial()
        self.attributes = frozenset(first)
        self._mappings: dict[str, Any] = {
            name: type(value) for name, value in first.items() if type(value) in (Table, dict)
        }

    def describe(self, types: Mapping[str, type]) -> ClassSchema:
        """The class as other members learn it. `types` are this node's types by their names on the wire."""
        messages = None
        if (accepted := self.accepted) is not None:
            named = {name for name, cls in types.items() if issubclass(cls, accepted)}
            named |= {
                name for name, cls in ((DONE_TYPE, Done), (FAILED_TYPE, Failed)) if issubclass(cls, accepted)
            }
            messages = frozenset(named | set(map(class_name, accepted)))
        return ClassSchema(class_name(self.kind), messages, self.attributes, self._migrate is not None)

    def takes(self, outcome: type, job: object) -> bool:
        """Whether the class takes `Done` or `Failed` for this job."""
        jobs = self._jobs[outcome]
        return jobs is None or isinstance(job, jobs)

    def refusal(self, message: Any) -> str:
        """Why the class does not take the message; empty if it does."""
        kind = type(cast("object", message))
        if kind in self._jobs and not self.takes(kind, message.job):
            return f"{self.kind.__qualname__} takes no {kind.__name__}[{type(message.job).__qualname__}]"
        if self.accepted is None or isinstance(message, self.accepted):
            return ""
        kinds = " or ".join(kind.__qualname__ for kind in self.accepted)
        return f"{self.kind.__qualname__} takes {kinds}, not {type(message).__qualname__}"

    def initial(self) -> Values:
        """What the constructor sets, as if it had been saved. Raises like the constructor of this class."""
        try:
            actor = self.kind(**self._arguments)
        except Exception as error:
            has_used_context = isinstance(error, AttributeError) and error.name == "context"
            hint = ": only `receive` has a context" if has_used_context else ""
            raise ActorStartError(f"{self.kind.__qualname__} raised {text_of(error, repr)}{hint}") from error
        if hasattr(actor, "context"):
            raise TypeError(
                f"{self.kind.__qualname__} sets `context`, which belongs to Casty: choose another name"
            )
        values = self.values_of(actor)
        for name, value in values.items():
            if isinstance(value, Table):
                rows = cast("Table[object, object]", value).items()
                values[name] = Table((key, self._copy(name, row)) for key, row in rows)
            else:
                values[name] = self._copy(name, value)
        return values

    def _copy(self, name: str, value: object) -> object:
        return self._codec.decode(self.encode(name, value))

    def encode(self, name: str, value: object) -> bytes:
        """The bytes of an attribute or a row. Raises SerializationError with the name of the attribute."""
        try:
            return self._codec.encode(value)
        except SerializationError as error:
            hint = "; a Table must be an attribute itself" if Table.__module__ in str(error) else ""
            text = f"attribute {name!r} of {self.kind.__qualname__} cannot be saved: {error}{hint}"
            raise SerializationError(text) from None

    def create(self, values: Values) -> ReplicatedActor[Any]:
        """An object with these attributes. The constructor does not run. Raises ShapeError."""
        for name, kind in self._mappings.items():
            if (kind is Table) != (type(values[name]) is Table) and isinstance(values[name], Mapping):
                values[name] = self._converted(name, values[name], kind)
        actor = object.__new__(self.kind)
        for name, value in values.items():
            object.__setattr__(actor, name, value)
        return actor

    def _converted(self, name: str, stored: Mapping[Any, Any], kind: Callable[[Any], Sized]) -> object:
        """A dict as a Table, or the reverse, because another version of the class had the other one."""
        try:
            converted = kind(stored)
        except TypeError as error:
            raise ShapeError(f"attribute {name!r} cannot become a Table: {error}") from None
        if len(converted) != len(stored):
            raise ShapeError(f"attribute {name!r} cannot become a Table: two enums in its keys have one value")
        return converted

    def values_of(self, actor: ReplicatedActor[Any]) -> Values:
        """The attributes that are set on the object itself."""
        values: Values = getattr(actor, "__dict__", {})
        if self._slots:
            return values | {name: getattr(actor, name) for name in self._slots if hasattr(actor, name)}
        return values

    def check_names(self, values: Values) -> None:
        """Raises TypeError if `receive` has added or deleted an attribute."""
        if values.keys() != self.attributes:
            added, deleted = sorted(values.keys() - self.attributes), sorted(self.attributes - values.keys())
            what = (
                f"added the attribute {listed(added)}" if added else f"deleted the attribute {listed(deleted)}"
            )
            remedy = "the constructor must set all attributes; use None for one that has no value"
            raise TypeError(f"{self.kind.__qualname__} has {what}: {remedy}")

    def fit(self, stored: Collection[str], read: Callable[[str], object]) -> tuple[Values, Values, list[str]]:
        """Fits attributes with other names than those of the class. `read` decodes one, or raises
        SerializationError.

        Returns the attributes of the class, other ones that `migrate` has returned, and the stored names of
        those that were not read. Raises ShapeError, and SerializationError for an attribute of the class.
        """
        values, unread = dict[str, Any](), list[str]()
        for key in stored:
            name = key.removesuffix(KEPT)
            try:
                if name in self.attributes or self._migrate is not None:
                    values[name] = read(key)
                    continue
            except SerializationError:
                if name in self.attributes:
                    raise
            unread.append(key)
        if self._migrate is not None and self.attributes ^ {key.removesuffix(KEPT) for key in stored}:
            values = self._migrated(self._migrate, values, stored)
        names = [name + KEPT if name + KEPT in stored else name for name in values]
        if looks_renamed([*names, *unread], self.attributes):
            remedy = "define" if self._migrate is None else "rename or remove the old attributes in"
            why = f"that looks like a rename, so {remedy} the static method `migrate(stored: dict) -> dict`"
            raise self._error(stored, why)
        if self.attributes - values.keys():
            values = self.initial() | values
        others = {name: values.pop(name) for name in list(values) if name not in self.attributes}
        return values, others, unread

    def _migrated(self, migrate: Callable[[Values], object], values: Values, stored: Collection[str]) -> Values:
        before = self._plain(values)
        try:
            result = migrate(dict(values))
        except Exception as error:
            raise self._error(stored, f"`migrate` raised {text_of(error, repr)}") from error
        if not is_map(result) or not all(isinstance(name, str) for name in result):
            raise self._error(stored, f"`migrate` returned {type(result).__name__}; expected a dict by name")
        migrated: Values = result
        if migrated.keys() == values.keys() and self._plain(migrated) != before:
            why = "`migrate` changes values but no name, so each message would repeat that: remove the old name"
            raise self._error(stored, why)
        return migrated

    def _plain(self, values: Values) -> dict[str, object]:
        """The values in a form that shows each change."""
        plain: dict[str, object] = {}
        for name, value in values.items():
            encode = partial(self.encode, name)
            if value.__class__ is Table:
                Table.save(value, b"", encode, writes := Writes())
                plain[name] = id(value), writes.ranges, writes.keys
            else:
                plain[name] = encode(value)
        return plain

    def _error(self, stored: Collection[str], why: str) -> ShapeError:
        theirs, mine = listed(sorted(key.removesuffix(KEPT) for key in stored)), listed(sorted(self.attributes))
        return ShapeError(f"it has the attributes {theirs}, and {self.kind.__qualname__} has {mine}: {why}")


def _check_class(kind: type[ReplicatedActor[Any]]) -> None:
    """Raises TypeError for the mistakes that would otherwise go unnoticed."""
    name = kind.__qualname__
    if inspect.isabstract(kind) or not inspect.iscoroutinefunction(kind.receive):
        raise TypeError(f"{name} needs `async def receive(self, msg, ctx)`, and no abstract method")
    for hook in HOOKS:
        if hook != "receive" and hasattr(kind, hook):
            raise TypeError(f"{name} defines {hook}; the only hook of a replicated actor is receive")
    if not isinstance(inspect.getattr_static(kind, "migrate", staticmethod(id)), staticmethod | classmethod):
        raise TypeError(f"{name}.migrate must be a static method: it gets the stored attributes, and no object")
    for attribute, value in [item for cls in kind.__mro__ for item in vars(cls).items() if item[0][:2] != "__"]:
        if isinstance(value, Table) or (isinstance(value, list | dict | set | deque) and not value):
            raise TypeError(f"{name}.{attribute} belongs to the class, so it is not saved: set it in __init__")
