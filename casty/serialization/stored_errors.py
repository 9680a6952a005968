"""Convert a stored `ApplicationError` to the current version of its class (ACTOR-61, VALUE-12).

Annotated attributes are treated like dataclass fields. All other attributes are preserved as they are.
"""

import dataclasses
import functools
from collections.abc import Generator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, ClassVar, Final, get_origin

from casty.base.annotations import annotations_of, hints_of
from casty.base.text import shown
from casty.errors import ApplicationError, UnknownTypeError
from casty.serialization.application_errors import ORIGINAL, without_imports
from casty.serialization.dataclass_codec import DataclassCodec
from casty.serialization.defaults import constant_defaults
from casty.serialization.field_types import mismatched_fields
from casty.serialization.migration import build_stored, convert_attributes, has_migrate
from casty.serialization.packing import is_array
from casty.serialization.records import LOOSE

_NEEDS_CLASSES: Final = ContextVar("casty.needs_error_classes", default=False)


@contextmanager
def require_error_classes() -> Generator[None]:
    """Return a context manager that makes decoding fail if a stored error's class is missing.

    This applies only to classes that were known to the process that stored the error.
    """
    token = _NEEDS_CLASSES.set(True)
    try:
        yield
    finally:
        _NEEDS_CLASSES.reset(token)


def violations_in(error: Any, fields: dict[str, Any]) -> list[str]:
    """Return the names of an error's annotated attributes that are unset or violate their annotation.

    If the error's class is unknown, return the list that it was stored with, or else `[ORIGINAL]`.
    """
    if ORIGINAL in vars(error):
        return list(getattr(error, LOOSE, [ORIGINAL]))
    record = _record_of(error.__class__)
    attributes = fields["value"][-1]
    return [key for key in record.keys if key not in attributes] + mismatched_fields(record, attributes)


def build_error(codec: DataclassCodec, fields: dict[str, Any], *, is_request: bool) -> object:
    """Rebuild a stored application error. Raise `SerializationError` if it cannot be migrated.

    `is_request` means that the error comes from a client or worker, which may have classes that no member
    has.
    """
    marks = fields.pop(LOOSE, None)
    loose = marks if is_array(marks) else []
    if ORIGINAL in loose:  # a client or worker chose the name, which must not make a member run a module
        codec = without_imports(codec)
    error: Any = build_stored(codec, fields, (), (), None)
    name, text, arguments, attributes = fields["value"]
    if ORIGINAL in vars(error):
        if is_request:
            loose = [ORIGINAL]
        vars(error)[LOOSE] = loose  # preserve the metadata for the next save
        if _NEEDS_CLASSES.get() and ORIGINAL not in loose:
            raise UnknownTypeError(
                f"the error {shown(name)} is not known here: import its class, or if it was renamed, call "
                f"register_type(cls, {shown(name)})"
            )
        return error
    record = _record_of(error.__class__)
    missing = [key for key in record.keys if key not in attributes and key not in loose]
    if not missing and all(key in loose for key in mismatched_fields(record, attributes)):
        return error
    converted = convert_attributes(record, attributes, loose)
    return codec.restore({"value": [name, text, arguments, converted]})


@functools.lru_cache(1024)
def _record_of(kind: Any) -> DataclassCodec:
    """Return the codec of a dataclass that mirrors an error class's fields, defaults and `migrate` hook."""
    hints: dict[str, Any] = {}
    for base in reversed(kind.__mro__):
        if base not in ApplicationError.__mro__:
            hints |= dict.fromkeys(annotations_of(base), Any)
    # An error in store format 4 marks its violations only if all of its annotations could be resolved.
    # Checking just the resolvable ones would make some of those errors unreadable.
    resolved = hints_of(kind)
    if resolved.keys() >= hints.keys():
        hints = {key: resolved[key] for key in hints}
    names = [key for key in hints if (get_origin(hints[key]) or hints[key]) is not ClassVar and key[:2] != "__"]
    defaults = {key: getattr(kind, key) for key in names if hasattr(kind, key)}
    # Descriptors, such as slots, are class attributes but not defaults.
    defaults = {key: value for key, value in defaults.items() if not hasattr(value, "__get__")}
    if hasattr(kind, "__dataclass_fields__"):
        names = [field.name for field in dataclasses.fields(kind)]
        defaults = constant_defaults(kind)
    namespace = {"migrate": staticmethod(kind.migrate)} if has_migrate(kind) else {}
    record = dataclasses.make_dataclass("Error", [(key, hints[key]) for key in names], namespace=namespace)
    codec = DataclassCodec(record, kind.__qualname__)
    codec.constants = defaults
    return codec
