"""Match a value against a type hint in full, and say which part of it has the wrong type (VALUE-12). Pure.

`hint_compiler` builds a tree of matchers from a hint. Only the sender of a command uses them. Readers keep to
the checks in `field_types`, because a stricter reader would refuse what is already in a log or a store.
"""

from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from functools import cached_property, lru_cache
from typing import Any, Final, NamedTuple, override

from casty.base.text import clipped, shown
from casty.serialization.dataclass_codec import ABSENT, is_recreated
from casty.serialization.defaults import constant_defaults
from casty.serialization.field_types import BUFFERS
from casty.serialization.records import record_fields
from casty.serialization.round_trip import PLAIN

type Part = tuple[str, Matcher, object]
"""A part of a value: its path segment, such as `[3]` or `.price`, its matcher, and the part itself."""

_ITERABLE: Final = (list, tuple, set, frozenset, deque, dict, frozendict, str, bytes, *BUFFERS)
"""The classes whose items are matched. Iterating over a registered class could use it up, or never end."""
_MAPPINGS: Final = (dict, frozendict)


class Mismatch(NamedTuple):
    """The innermost part of a value that contradicts a type hint."""

    path: str
    problem: str
    is_in_record: bool = False
    """Whether the path leads through the field of a generic record."""


class Matcher(ABC):
    """Matches values against one type hint, whose text is `name`."""

    is_deep = True
    """Whether the result depends on more than the class of a value."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.fitting: set[type] = set()
        """Cache of classes whose instances always match."""

    @abstractmethod
    def fits(self, value: Any) -> bool: ...

    def accepts(self, value: object) -> bool:
        """Like `fits`, but give the benefit of the doubt if matching never ends.

        That happens with `type Text = Sequence[Text]` and a str, whose items are strs again.
        """
        try:
            return self.fits(value)
        except RecursionError:
            return True

    def fits_all(self, values: Collection[Any]) -> bool:
        return self.fitting.issuperset(map(type, values)) or all(map(self.fits, values))

    def parts(self, value: Any) -> Iterator[Part]:
        """Yield the parts of a value that have hints of their own, unless the value has the wrong class."""
        return iter(())

    def find_mismatch(self, value: object) -> Mismatch:
        """Describe why a value does not fit."""
        for segment, matcher, part in self.parts(value):
            if not matcher.fits(part):
                path, problem, is_in_record = matcher.find_mismatch(part)
                return Mismatch(segment + path, problem, is_in_record or segment.startswith("."))
        return Mismatch("", self.describe(value))

    def describe(self, value: object) -> str:
        if value is ABSENT:
            return "is missing"
        return f"has the type {type(value).__qualname__}, but is declared as {self.name}"


class ClassMatcher(Matcher):
    """Matches by `test`, which must depend only on a value's class."""

    is_deep = False

    def __init__(self, name: str, test: Callable[[object], bool]) -> None:
        super().__init__(name)
        self._test = test

    @override
    def fits(self, value: object) -> bool:
        if type(value) not in self.fitting:
            if value is ABSENT or not self._test(value):
                return False
            self.fitting.add(type(value))
        return True


class AnyMatcher(Matcher):
    is_deep = False

    @override
    def fits(self, value: object) -> bool:
        return value is not ABSENT

    @override
    def fits_all(self, values: Collection[Any]) -> bool:
        return True


class UndeclaredKey(Matcher):
    """Stands for the other keys of the closed `TypedDict` called `name`."""

    @override
    def fits(self, value: object) -> bool:
        return False

    @override
    def describe(self, value: object) -> str:
        return f"is not a key of {self.name}, which is closed"


ANY: Final = AnyMatcher("Any")


