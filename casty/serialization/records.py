"""Inspect records: dataclasses, named tuples and pydantic models, which are all serialized by field name.

The fields of every kind of record are described as `dataclasses.Field` objects. This module never imports
pydantic, because any process that defines a model has already done so.
"""

import dataclasses
import sys
from collections.abc import Iterator
from dataclasses import MISSING
from typing import Any, Final

from casty.base.annotations import annotations_of

EXTRA: Final = "$extra"
"""The synthetic field that holds the extra values of a pydantic model with `extra="allow"`."""
UNSET: Final = "$unset"
"""Metadata key listing a pydantic model's fields that were not set explicitly. Other classes ignore it."""
LOOSE: Final = "$loose"
"""Metadata key listing the fields that violated their annotations or held a sentinel default (VALUE-12)."""
COLLISIONS: Final = "$collisions?"
"""The optional field in which a log command records its writer's name collisions; see `command_moves`."""


def is_record(cls: type) -> bool:
    """Return whether `cls` is a dataclass, a named tuple or a pydantic model."""
    return is_named_tuple(cls) or is_model(cls) or dataclasses.is_dataclass(cls)


def is_named_tuple(cls: type) -> bool:
    """Return whether `cls` or one of its bases was created by `NamedTuple` or `namedtuple`."""
    return tuple in cls.__mro__ and hasattr(cls, "_field_defaults") and not dataclasses.is_dataclass(cls)


def is_model(cls: type) -> bool:
    """Return whether `cls` is a subclass of pydantic 2's `BaseModel`."""
    base: Any = getattr(sys.modules.get("pydantic.main"), "BaseModel", None)
    return base is not None and base in cls.__mro__[1:] and hasattr(cls, "__pydantic_fields__")


def is_validated(cls: type) -> bool:
    """Return whether `cls` is a pydantic model or a pydantic dataclass."""
    return is_model(cls) or (dataclasses.is_dataclass(cls) and "__pydantic_fields__" in vars(cls))


def record_fields(cls: Any) -> tuple[dataclasses.Field[Any], ...]:
    """Return the fields of a dataclass, named tuple or pydantic model, in definition order."""
    if is_validated(cls):
        return tuple(_pydantic_fields(cls))
    if dataclasses.is_dataclass(cls):
        return dataclasses.fields(cls)
    hints: dict[str, object] = {}
    for base in reversed(cls.__mro__):
        hints |= annotations_of(base)
    return tuple(
        _field(name, hints.get(name), default=cls._field_defaults.get(name, MISSING)) for name in cls._fields
    )


def _pydantic_fields(cls: Any) -> Iterator[dataclasses.Field[Any]]:
    for name, info in cls.__pydantic_fields__.items():
        if info.init_var and not is_model(cls):
            continue
        init = is_model(cls) or info.init is not False
        if info.default_factory is not None:
            yield _field(name, info.annotation, init=init, default_factory=info.default_factory)
        elif info.is_required():
            yield _field(name, info.annotation, init=init)
        else:
            yield _field(name, info.annotation, init=init, default=info.default)
    if is_model(cls) and cls.model_config.get("extra") == "allow":
        yield _field(EXTRA, None, default_factory=dict)


def _field(name: str, hint: object, **options: Any) -> dataclasses.Field[Any]:
    field: Any = dataclasses.field(**options)
    field.name = name
    field.type = hint
    made: dataclasses.Field[Any] = field
    return made
