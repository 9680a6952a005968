"""Creates a record from stored fields, which another version of the class may have written.

Only the leader decodes the states and messages of replicated actors. So the result may differ between members,
but no stored value may be changed or lost without an error.
"""

from __future__ import annotations

import inspect
from collections.abc import Collection, Iterator
from typing import Any, cast

from casty.base.text import clipped, text_of
from casty.errors import SerializationError
from casty.values.dataclass_codec import DataclassCodec, listed
from casty.values.records import UNSET


def has_migrate(cls: object) -> bool:
    """Whether the class has a static method or class method `migrate`, which converts stored fields."""
    return isinstance(inspect.getattr_static(cls, "migrate", None), (staticmethod, classmethod))


class StoredValues(dict[str, Any]):
    """The argument of a `migrate`. It notes what `migrate` reads, because that cannot know later versions."""

    def __init__(self, values: dict[str, Any]) -> None:
        super().__init__(values)
        self._values = values
        self._named: set[object] = set()
        self._has_given_all = False

    def unread(self, result: dict[str, Any]) -> list[str]:
        """The names that `migrate` has neither used nor returned."""
        if self._has_given_all and result.keys() - self._values.keys():  # it has renamed them in a loop
            return []
        return [name for name in self._values if name not in self._named and name not in result]

    def __contains__(self, name: object) -> bool:
        self._named.add(name)
        return super().__contains__(name)

    def __getitem__(self, name: str) -> Any:
        self._named.add(name)
        return super().__getitem__(name)

    def __delitem__(self, name: str) -> None:
        self._named.add(name)
        super().__delitem__(name)

    def __iter__(self) -> Iterator[str]:  # with it, each copy of the dict uses `__getitem__`
        return super().__iter__()

    def get(self, name: str, default: Any = None, /) -> Any:
        self._named.add(name)
        return super().get(name, default)

    def pop(self, name: str, /, *default: Any) -> Any:
        self._named.add(name)
        return super().pop(name, *default)

    def items(self) -> Any:
        self._has_given_all = True
        return super().items()

    def values(self) -> Any:
        self._has_given_all = True
        return super().values()


def build_stored(codec: DataclassCodec, fields: dict[str, Any], marked: Collection[str] = ()) -> object:
    """An instance with exactly these values. Missing fields get their defaults.

    `marked` are the stored names that had their default and that the class lacks; `fields` may omit them. The
    class's `migrate` runs first if the stored names are not those of the class. Raises `SerializationError` if
    it fails, if an unknown field is not marked, or if a missing one has no default.
    """
    unset = fields.pop(UNSET, None)
    value = codec.restore(_fitted(codec, fields, marked) if marked or fields.keys() != codec.names else fields)
    codec.mark_unset(value, unset)
    return value


def _fitted(codec: DataclassCodec, fields: dict[str, Any], marked: Collection[str]) -> dict[str, Any]:
    stored = dict.fromkeys([*fields, *marked])
    is_migrated = has_migrate(codec.cls)
    if is_migrated:
        fields = _migrated(codec, fields, stored)
    if unknown := [key for key in fields if key not in codec.names and key not in marked]:
        why = f"the class has no field {listed(unknown)}"
    elif missing := [key for key in codec.required if key not in fields]:
        why = f"{listed(missing)} is missing and has no default"
    else:
        return {key: value for key, value in fields.items() if key in codec.names}
    raise _unreadable(codec, stored, f"after migrate, {why}" if is_migrated else why)


def _migrated(codec: DataclassCodec, fields: dict[str, Any], stored: Collection[str]) -> dict[str, Any]:
    cls: Any = codec.cls
    given = StoredValues(fields)
    try:
        result: object = cls.migrate(given)
    except KeyboardInterrupt:
        raise
    except BaseException as error:  # no exception of a user class may end the node, not even SystemExit
        why = f"migrate raised {type(error).__name__}: {clipped(text_of(error))}"
        raise _unreadable(codec, stored, why) from error
    if not isinstance(result, dict):
        raise _unreadable(codec, stored, f"migrate returned a {type(result).__name__} instead of a dict")
    migrated = dict(cast("dict[str, Any]", result))
    return migrated | {name: fields[name] for name in given.unread(migrated)}


def _unreadable(codec: DataclassCodec, stored: Collection[str], why: str) -> SerializationError:
    return SerializationError(
        f"a stored {codec.name} cannot be read: {why}. It has the fields {listed(stored)}, and the class has "
        f"{listed(codec.keys)}. Define a static method `migrate(stored: dict) -> dict` in the class that "
        "returns the fields of the class"
    )
