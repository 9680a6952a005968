"""Creates a record from stored fields, which another version of the class may have written.

Only the leader decodes the states and messages of replicated actors. So the result may differ between members,
but no stored value may be changed or lost without an error.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Collection, Iterator
from contextlib import suppress
from dataclasses import MISSING
from typing import Any, cast

from casty.base.text import clipped, text_of
from casty.errors import SerializationError
from casty.values.dataclass_codec import DataclassCodec, deep_copy, has_varying_default, listed
from casty.values.field_types import mismatched_fields
from casty.values.packing import is_array
from casty.values.records import EXTRA, LOOSE, UNSET, record_fields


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


def build_stored(
    codec: DataclassCodec,
    fields: dict[str, Any],
    marked: Collection[str],
    encode: Callable[[object], bytes] | None,
) -> object:
    """An instance with exactly these values. Missing fields get their defaults.

    `marked` are the stored names that had their default and that the class lacks; `fields` may omit them. The
    class's `migrate` runs first if the stored names or types are not those of the class. Raises
    `SerializationError` if it fails, if an unknown field is not marked, if a field has another type, if a
    missing one has no default, or if it looks like a rename. With `encode`, it also raises if the next reading
    could give another value.
    """
    unset = fields.pop(UNSET) if UNSET in fields else None
    retyped = mismatched_fields(codec, fields)
    if LOOSE in fields:
        loose = fields.pop(LOOSE)
        retyped = [key for key in retyped if not is_array(loose) or key not in loose]
    if not marked and not retyped and fields.keys() == codec.names:
        value = codec.restore(fields)
    elif encode is None or not _may_differ(codec, fields):
        value = codec.restore(_convert_fields(codec, fields, marked, retyped))
    else:
        value = _build_stable(codec, fields, marked, retyped, encode)
    if unset is not None:
        codec.mark_unset(value, unset)
    return value


def convert_reply(codec: DataclassCodec, fields: dict[str, Any]) -> dict[str, Any]:
    """The fields of a reply, after the class's `migrate`. A client may ignore unknown ones.

    Raises `SerializationError` if they look like a rename: a default would take the place of the value.
    """
    marks = {key: fields.pop(key) for key in (UNSET, LOOSE) if key in fields}
    sent = list(fields)
    if fields.keys() != codec.names and has_migrate(codec.cls):
        fields = _migrated(codec, fields, sent)
    unknown, missing = fields.keys() - codec.names - {EXTRA}, codec.names - fields.keys() - {EXTRA}
    if unknown and missing:
        raise _unreadable(codec, sent, "that looks like a rename")
    return fields | marks


def convert_attributes(codec: DataclassCodec, stored: dict[str, Any], loose: Collection[str]) -> dict[str, Any]:
    """The attributes of an error, after `migrate` and with the defaults. Unknown ones stay."""
    fields = _migrated(codec, stored, list(stored)) if has_migrate(codec.cls) else stored
    missing = [key for key in codec.keys if key not in fields and key not in loose]
    if missing and any(key not in codec.names and not key.startswith("__") for key in fields):
        why = "that looks like a rename"
    elif required := [key for key in missing if key not in codec.constants]:
        why = f"{listed(required)} is missing and has no constant default"
    elif wrong := [key for key in mismatched_fields(codec, fields) if key in stored and key not in loose]:
        why = f"{listed(wrong)} does not fit the type that this field has now"
    else:
        return fields | {key: deep_copy(codec.constants[key]) for key in missing}
    raise _unreadable(codec, stored, why)


def _may_differ(codec: DataclassCodec, fields: dict[str, Any]) -> bool:
    """Whether code of the user makes a part of the value."""
    missing = codec.names - fields.keys()
    return has_migrate(codec.cls) or bool(missing - codec.constants.keys() if codec.round_trips else missing)


def _build_stable(
    codec: DataclassCodec,
    fields: dict[str, Any],
    marked: Collection[str],
    retyped: Collection[str],
    encode: Callable[[object], bytes],
) -> object:
    """Build the value, unless each query could show a different one.

    Reading twice reveals a new id or a counter, but not `date.today`. So a missing field must have a constant
    default, as in commands (COMMIT-6), or get its value from `migrate`.
    """
    stored = [*fields, *marked]
    copy = {key: deep_copy(field) for key, field in fields.items()}
    value = codec.restore(converted := _convert_fields(codec, fields, marked, retyped))
    again = codec.restore(_convert_fields(codec, copy, marked, retyped))
    differs = any(
        has_varying_default(field) for field in record_fields(codec.cls) if field.name not in converted
    )
    with suppress(SerializationError):  # then it cannot be saved either, and that error says why
        differs = differs or encode(value) != encode(again)
    if differs:
        names = listed(key for key in codec.keys if key not in stored or key in retyped)
        why = (
            f"the new value of {names} may differ each time, so each query would show another one. Old values "
            "need a constant default, a built-in factory such as `list`, or a value derived from their fields"
        )
        raise _unreadable(codec, stored, why)
    return value


def _convert_fields(
    codec: DataclassCodec, fields: dict[str, Any], marked: Collection[str], retyped: Collection[str]
) -> dict[str, Any]:
    stored = dict.fromkeys([*fields, *marked])
    is_migrated = has_migrate(codec.cls)
    undecoded = [key for key in marked if key not in fields]
    if is_migrated:
        fields = _migrated(codec, fields, stored)
    if unknown := [key for key in fields if key not in codec.names and key not in marked]:
        why = f"the class has no field {listed(unknown)}"
    elif missing := [key for key in codec.required if key not in fields]:
        why = f"{listed(missing)} is missing and has no default"
    elif marked and (new := _renamed(codec, fields, undecoded)):
        why = f"that looks like a rename, and {listed(new)} would get a default instead of the stored value"
    elif retyped and (wrong := [key for key in mismatched_fields(codec, fields) if key in retyped]):
        kind = type(fields[wrong[0]]).__qualname__  # pyright: ignore[reportUnknownMemberType]
        why = f"the {kind} in {wrong[0]!r} does not fit the type that this field has now"
    else:
        return {key: value for key, value in fields.items() if key in codec.names}
    raise _unreadable(codec, stored, f"after migrate, {why}" if is_migrated else why)


def _renamed(codec: DataclassCodec, fields: dict[str, Any], undecoded: Collection[str]) -> list[str]:
    """The missing fields whose default differs from the value of an unknown one, which may be their old
    name."""
    old = [fields.get(key, MISSING) for key in (*fields, *undecoded) if key not in codec.names and key != EXTRA]
    present = {*fields, EXTRA, *fields.get(EXTRA, ())}  # an extra value of a model may have become a field
    new = {key: codec.constants.get(key, codec) for key in codec.keys if key not in present}
    return [key for key in new if any(type(each) is not type(new[key]) or each != new[key] for each in old)]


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
    remedy = (
        "Change its `migrate`, so that it"
        if has_migrate(codec.cls)
        else "Define a static method `migrate(stored: dict) -> dict` in the class that"
    )
    return SerializationError(
        f"a stored {codec.name} cannot be read: {why}. It has the fields {listed(stored)}, and the class has "
        f"{listed(codec.keys)}. {remedy} returns the fields of the class"
    )
