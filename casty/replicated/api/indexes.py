"""The interface of secondary indexes: `index` and `unique_index` declare them, and `Entries` reads them."""

import inspect
from collections.abc import Callable, Collection, Generator, Iterable, Iterator, Mapping, Sequence
from decimal import Decimal
from enum import Enum
from functools import cached_property
from itertools import islice
from types import EllipsisType, GenericAlias, MethodType, UnionType
from typing import (
    Any,
    Final,
    NamedTuple,
    Protocol,
    Self,
    TypeAliasType,
    cast,
    final,
    get_args,
    get_origin,
    overload,
)

from casty.base.annotations import hints_of, signature_of, value_of
from casty.base.arguments import shown_value
from casty.base.frozen_dates import unpatched
from casty.base.sorted_map import OrderedMap, end_of
from casty.replicated.api.index_columns import VALUE_TYPES, Column, is_unpacked, plain_value
from casty.replicated.api.table_keys import sort_key
from casty.replicated.api.table_state import LAST
from casty.replicated.store.index_keys import END_OF_VALUES
from casty.replicated.store.keys import ADDRESS_BYTES_MAX
from casty.serialization.field_types import Check, check_of
from casty.serialization.records import is_named_tuple

ENTRY_BYTES_MAX: Final = 2048
"""The maximum encoded size of one entry's values, which become part of a store key."""

_COLLECTIONS: Final = (list, set, frozenset, Collection, Generator, Iterable, Iterator, Sequence)

_TIME_KINDS: Final = {b"d": "a date", b"l": "a naive datetime", b"m": "an aware datetime"}
"""The kinds of time that cannot be compared with each other, by the first byte of their `sort_key`."""

_KINDS: Final = {b"s": "a str", b"b": "a bytes object", b"i": "an int", b"u": "a UUID"} | _TIME_KINDS
"""All kinds of value except `None`, by the first byte of their `sort_key`."""


@final
class Index[*V]:
    """A secondary index of a replicated actor class: a method decorated with `index` or `unique_index`.

    Pass the class attribute to `ctx.index` to read the entries. On an instance, it is an ordinary method.
    """

    def __init__(self, method: Callable[[Any], Iterable[tuple[*V]]], *, is_unique: bool) -> None:
        _check_method(method)
        self.method = method
        self.is_unique = is_unique
        self._columns: dict[int, Column] = {}

    @overload
    def __get__(self, instance: None, owner: type | None = None) -> Self: ...

    @overload
    def __get__(self, instance: object, owner: type | None = None) -> Callable[[], Iterable[tuple[*V]]]: ...

    def __get__(self, instance: object, owner: type | None = None) -> Self | Callable[[], Iterable[tuple[*V]]]:
        if instance is None:
            return self
        return MethodType(self.method, instance)

    @cached_property
    def entry_check(self) -> Check:
        """The type check for this index's entries, built from the method's return annotation on first use."""
        return _row_check(self.annotated_entry)

    def column(self, position: int) -> Column:
        """Return the type that the index method's annotation gives to item `position` of each entry's tuple."""
        if position not in self._columns:
            self._columns[position] = Column(self.annotated_entry, position)
        return self._columns[position]

    @cached_property
    def annotated_entry(self) -> object:
        """The type of one entry according to the method's return annotation, or `Any` if it is unknown."""
        return _entry_hint(hints_of(self.method).get("return"))


type AnyIndex = Index[*tuple[Any, ...]]


def _entry_hint(returned: object) -> object:
    """Return the type of one entry, given an index method's return type, or `Any` if it is unknown."""
    if isinstance(returned, TypeAliasType):
        returned = value_of(returned)
    match get_args(returned):
        case (entry, *_) if get_origin(returned) in _COLLECTIONS:
            return entry
        case (entry, EllipsisType()):
            return entry
        case _:
            return Any


def _row_check(entry: object) -> Check:
    """Build a type check for index entries annotated as `entry`. Named tuples are checked as plain tuples."""
    origin = get_origin(entry) or entry
    arguments = get_args(entry)
    if isinstance(origin, TypeAliasType):
        return _row_check(value_of(origin) or Any)
    if origin is UnionType:
        options = [_row_check(option) for option in arguments]
        return Check(lambda row: any(option.fits(row) for option in options), is_deep=True)
    if isinstance(origin, type) and is_named_tuple(origin):
        hints = hints_of(origin)
        fields: tuple[str, ...] = cast("Any", origin)._fields
        return check_of(GenericAlias(tuple, tuple(hints.get(name, Any) for name in fields)))
    if any(map(is_unpacked, arguments)):
        return check_of(Any)  # `check_of` would count the unpacked values as one
    return check_of(entry)


