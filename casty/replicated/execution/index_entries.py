"""Finds an actor class's index methods, and turns their results into entries (ACTOR-117, ACTOR-121).

Indexed values are often personal data, so no error in this module contains one.
"""

import inspect
import traceback
from collections.abc import Collection, Iterable
from itertools import islice
from typing import Final, NoReturn, cast

from casty.base.sorted_map import OrderedMap
from casty.errors import SerializationError, StorageError
from casty.replicated.api.actor import ReplicatedContext
from casty.replicated.api.index_columns import plain_value
from casty.replicated.api.indexes import ENTRY_BYTES_MAX, AnyIndex, Index, encode_entry
from casty.replicated.execution.transaction import UnreadableError
from casty.replicated.store.index_keys import ActorEntries, IndexKeys
from casty.serialization.value_codec import ValueCodec

ENTRIES_MAX: Final = 1000
"""The maximum number of entries for one actor in one index. All are recomputed whenever the actor changes."""


class InvalidIndexError(Exception):
    """An index method raised an exception, or returned something that an index cannot hold."""


class _ContextUsedError(RuntimeError):
    """An index method used a member of its context other than `key`. The argument is the member's name."""


class _IndexContext:
    """Stands in for an actor's `self.context` while one of its index methods runs, and offers only `key`.

    An index entry may depend only on the actor's key and state (ACTOR-121), so reading anything else, such as
    `time`, raises an error.
    """

    __slots__ = ("key",)

    def __init__(self, key: str) -> None:
        self.key = key

    def __getattr__(self, name: str) -> NoReturn:
        if not hasattr(ReplicatedContext, name):
            raise AttributeError(name)
        raise _ContextUsedError(name)


class DeclaredIndex:
    """An index method of an actor class in the running code, and the keys under which the index is stored."""

    def __init__(self, definition: AnyIndex, keys: IndexKeys) -> None:
        # Type checkers would apply `Index.__get__` to a field that is declared in the class body.
        self.definition = definition
        self.keys = keys


def declared_indexes(actor_type: str, kind: type, attributes: Collection[str]) -> list[DeclaredIndex]:
    """Return the indexes of an actor class, including inherited ones, sorted by name.

    Raises TypeError if an index has two names, or has the name of one of the actor's `attributes`.
    """
    found: dict[AnyIndex, IndexKeys] = {}
    for name, index in inspect.getmembers_static(kind, lambda member: isinstance(member, Index)):
        if name in attributes:
            raise TypeError(
                f"{kind.__qualname__}.{name} is both an index and an attribute; rename the index method, "
                f"for example to by_{name}"
            )
        if index in found:
            raise TypeError(
                f"{kind.__qualname__}.{name} and {found[index].name} are the same index; remove one of them"
            )
        found[index] = IndexKeys(actor_type, name)
    return [DeclaredIndex(index, keys) for index, keys in found.items()]


def compute_entries(declared: DeclaredIndex, actor: object, key: str, codec: ValueCodec) -> dict[bytes, bytes]:
    """Call an index method on an actor, validate the entries, and return them encoded for the store.

    The result maps each entry's sort key to its stored row: its values, followed by the actor's `key`.

    Raises:
        InvalidIndexError: The method failed, or its result is invalid.
        UnreadableError: The method used a part of the actor's state that this version cannot decode.
    """
    entries: dict[bytes, bytes] = {}
    for entry in _call_method(declared, actor, key):
        if not isinstance(entry, tuple):
            raise _invalid(
                declared,
                f"returned an entry of type {type(entry).__qualname__}; "
                "return a list of tuples, such as [(self.email,)]",
            )
        values = [plain_value(value) for value in cast("tuple[object, ...]", entry)]
        try:
            encoded = encode_entry(values)
        except TypeError as error:
            raise _invalid(declared, f"returned an invalid entry: {error}") from None
        if encoded is None:
            raise _invalid(
                declared,
                f"returned an entry that is too large; the limit is {ENTRY_BYTES_MAX:,} bytes, "
                "so index a prefix or a hash of the value",
            )
        try:
            entries[b"".join(encoded)] = codec.encode([*values, key])
        except SerializationError:
            raise _invalid(declared, "returned a value that cannot be serialized") from None
    return entries


def _call_method(declared: DeclaredIndex, actor: object, key: str) -> list[object]:
    """Call an index method with a restricted `self.context`, and return its entries, not yet validated."""
    context = object.__getattribute__(actor, "context")
    object.__setattr__(actor, "context", _IndexContext(key))
    try:
        result = cast("object", declared.definition.method(actor))
        is_iterable = hasattr(result, "__iter__")
        entries = list(islice(cast("Iterable[object]", result), ENTRIES_MAX + 1)) if is_iterable else None
    except UnreadableError, StorageError:
        raise
    except _ContextUsedError as error:
        raise _invalid(
            declared,
            f"used self.context.{error}, but may depend only on the actor's state and self.context.key; "
            "store the value in an attribute in `receive`, and index that",
        ) from None
    except Exception as error:
        raise _invalid(declared, f"raised {describe_without_values(error)}") from None
    finally:
        object.__setattr__(actor, "context", context)
    if entries is None:
        raise _invalid(
            declared, f"returned {type(result).__qualname__}; return a list of tuples, which may be empty"
        )
    if len(entries) > ENTRIES_MAX:
        raise _invalid(
            declared, f"returned more than {ENTRIES_MAX:,} entries; model each link as an actor of its own"
        )
    return entries


def _invalid(declared: DeclaredIndex, problem: str) -> InvalidIndexError:
    return InvalidIndexError(f"the index method {declared.keys} {problem}")


def describe_without_values(error: BaseException) -> str:
    """Return an exception's type and its innermost location outside Casty, if it has one.

    The message is omitted, because it may quote a value.
    """
    frames = list(traceback.walk_tb(error.__traceback__))
    outside = [each for each in frames if not each[0].f_globals.get("__name__", "").startswith("casty.")]
    frame, line = (outside or frames)[-1]
    return f"{type(error).__qualname__} at {frame.f_code.co_filename}:{line}"


def find_duplicate(data: OrderedMap, keys: IndexKeys, key: str, entries: ActorEntries) -> str | None:
    """Return the key of another actor that has one of `entries` in a unique index, or None.

    `key` is the key of the actor that `entries` belong to. Its own stored entries are not duplicates.
    """
    for values in entries:
        prefix = keys.entry_prefix(values)
        found = data.first(prefix)
        if found is not None and (owner := found[len(prefix) :].decode()) != key:
            return owner
    return None
