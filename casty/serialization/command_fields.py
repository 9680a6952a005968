"""Decide what happens to a field of a log command that violates its annotation (VALUE-12). Pure.

`field_types` has the checks, which are those of replicated actors. An actor's writer lists every violation, so
that its readers accept it. A command's writer refuses the command instead, and lists only the violations that
the class itself causes. The reader's rule is the same for both: any other violation shows a changed class.
"""

from __future__ import annotations

import inspect
from collections.abc import Mapping
from typing import Any

from casty.errors import SerializationError
from casty.serialization.dataclass_codec import ABSENT, DataclassCodec, is_recreated
from casty.serialization.field_types import Check, field_checks, mismatched_fields
from casty.serialization.record_codecs import PydanticCodec
from casty.serialization.records import record_fields
from casty.serialization.type_hints import field_hints


def command_checks(codec: DataclassCodec) -> dict[str, Check]:
    """Return the checks that the sender of a command makes, by field name."""
    return field_checks(codec)


def allowed_violations(codec: DataclassCodec, record: object) -> list[str]:
    """Return the stored names of the fields that violate their annotations, but that a command may have.

    Raises:
        SerializationError: Another field violates its annotation.
    """
    fields = codec.fields_of(record)
    names = mismatched_fields(codec, fields)
    # Pydantic validates a command's models, and may return another type, as it does with `use_enum_values`.
    if not isinstance(codec, PydanticCodec):
        for name in names:
            if not _is_default(codec, name, fields[name]):
                raise SerializationError(
                    f"{_mismatch(codec, name, fields)}; correct the value or the annotation"
                )
    return [codec.stored_names.stored(name) for name in names]


def _is_default(codec: DataclassCodec, name: str, value: object) -> bool:
    """Return whether a value is its field's own default, as None is in `owner: str = None`."""
    defaults = {field.name: field.default for field in record_fields(codec.cls)} | codec.constants
    default = defaults.get(name, ABSENT)
    # The leader checks a decoded copy of a forwarded command, in which a sentinel is another object.
    return type(value) is type(default) and is_recreated(value, default, set())


def _mismatch(codec: DataclassCodec, name: str, fields: Mapping[str, object]) -> str:
    cls: Any = codec.cls
    hint = inspect.formatannotation(field_hints(cls)[name])
    kind = type(fields[name]).__qualname__
    return f"{cls.__qualname__}.{name} is declared as {hint}, which the {kind} in it does not match"
