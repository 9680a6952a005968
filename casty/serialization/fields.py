"""Describe the fields of a record class once, for the code that writes and reads its instances.

`codegen` generates the functions for single records from this description. `columns` and `record_reader` use it
for tables.
"""

from collections.abc import Mapping
from types import NoneType
from typing import Any, Final, NamedTuple

from casty.base._protocol import EXT_SET, EXT_TUPLE, OPTIONAL_BYTES_MAX
from casty.serialization.dataclass_codec import ABSENT, DataclassCodec, cached_in_codec
from casty.serialization.field_types import Check, field_checks
from casty.serialization.migrate_names import named_by_migrate
from casty.serialization.packing import extension, pack
from casty.serialization.record_codecs import ConvertedCodec
from casty.serialization.records import is_model, is_named_tuple

_ONE_ENCODING: Final = frozenset({NoneType, bool, int, str, bytes})
"""The types whose equal values have equal bytes. That excludes float, because -0.0 equals 0.0."""

_EMPTY: Final[Mapping[type, bytes]] = {
    list: pack([]),
    dict: pack({}),
    set: pack(extension(EXT_SET, pack([]))),
    tuple: pack(extension(EXT_TUPLE, pack([]))),
}


class Field(NamedTuple):
    """One field of a record class."""

    name: str
    stored_name: str
    """The name in encoded records, which `stored_as` may have kept from an earlier version."""
    may_be_absent: bool
    """Whether an encoded record may lack the field, because it is not set or holds its sentinel default."""
    default: object
    """The constant default, or `ABSENT` for none or a sentinel. An equal value is optional (COMMIT-8)."""
    packed_default: bytes | None
    """The encoding of every value that equals the default, if that is known in advance."""
    check: Check | None
    """Tests a value against the annotation, or is None if every value passes."""

    @property
    def has_empty_default(self) -> bool:
        """Whether the default is an empty list, dict or set, of which each instance needs its own."""
        return self.packed_default is not None and type(self.default) in (list, dict, set)


@cached_in_codec
def describe(codec: DataclassCodec) -> tuple[Field, ...]:
    """Return the fields of a record class, in the order of their definition."""
    checks = field_checks(codec)
    defaults = {name: default for name, default in codec.constants.items() if name not in codec.sentinels}
    return tuple(
        Field(
            name,
            codec.stored_names.stored(name),
            name not in codec.at_init or name in codec.sentinels,
            defaults.get(name, ABSENT),
            _packed(defaults.get(name, ABSENT)),
            checks.get(name),
        )
        for name in codec.keys
    )


@cached_in_codec
def describe_in_command(codec: DataclassCodec) -> tuple[Field, ...]:
    """Like `describe`, but a field that the class's `migrate` may set is never optional.

    A member that lacks the field would skip it. After its upgrade, `migrate` would put another value into its
    snapshot than the other members have read in the log.
    """
    named = named_by_migrate(codec.cls, [field.stored_name for field in describe(codec)])
    return tuple(
        field._replace(default=ABSENT, packed_default=None) if field.stored_name in named else field
        for field in describe(codec)
    )


def _packed(default: object) -> bytes | None:
    if type(default) in _EMPTY and not default:
        return _EMPTY[type(default)]
    if type(default) not in _ONE_ENCODING:
        return None
    try:
        data = pack(default)
    except OverflowError, UnicodeEncodeError:  # a big integer, or a lone surrogate
        return None
    return data if len(data) <= OPTIONAL_BYTES_MAX else None


def may_have_other_attributes(codec: DataclassCodec) -> bool:
    """Return whether a program can give an instance an attribute in its `__dict__` that is not a field."""
    cls: Any = codec.cls
    return bool(cls.__dictoffset__) and not isinstance(codec, ConvertedCodec)


def is_mutable(codec: DataclassCodec) -> bool:
    """Return whether instances can change or compare by identity, so that one must not become two."""
    cls: Any = codec.cls
    if isinstance(codec, ConvertedCodec):
        return cls.__hash__ in (None, object.__hash__)
    if is_model(cls):
        return not cls.model_config.get("frozen")
    return not is_named_tuple(cls) and (not cls.__dataclass_params__.frozen or cls.__eq__ is object.__eq__)