def _check_method(method: object) -> None:
    if not inspect.isfunction(method):
        raise TypeError(
            f"an index must be a plain method, not a {type(method).__name__}; "
            "write @casty.index or @casty.unique_index directly above `def`"
        )
    if inspect.iscoroutinefunction(method) or inspect.isasyncgenfunction(method):
        raise TypeError(
            f"the index method {method.__qualname__} must not be async, because it may depend only on the "
            "actor's own state"
        )
    try:
        signature_of(method).bind(None)
    except TypeError:
        raise TypeError(f"the index method {method.__qualname__} must take only `self`") from None


def index[*V](method: Callable[[Any], Iterable[tuple[*V]]]) -> Index[*V]:
    """Declare an ordered index over all actors of a type, which `ctx.index` reads (ACTOR-117).

    Casty calls the method after each message that changes the actor, and stores the entries in the same
    transaction. The method must depend only on the actor's state and `self.context.key`, and must not change
    anything.

    The method's name identifies the index. Rename the method when its meaning changes, so that Casty builds
    the index again, and delete it to drop the index.

    Args:
        method: A method that returns or yields the actor's entries, at most 1,000. Each is a tuple of `str`,
            `bytes`, `int`, `bool`, `UUID`, `date`, `datetime` or `None` values. Members of a `StrEnum` or
            `IntEnum` count as their values. An actor without entries is not in the index.

    Returns:
        The index, to be passed to `ctx.index`. On an instance, it can still be called as a method.

    Raises:
        TypeError: `method` is not a plain, synchronous method that takes only `self`.

    Example:
        >>> import casty
        >>> class Article(casty.ReplicatedActor[str]):
        ...     def __init__(self):
        ...         self.tags = list[str]()
        ...
        ...     @casty.index
        ...     def by_tag(self) -> list[tuple[str]]:
        ...         return [(tag,) for tag in self.tags]
        ...
        ...     async def receive(self, msg, ctx):
        ...         self.tags.append(msg)
        ...         ctx.reply(len(ctx.index("article", Article.by_tag).where(msg)))
    """
    return Index(method, is_unique=False)


def unique_index[*V](method: Callable[[Any], Iterable[tuple[*V]]]) -> Index[*V]:
    """Declare an index in which no two actors can have the same entry (ACTOR-119).

    A message that would create a duplicate fails with `DuplicateError`, and changes nothing. The index
    guarantees nothing until it is completely built. In all other respects, it works like `index`.

    Args:
        method: A method that returns or yields the actor's entries. `None` is a value like any other, so
            return no entry for an actor that has no value.

    Returns:
        The index, to be passed to `ctx.index`. On an instance, it can still be called as a method.

    Raises:
        TypeError: `method` is not a plain, synchronous method that takes only `self`.
    """
    return Index(method, is_unique=True)


def encode_value(value: object) -> bytes:
    """Encode one value of an index entry as bytes that sort like the value.

    A string that is too long for any entry is truncated. It is then still too long, and compares with every
    entry as the whole string would.

    Raises TypeError if the type is not supported. The error names only the type, never the value.
    """
    value = plain_value(value)
    if type(value) is str or type(value) is bytes:
        return sort_key(value[:ENTRY_BYTES_MAX])
    if type(value) in VALUE_TYPES or unpatched(type(value)) in VALUE_TYPES:
        return sort_key(value)
    if isinstance(value, Enum):
        advice = "use the member's `name` or `value`, or derive the enum from StrEnum or IntEnum"
    elif isinstance(value, float | Decimal):
        advice = "convert it to an int of a fixed unit, such as `round(price * 100)` for cents"
    else:
        advice = "expected str, bytes, int, bool, UUID, date, datetime or None"
    raise TypeError(f"an index cannot hold a value of type {type(value).__qualname__}; {advice}")


def encode_entry(values: Sequence[object]) -> list[bytes] | None:
    """Encode each value of an entry, or return None as soon as they exceed `ENTRY_BYTES_MAX` together.

    Raises TypeError if a type is not supported.
    """
    if len(values) > ENTRY_BYTES_MAX:  # each value takes at least one byte
        return None
    encoded: list[bytes] = []
    size = 0
    for value in values:
        encoded.append(encode_value(value))
        size += len(encoded[-1])
        if size > ENTRY_BYTES_MAX:
            return None
    return encoded


class EntrySource(Protocol):
    """The stored entries of an index, as one transaction sees them."""

    def definition(self) -> AnyIndex:
        """Return the `Index`, that is, the decorated method, that produced these entries."""
        ...

    def read(self, start: bytes, stop: bytes) -> OrderedMap:
        """Return a view of the store that includes this transaction's index writes from `start` to `stop`."""
        ...

    def decode(self, row: bytes) -> list[object]:
        """Return an entry's values, followed by the key of its actor."""
        ...