class LiteralMatcher(Matcher):
    def __init__(self, name: str, values: Sequence[object]) -> None:
        super().__init__(name)
        self._by_class = {type(each): [one for one in values if type(one) is type(each)] for each in values}

    @override
    def fits(self, value: object) -> bool:
        if value in self._by_class.get(type(value), ()):
            return True
        # Equality is not enough: 1.0 cannot index a list, and "red" lacks the attributes of a `StrEnum`.
        return any(isinstance(value, cls) and value in values for cls, values in self._by_class.items())

    @override
    def describe(self, value: object) -> str:
        if type(value) not in PLAIN:
            return super().describe(value)
        return f"is the {type(value).__qualname__} {shown(value)}, but is declared as {self.name}"


class UnionMatcher(Matcher):
    def __init__(self, members: Sequence[Matcher]) -> None:
        super().__init__(clipped(" | ".join(member.name for member in members)))
        self._members = sorted(members, key=lambda member: member.is_deep)
        self.is_deep = self._members[-1].is_deep

    @override
    def fits(self, value: object) -> bool:
        if type(value) in self.fitting:
            return True
        for member in self._members:
            if member.fits(value):
                if not member.is_deep:
                    self.fitting.add(type(value))
                return True
        return False

    @override
    def find_mismatch(self, value: object) -> Mismatch:
        """Describe the mismatch in the member that the value was probably meant for, which is the deepest."""
        found = [member.find_mismatch(value) for member in self._members if any(member.parts(value))]
        return max(found, key=_depth, default=Mismatch("", self.describe(value)))

    @override
    def parts(self, value: object) -> Iterator[Part]:
        return (part for member in self._members for part in member.parts(value))


def _depth(mismatch: Mismatch) -> tuple[int, bool]:
    # A wrong tag only shows that the value belongs to another member of the union.
    return mismatch.path.count("[") + mismatch.path.count("."), "Literal[" not in mismatch.problem


class Reference(Matcher):
    """Stands for a hint that contains itself, and so can only be compiled when a value needs it."""

    def __init__(self, name: str, compile_hint: Callable[[], Matcher]) -> None:
        super().__init__(name)
        self._compile_hint = compile_hint

    @cached_property
    def _target(self) -> Matcher:
        return self._compile_hint()

    @override
    def fits(self, value: object) -> bool:
        return self._target.fits(value)

    @override
    def parts(self, value: object) -> Iterator[Part]:
        return self._target.parts(value)

    @override
    def find_mismatch(self, value: object) -> Mismatch:
        return self._target.find_mismatch(value)


class CollectionMatcher(Matcher):
    """Matches a collection of one class, its `items` or keys, and the `values` of a mapping."""

    def __init__(self, name: str, outer: Matcher, items: Matcher, values: Matcher = ANY) -> None:
        super().__init__(name)
        self._outer = outer
        self._items = items
        self._values = values

    @override
    def fits(self, value: Any) -> bool:
        if not self._outer.fits(value):
            return False
        content = value  # `isinstance` would narrow `value` to collections of unknown items
        if isinstance(value, _ITERABLE) and not self._items.fits_all(content):
            return False
        return not isinstance(value, _MAPPINGS) or self._values.fits_all(content.values())

    @override
    def parts(self, value: Any) -> Iterator[Part]:
        content = value
        if self._outer.fits(value) and isinstance(value, _MAPPINGS):
            for key, item in content.items():
                yield f"[key {_shown_key(key)}]", self._items, key
                yield f"[{_shown_key(key)}]", self._values, item
        elif self._outer.fits(content) and isinstance(value, _ITERABLE):
            yield from ((f"[{at}]", self._items, item) for at, item in enumerate(content))


class TupleMatcher(Matcher):
    """Matches a tuple's `items` by position. The one at `repeated_at` stands for any number of items."""

    def __init__(self, name: str, items: Sequence[Matcher], repeated_at: int | None) -> None:
        super().__init__(name)
        self._items = items
        self._repeated_at = repeated_at

    def _matchers_for(self, value: Any) -> Sequence[Matcher] | None:
        """Return a matcher for each item, or None unless the value is a tuple of a possible length."""
        if not issubclass(value.__class__, tuple):
            return None
        items = self._items
        at = self._repeated_at
        if at is not None:
            items = [*items[:at], *[items[at]] * (len(value) - len(items) + 1), *items[at + 1 :]]
        return items if len(items) == len(value) else None

    @override
    def fits(self, value: Any) -> bool:
        matchers = self._matchers_for(value)
        return matchers is not None and all(each.fits(item) for each, item in zip(matchers, value, strict=True))

    @override
    def parts(self, value: Any) -> Iterator[Part]:
        return ((f"[{at}]", each, value[at]) for at, each in enumerate(self._matchers_for(value) or ()))

    @override
    def describe(self, value: Any) -> str:
        if issubclass(value.__class__, tuple):
            return f"is a tuple of length {len(value):,}, but is declared as {self.name}"
        return super().describe(value)


