"""Class decorators for renamed arguments and attributes: using an old name raises a helpful error."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any, NoReturn


def reject_old_arguments[T](**new_names: str) -> Callable[[type[T]], type[T]]:
    """Make a constructor raise TypeError for renamed keyword arguments, given as `old="new"`."""

    def decorate(cls: Any) -> Any:
        original = cls.__init__

        @functools.wraps(original)
        def initialize(self: object, *args: object, **kwargs: object) -> None:
            for old, new in new_names.items():
                if old in kwargs:
                    raise TypeError(f"the {cls.__name__} argument `{old}` was renamed; use `{new}`")
            original(self, *args, **kwargs)

        cls.__init__ = initialize
        return cls

    return decorate


def reject_old_attributes[T](**new_names: str) -> Callable[[type[T]], type[T]]:
    """Make the AttributeError for a renamed attribute, given as `old="new"`, mention the new name."""

    def reject(self: object, name: str) -> NoReturn:
        text = f"{type(self).__name__!r} object has no attribute {name!r}"
        if name in new_names:
            text += f"; it was renamed to {new_names[name]!r}"
        raise AttributeError(text)

    def decorate(cls: Any) -> Any:
        cls.__getattr__ = reject
        return cls

    return decorate