class Selection(NamedTuple):
    """The range of store keys, from `start` up to but excluding `stop`, that an `Entries` object reads."""

    prefix: bytes
    """The common prefix, which includes the values that `where` has fixed."""
    fixed_values: tuple[object, ...]
    start: bytes
    stop: bytes

    @classmethod
    def of_prefix(cls, prefix: bytes) -> Selection:
        return cls(prefix, (), prefix, prefix + LAST)

    def within(self, start: bytes, stop: bytes) -> Selection:
        """Return the intersection of this selection with a range of store keys."""
        return self._replace(start=max(start, self.start), stop=min(stop, self.stop))


@final
class Entries[*V]:
    """A sorted selection of an index's entries, as returned by `ctx.index`.

    The type parameters are the types of an entry's values. Entries are sorted by their values, and then by the
    keys of their actors. Only `page` decodes entries; `len` counts them without doing so.
    The object is valid only until `receive` returns.
    """

    __slots__ = ("_selection", "_source")

    def __init__(self, source: EntrySource, selection: Selection) -> None:
        self._source = source
        self._selection = selection

    def where[A, *R](self: Entries[A, *R], value: A) -> Entries[*R]:
        """Select the entries whose first value equals `value`.

        Args:
            value: The value to match.

        Returns:
            The matching entries, without their first value. Another `where` thus matches the next value.

        Raises:
            TypeError: An index cannot hold a value of this type, or the index method declares another type.
        """
        encoded = encode_value(value)
        self._require_annotated_type("the argument of where()", value, encoded)
        selection = self._selection
        prefix = selection.prefix + encoded
        selection = selection._replace(prefix=prefix, fixed_values=(*selection.fixed_values, value))
        return Entries(self._source, selection.within(prefix, prefix + LAST))

    def range[A, *R](self: Entries[A, *R], start: A | None = None, stop: A | None = None) -> Entries[A, *R]:
        """Select the entries whose first value is at least `start` and less than `stop`.

        A range with a bound selects only values of the bound's type. As in SQL, it never includes `None`;
        select those entries with `where(None)`. Dates, naive datetimes and aware datetimes are three different
        types.

        Args:
            start: The inclusive lower bound, or `None` for no bound.
            stop: The exclusive upper bound, or `None` for no bound.

        Returns:
            The matching entries.

        Raises:
            TypeError: The bounds differ in type, or cannot be compared with the entries.
        """
        bounds = [self._encode_bound(bound) for bound in (start, stop) if bound is not None]
        if not bounds:
            return self
        tag = bounds[0][:1]
        if bounds[-1][:1] != tag:
            raise TypeError(
                f"the bounds of range() are {_KINDS[tag]} and {_KINDS[bounds[-1][:1]]}, "
                "but must have the same type"
            )
        prefix = self._selection.prefix
        first = tag if start is None else bounds[0]
        last = end_of(tag) if stop is None else bounds[-1]
        return Entries(self._source, self._selection.within(prefix + first, prefix + last))

    def _next_column(self) -> Column:
        """Return the annotated type of the entry value that the next `where` or `range` call will compare."""
        return self._source.definition().column(len(self._selection.fixed_values))

    def _encode_bound(self, bound: object) -> bytes:
        """Encode a bound of `range`. Raise TypeError if it cannot be compared with the entries."""
        subject = "the bound of range()"
        encoded = encode_value(bound)
        # Without an annotation, only the entries can tell which type is right.
        kinds = _TIME_KINDS if self._next_column().is_known else _KINDS
        self._require_comparable(subject, self._selection.prefix, encoded, kinds)
        self._require_annotated_type(subject, bound, encoded)
        return encoded

    def _require_annotated_type(self, subject: str, value: object, encoded: bytes) -> None:
        """Raise TypeError if the index method's annotation rules out the type of `value` in the next column.

        Python does not enforce annotations, so a type that some entry has is accepted regardless.
        """
        column = self._next_column()
        tag = encoded[:1]
        if value is None or column.may_hold(value) or self._has_entries(self._selection.prefix + tag):
            return
        method = self._source.definition().method
        raise TypeError(
            f"{subject} is {_KINDS[tag]}, but {method.__qualname__} declares {column} for that value of its "
            "entries; convert it first"
        )

    def _require_comparable(
        self, subject: str, prefix: bytes, bound: bytes, kinds: Mapping[bytes, str]
    ) -> None:
        """Raise TypeError if no entry has the type of `bound`, but some entry has another type in `kinds`.

        Values of different types sort apart, so such a bound would select everything or nothing. Type checkers
        cannot always catch the mistake: they accept naive and aware datetimes alike, even as a date.

        Args:
            subject: The name of the argument, for the error.
            prefix: The store key prefix of the entries to consider.
            bound: The encoded value. Its first byte is a tag that identifies its type.
            kinds: The names of the types to check, such as "a date", by tag. A bound of another type passes.
        """
        tag = bound[:1]
        if tag not in kinds or self._has_entries(prefix + tag):
            return
        for other, kind in kinds.items():
            if self._has_entries(prefix + other):
                raise TypeError(f"{subject} is {kinds[tag]}, but must be {kind} like the entries")

    def _has_entries(self, prefix: bytes) -> bool:
        return self._source.read(prefix, end_of(prefix)).first(prefix) is not None

    def __len__(self) -> int:
        _, _, start, stop = self._selection
        if start >= stop:
            return 0
        return self._source.read(start, stop).count_range(start, stop)

    def page(
        self, limit: int, *, offset: int = 0, after: tuple[*V, str] | None = None, reverse: bool = False
    ) -> list[tuple[*V, str]]:
        """Return consecutive entries, each as a tuple of its values followed by the key of its actor.

        Args:
            limit: The maximum number of entries to return.
            offset: The number of entries to skip first. Skipped entries are not decoded.
            after: The last row of the previous page, to continue from there. It is only a position in the sort
                order, so the entry need not exist any more, or lie within this selection.
            reverse: Whether to go from the highest entry to the lowest.

        Returns:
            Up to `limit` rows.

        Raises:
            TypeError: `limit` or `offset` is not an integer, or `after` is too long for a row, or is not
                a row of this selection's type, according to the return annotation of the index method.
            ValueError: `limit` or `offset` is negative.
        """
        _check_count("limit", limit)
        _check_count("offset", offset)
        selection = self._selection
        if after is not None:
            cursor = self._position_of(after)
            if reverse:
                selection = selection.within(selection.start, cursor)
            else:
                selection = selection.within(cursor + b"\0", selection.stop)
        _, fixed_values, start, stop = selection
        if start >= stop:
            return []
        data = self._source.read(start, stop)
        if offset:
            count = data.count_range(start, stop)
            if offset >= count:
                return []
            if reverse:
                stop = data.key_at(start, count - offset)
            else:
                start = data.key_at(start, offset)
        items = islice(data.items(start, stop, reverse=reverse), limit)
        rows = [self._decode_row(row)[len(fixed_values) :] for _, row in items]
        return cast("list[tuple[*V, str]]", rows)

    def _decode_row(self, row: bytes) -> tuple[object, ...]:
        *values, actor_key = self._source.decode(row)
        return *self._with_enum_members(values), actor_key

    def _with_enum_members(self, values: Iterable[object]) -> tuple[object, ...]:
        """Return an entry's values, with enum members wherever the index method declares an enum."""
        index = self._source.definition()
        return tuple(index.column(position).restore(value) for position, value in enumerate(values))

    def _position_of(self, row: object) -> bytes:
        """Return the store key at which `row`, the `after` argument of `page`, sorts in the index.

        Raise TypeError if `page` cannot have returned such a row.
        """
        items = cast("Sequence[object]", row) if isinstance(row, tuple | list) else ()
        if not items or not isinstance(actor_key := items[-1], str):
            raise TypeError("`after` must be a row that page() has returned, which ends with an actor's key")
        values = items[: min(len(items) - 1, ENTRY_BYTES_MAX + 1)]  # one too many suffices to refuse the row
        encoded_values = encode_entry(values)
        if encoded_values is None or len(actor_key) > ADDRESS_BYTES_MAX:
            raise TypeError(
                f"`after` is larger than any row, which has at most {ENTRY_BYTES_MAX:,} bytes of values and a "
                f"key of {ADDRESS_BYTES_MAX} bytes; pass a row that page() has returned"
            )
        position = self._selection.prefix
        for encoded in encoded_values:
            self._require_comparable("a value of `after`", position, encoded, _TIME_KINDS)
            position += encoded
        index = self._source.definition()
        fixed_values = self._selection.fixed_values
        if not index.entry_check.fits(self._with_enum_members((*fixed_values, *values))):
            types = ", ".join(type(item).__qualname__ for item in items)
            raise TypeError(
                f"`after` has the types ({types}), which do not match the return annotation of "
                f"{index.method.__qualname__} after {len(fixed_values)} where() calls; "
                "pass a row that page() has returned for the same index and selection"
            )
        return position + END_OF_VALUES + actor_key.encode(errors="surrogatepass")


def _check_count(name: str, number: object) -> None:
    if not isinstance(number, int):
        raise TypeError(f"{name} must be an integer, not a {type(number).__qualname__}")
    if number < 0:
        raise ValueError(f"{name} must not be negative, but is {shown_value(number)}")