class Keys(NamedTuple):
    """The keys of a `TypedDict`."""

    declared: Mapping[str, Matcher]
    required: frozenset[str]
    others: Matcher
    """Matches the values of the keys that are not declared."""


class TypedDictMatcher(Matcher):
    """Matches a `TypedDict`. It may contain itself, so its keys are compiled when a value needs them."""

    def __init__(self, name: str, compile_keys: Callable[[], Keys]) -> None:
        super().__init__(name)
        self._compile_keys = compile_keys

    @cached_property
    def _keys(self) -> Keys:
        keys = self._compile_keys()
        # In a union of recursive types, each member would otherwise walk the whole value before it saw the tag.
        tags_first = sorted(keys.declared.items(), key=lambda pair: not isinstance(pair[1], LiteralMatcher))
        return keys._replace(declared=dict(tags_first))

    @override
    def fits(self, value: Any) -> bool:
        declared, required, others = self._keys
        if not issubclass(value.__class__, dict) or not value.keys() >= required:
            return False
        for key, matcher in declared.items():
            if key in value and type(item := value[key]) not in matcher.fitting and not matcher.fits(item):
                return False
        return others is ANY or others.fits_all([item for key, item in value.items() if key not in declared])

    @override
    def parts(self, value: Any) -> Iterator[Part]:
        declared, required, others = self._keys
        if issubclass(value.__class__, dict):
            for key in dict.fromkeys([*declared, *value]):
                if key in value or key in required:
                    yield f"[{_shown_key(key)}]", declared.get(key, others), value.get(key, ABSENT)


class RecordMatcher(Matcher):
    """Matches a generic record, such as `Box[int]`, and those of its fields that have a type variable."""

    def __init__(self, name: str, outer: Matcher, compile_fields: Callable[[], Mapping[str, Matcher]]) -> None:
        super().__init__(name)
        self._outer = outer
        self._compile_fields = compile_fields

    @cached_property
    def _fields(self) -> Mapping[str, Matcher]:
        return self._compile_fields()

    @override
    def fits(self, value: object) -> bool:
        if not self._outer.fits(value):
            return False
        for name, matcher in self._fields.items():
            field = getattr(value, name, ABSENT)
            if not matcher.fits(field) and not _is_unset(value, name, field):
                return False
        return True

    @override
    def parts(self, value: object) -> Iterator[Part]:
        if self._outer.fits(value):
            for name, matcher in self._fields.items():
                field = getattr(value, name, ABSENT)
                if not _is_unset(value, name, field):
                    yield f".{name}", matcher, field


def _is_unset(record: object, name: str, field: object) -> bool:
    """Return whether a field has no value, or its own default, which may violate the annotation."""
    return field is ABSENT or is_default(type(record), name, field)


def is_default(cls: type, name: str, value: object) -> bool:
    """Return whether a value is its field's own default, as None is in `owner: str = None`."""
    default = _defaults_of(cls).get(name, ABSENT)
    # In a command that was decoded and is sent again, a default that compares by identity is another object.
    return type(value) is type(default) and is_recreated(value, default, set())


@lru_cache(1024)
def _defaults_of(cls: type) -> Mapping[str, object]:
    return {field.name: field.default for field in record_fields(cls)} | constant_defaults(cls)


def _shown_key(key: object) -> str:
    return shown(key) if type(key) in PLAIN else type(key).__name__
