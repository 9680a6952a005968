"""Records are sent by the names of their fields: dataclasses, named tuples and pydantic models.

This module describes the fields of all of them as those of a dataclass. It never imports pydantic: a process
that has a model has loaded it.
"""

from __future__ import annotations

import dataclasses
import sys
from collections.abc import Iterator
from dataclasses import MISSING
from typing import Any, Final

EXTRA: Final = "$extra"
"""The field that has the extra values of a model with `extra="allow"`."""
UNSET: Final = "$unset"
"""Lists the fields of a model that are not in `model_fields_set`. It is no field: other classes ignore it."""
LOOSE: Final = "$loose"
"""Lists the stored fields whose values did not fit the writer's hints (VALUE-12). It is no field either."""


def is_record(cls: type) -> bool:
    """Whether it is a dataclass, a named tuple or a pydantic model."""
    return is_named_tuple(cls) or is_model(cls) or dataclasses.is_dataclass(cls)


def is_named_tuple(cls: type) -> bool:
    """Whether `NamedTuple` or `namedtuple` has created the class or one of its bases."""
    return tuple in cls.__mro__ and hasattr(cls, "_field_defaults") and not dataclasses.is_dataclass(cls)


def is_model(cls: type) -> bool:
    """Whether it is a subclass of the `BaseModel` of pydantic 2."""
    base: Any = getattr(sys.modules.get("pydantic.main"), "BaseModel", None)
    return base is not None and base in cls.__mro__[1:] and hasattr(cls, "__pydantic_fields__")


def is_validated(cls: type) -> bool:
    """Whether it is a model or a dataclass of pydantic."""
    return is_model(cls) or (dataclasses.is_dataclass(cls) and "__pydantic_fields__" in vars(cls))


def record_fields(cls: Any) -> tuple[dataclasses.Field[Any], ...]:
    """The fields of a record, in order."""
    if is_validated(cls):
        return tuple(_pydantic_fields(cls))
    if dataclasses.is_dataclass(cls):
        return dataclasses.fields(cls)
    hints: dict[str, object] = {}
    for base in reversed(cls.__mro__):
        hints |= getattr(base, "__annotations__", {})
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
        else:
            yield _field(
                name, info.annotation, init=init, default=MISSING if info.is_required() else info.default
            )
    if is_model(cls) and cls.model_config.get("extra") == "allow":
        yield _field(EXTRA, None, default_factory=dict)


def _field(name: str, hint: object, **options: Any) -> dataclasses.Field[Any]:
    field: Any = dataclasses.field(**options)
    field.name, field.type = name, hint
    made: dataclasses.Field[Any] = field
    return made
