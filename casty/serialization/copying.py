"""Copy common values directly, with the result that encoding and decoding them would have.

The messages and replies of nested asks never leave the process, but actors must not share mutable objects.
The copier reports no errors: it leaves every doubtful value to the codec.
"""

from collections.abc import Callable, Container
from dataclasses import dataclass
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from types import NoneType
from typing import Any, Final
from uuid import UUID

from casty.base.frozen_dates import unpatched
from casty.errors import SerializationError
from casty.serialization.dataclass_codec import DataclassCodec, EnumCodec
from casty.serialization.migration import has_migrate

_IMMUTABLE: Final[frozenset[type]] = frozenset(
    {NoneType, bool, int, float, bytes, Decimal, UUID, unpatched(date), timedelta}
)
"""The immutable types whose every value survives encoding, and can therefore be shared."""

_DEPTH_MAX: Final = 16
"""Deeper values, including cyclic ones, go to the codec, which enforces the protocol's nesting limit."""

_ITEMS_MAX: Final = 1 << 19
"""Larger values go to the codec, too. A few lists that repeat one another could take hours to copy."""


@dataclass(slots=True)
class Copy:
    """A copied value, which takes the place of its encoding within a transaction."""

    value: object


class _NeedsCodecError(Exception):
    """A part of a value cannot be copied directly."""


class _NewClassError(Exception):
    """A part of a value has a class that the codec has not accepted yet."""


class Copier:
    """Copies scalars, lists, tuples, and dataclasses whose construction runs no user code.

    Args:
        codec_named: Returns the codec that would decode a wire name.
        encodable: The classes that the codec has accepted so far.
    """

    def __init__(
        self, codec_named: Callable[[str], DataclassCodec | EnumCodec], encodable: Container[type]
    ) -> None:
        self._codec_named = codec_named
        self._encodable = encodable
        self._dataclasses: dict[type, DataclassCodec] = {}
        self._needs_codec: set[type] = set()
        """The message types for which a copy has failed."""
        self._items_left = 0

    def add(self, cls: type, codec: DataclassCodec) -> None:
        """Copy instances of a class that the codec has accepted, if the class is plain enough."""
        if type(codec) is DataclassCodec and codec.round_trips and not (has_migrate(cls) or codec.other_slots):
            self._dataclasses[cls] = codec

    def copy(self, value: object, message_type: type) -> Copy | None:
        """Return a deep copy of a message or of its reply, or None if the value needs the codec.

        After one failure, no more copies are attempted for `message_type`, so that its values do not pay for
        both a partial copy and the codec.
        """
        if type(value) in _IMMUTABLE:
            return Copy(value)
        if message_type in self._needs_codec:
            return None
        self._items_left = _ITEMS_MAX
        try:
            return Copy(self._copy(value, _DEPTH_MAX))
        except _NewClassError:
            return None
        except _NeedsCodecError, SerializationError, UnicodeEncodeError, AttributeError, RecursionError:
            self._needs_codec.add(message_type)
            return None

    def _copy(self, value: Any, depth: int) -> object:
        """Copy a value whose type is not in `_IMMUTABLE`, descending at most `depth` levels."""
        kind: type[object] = type(value)  # pyright: ignore[reportUnknownVariableType]
        if not depth or self._items_left < 0:
            raise _NeedsCodecError
        if kind in self._dataclasses:
            return self._copy_dataclass(value, kind, depth)
        if kind is list:
            return self._copy_items(value, depth)
        if kind is tuple:
            return tuple(self._copy_items(value, depth))
        if kind is datetime and (value.tzinfo is UTC or value.tzinfo is None):
            return value
        if kind is str:
            value.encode()  # rejects surrogates
            return value
        if kind is dict or kind is bytearray or kind is memoryview or kind in self._encodable:
            raise _NeedsCodecError
        raise _NewClassError

    def _copy_items(self, items: list[object] | tuple[object, ...], depth: int) -> list[object]:
        self._items_left -= len(items)
        # Most items are scalars, and testing for them here saves a call for each.
        return [
            item
            if type(item) in _IMMUTABLE or (type(item) is str and item.isascii())
            else self._copy(item, depth - 1)
            for item in items
        ]

    def _copy_dataclass(self, value: object, cls: type[object], depth: int) -> object:
        codec = self._dataclasses[cls]
        decoded_class: object = self._codec_named(codec.name).cls
        if decoded_class is not cls:  # its module was reloaded
            raise _NeedsCodecError
        attributes: dict[str, object] = value.__dict__ if cls.__dictoffset__ else {}
        if not codec.names.issuperset(attributes):
            raise _NeedsCodecError
        if len(attributes) < len(codec.keys):  # the other fields are in slots
            items = self._copy_items(codec.values_of(value), depth)
            return codec.cls(**dict(zip(codec.keys, items, strict=True)))
        # This is much faster than the constructor of a frozen dataclass.
        result = object.__new__(cls)
        if attributes:
            fields = attributes.copy()
            for name, item in attributes.items():
                if type(item) not in _IMMUTABLE and not (type(item) is str and item.isascii()):
                    self._items_left -= 1
                    fields[name] = self._copy(item, depth - 1)
            object.__setattr__(result, "__dict__", fields)
        return result
