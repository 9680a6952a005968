"""Fits a stored `ApplicationError` to this version of its class (ACTOR-61, VALUE-12).

The annotated attributes of the class count as its fields. An error keeps all other attributes, too.
"""

from __future__ import annotations

import dataclasses
import functools
import inspect
from collections.abc import Generator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from typing import Any, ClassVar, Final, get_origin, get_type_hints

from casty.base.text import shown
from casty.errors import ApplicationError, UnknownTypeError
from casty.values.application_errors import ORIGINAL
from casty.values.dataclass_codec import DataclassCodec, constant_defaults
from casty.values.field_types import mismatched_fields
from casty.values.migration import build_stored, convert_attributes, has_migrate
from casty.values.packing import is_array
from casty.values.records import LOOSE

_NEEDS_CLASSES: Final = ContextVar("casty.needs_error_classes", default=False)


@contextmanager
def require_error_classes() -> Generator[None]:
    """Inside, a stored error cannot be read if the member that stored it had its class, and this process has
    not."""
    token = _NEEDS_CLASSES.set(True)
    try:
        yield
    finally:
        _NEEDS_CLASSES.reset(token)


def violations_in(error: Any, fields: dict[str, Any]) -> list[str]:
    """What a writer marks: the fields that are not set or do not fit, or that it lacks the class."""
    if ORIGINAL in vars(error):
        return list(getattr(error, LOOSE, [ORIGINAL]))
    record, attributes = _record_of(error.__class__), fields["value"][-1]
    return [key for key in record.keys if key not in attributes] + mismatched_fields(record, attributes)


def build_error(codec: DataclassCodec, fields: dict[str, Any], *, is_request: bool) -> object:
    """The error of a stored `casty:Error`. Raises `SerializationError` as `build_stored` does.

    With `is_request` it comes from a client or a worker, which may have classes that no member has.
    """
    marks = fields.pop(LOOSE, None)
    loose = marks if is_array(marks) else []
    error: Any = build_stored(codec, fields, (), None)
    name, text, arguments, attributes = fields["value"]
    if ORIGINAL in vars(error):
        vars(error)[LOOSE] = loose = [ORIGINAL] if is_request else loose  # so it is saved with the same marks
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
    """The codec of a dataclass with the fields, the constant defaults and the `migrate` of an error."""
    hints: dict[str, Any] = {}
    for base in reversed(kind.__mro__):
        hints |= {} if base in ApplicationError.__mro__ else dict.fromkeys(inspect.get_annotations(base), Any)
    with suppress(Exception):  # it uses names that only type checkers can resolve
        hints = {key: hint for key, hint in get_type_hints(kind).items() if key in hints}
    names = [key for key in hints if (get_origin(hints[key]) or hints[key]) is not ClassVar and key[:2] != "__"]
    defaults = {key: getattr(kind, key) for key in names if hasattr(kind, key)}
    defaults = {key: value for key, value in defaults.items() if not hasattr(value, "__get__")}  # as of a slot
    if hasattr(kind, "__dataclass_fields__"):
        names, defaults = [field.name for field in dataclasses.fields(kind)], constant_defaults(kind)
    namespace = {"migrate": staticmethod(kind.migrate)} if has_migrate(kind) else {}
    record = dataclasses.make_dataclass("Error", [(key, hints[key]) for key in names], namespace=namespace)
    codec = DataclassCodec(record, kind.__qualname__)
    codec.constants = defaults
    return codec
