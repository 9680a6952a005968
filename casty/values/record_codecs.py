"""The codecs of named tuples, pydantic models and converted classes. On the wire, all are dataclasses."""

from __future__ import annotations

import sys
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from casty.base.text import clipped, text_of
from casty.errors import SerializationError
from casty.values.dataclass_codec import DataclassCodec, deep_copy, listed, unmade
from casty.values.packing import is_array
from casty.values.records import EXTRA, UNSET, is_model


class NamedTupleCodec(DataclassCodec):
    """The codec of a named tuple."""

    __slots__ = ()

    def _inspect(self, cls: Any) -> bool:
        return "_fields" in vars(cls)  # a subclass may have its own constructor

    def _build_again(self, fields: dict[Any, Any]) -> object:
        cls: Any = self.cls
        values = cls._field_defaults | fields
        made: object = cls._make(values[key] for key in self.keys)  # does not call the constructor
        return made


class PydanticCodec(DataclassCodec):
    """The codec of a pydantic model or a pydantic dataclass. Fields are sent by their names, not their aliases.

    An instance always gets exactly the values that were sent, because the sender's validators have already
    changed them. A message is validated again, but only to accept or refuse it. Commands and stored values are
    not: they were accepted once, and must stay readable.
    """

    __slots__ = ("_is_model",)

    def __init__(self, cls: Any, name: str) -> None:
        self._is_model = is_model(cls)
        if self._is_model and not cls.__pydantic_complete__:
            cls.model_rebuild(raise_errors=False)  # as pydantic does at the first use
        super().__init__(cls, name)
        if self._is_model:
            self._values = self._model_values

    def _inspect(self, cls: Any) -> bool:
        return False

    def _model_values(self, model: Any) -> tuple[object, ...]:
        values: dict[str, object] = model.__dict__.copy()  # `getattr` warns of deprecated fields
        values[EXTRA] = model.__pydantic_extra__ or {}
        if missing := self.names - values.keys():
            raise SerializationError(f"{self.name} has no value for its field {listed(sorted(missing))}")
        return tuple(values[key] for key in self.keys)

    def fields_of(self, value: Any) -> dict[str, object]:
        """Raises `SerializationError` if the private attributes of a model would be lost."""
        fields = super().fields_of(value)
        if not self._is_model:
            return fields
        if value.__pydantic_private__:
            again: Any = self._build_again({key: deep_copy(field) for key, field in fields.items()})
            if again.__pydantic_private__ != value.__pydantic_private__:
                raise SerializationError(
                    f"{self.name} would arrive without the values of its private attributes: make them fields, "
                    "or use register_type(cls, encode=..., decode=...)"
                )
        if unset := [key for key in self.keys if key not in value.__pydantic_fields_set__ and key != EXTRA]:
            fields[UNSET] = unset
        return fields

    def build(self, fields: dict[str, Any], *, exact: bool = False) -> object:
        unset = fields.get(UNSET)
        self._check(fields, exact=exact)
        known = {key: field for key, field in fields.items() if key in self.names}
        try:
            if not exact:
                self._validate(known)
            has_hook = getattr(self.cls, "__pydantic_post_init__", None) or hasattr(self.cls, "__post_init__")
            value = self.restore(known) if has_hook else self._build_again(known)
        except (SerializationError, KeyboardInterrupt):
            raise
        except BaseException as error:
            raise unmade(self.name, error) from error
        self.mark_unset(value, unset)
        return value

    def mark_unset(self, value: Any, unset: object) -> None:
        if self._is_model and is_array(unset):
            value.__pydantic_fields_set__.difference_update(unset)

    def _validate(self, fields: dict[str, Any]) -> None:
        """Raises if the class refuses the fields, or would convert one to another type."""
        cls: Any = self.cls
        given = {  # pydantic does not validate defaults
            key: field
            for key, field in fields.items()
            if key in self._at_init and key != EXTRA and not self._is_default(key, field)
        }
        # Validators also run for the models inside, and may change any value in place.
        data: Any = {key: deep_copy(field) for key, field in (fields.get(EXTRA, {}) | given).items()}
        if not self._is_model:
            data = sys.modules["pydantic_core"].ArgsKwargs((), data)
        elif cls.__pydantic_root_model__:
            if not given:
                return
            data = data["root"]
        checked = cls.__new__(cls)
        cls.__pydantic_validator__.validate_python(data, self_instance=checked, by_alias=False, by_name=True)
        values = dict(zip(self.keys, self._values(checked), strict=True))
        if converted := [key for key, field in given.items() if _is_converted(field, values[key])]:
            raise SerializationError(f"{self.name} expects another type in its field {listed(converted)}")

    def _is_default(self, key: str, field: object) -> bool:
        default = self.constants.get(key, self)
        return type(field) is type(default) and field == default

    def _build_again(self, fields: dict[Any, Any]) -> object:
        cls: Any = self.cls
        extra = dict(fields.get(EXTRA, {}))
        fields = {key: extra.pop(key) for key in self.keys if key in extra and key not in fields} | fields
        values: dict[str, object] = {}
        for key in self.keys:
            if key == EXTRA:
                continue
            if key in fields:
                values[key] = fields[key]
            elif not (info := cls.__pydantic_fields__[key]).is_required():
                values[key] = info.get_default(call_default_factory=True, validated_data=values)
        value: object = cls.__new__(cls)
        _set_all(value, values)
        if self._is_model:
            _set_all(value, {"__pydantic_fields_set__": (fields.keys() | extra.keys()) - {EXTRA}})
        if self._is_model and not cls.__pydantic_root_model__:
            _set_all(value, {"__pydantic_extra__": extra if EXTRA in self.names else None})
            _set_all(value, {"__pydantic_private__": None})
        self._finish(value)
        _set_all(value, values)
        return value

    def _finish(self, value: Any) -> None:
        """Runs the hook that sets private attributes. The value stays readable if the hook now refuses it."""
        with suppress(Exception):
            if self._is_model:
                value.model_post_init(None)
            elif hasattr(value, "__post_init__"):
                value.__post_init__()


@dataclass
class Converted:
    """The shape on the wire of a class that is registered with `encode` and `decode`."""

    value: object


class ConvertedCodec(DataclassCodec):
    """The codec of a class that two functions of the user convert to a sendable value and back."""

    __slots__ = ("_kind", "decode", "encode")

    def __init__(
        self, cls: type, name: str, encode: Callable[[Any], object], decode: Callable[[Any], object]
    ) -> None:
        super().__init__(Converted, name)
        self.cls = self._kind = cls
        self.encode = encode
        self.decode = decode

    def _inspect(self, cls: Any) -> bool:
        return False

    def fields_of(self, value: object) -> dict[str, object]:
        """Raises `SerializationError` if `encode` raises, or if a subclass would arrive as another type."""
        fields = {"value": self._call("encode", self.encode, value)}
        if type(value) is not self._kind:
            again = self.restore({"value": self._call("encode", self.encode, value)})
            if type(again) is not type(value):
                sent, arrived = type(value).__qualname__, type(again).__qualname__
                raise SerializationError(f"a {sent} would arrive as a {arrived}: register it, too")
        return fields

    def build(self, fields: dict[str, Any], *, exact: bool = False) -> object:
        self._check(fields, exact=exact)
        return self.restore(fields)

    def restore(self, fields: dict[str, Any]) -> object:
        value = self._call("decode", self.decode, fields["value"])
        if not isinstance(value, self._kind):
            raise SerializationError(f"decode of {self.name} returned a {type(value).__qualname__}")
        return value

    def _call(self, role: str, function: Callable[[Any], object], value: object) -> object:
        try:
            return function(value)
        except KeyboardInterrupt:
            raise
        except BaseException as error:  # no exception of user code may end the node, not even SystemExit
            text = f"{role} of {self.name} raised {type(error).__name__}: {clipped(text_of(error))}"
            raise SerializationError(text) from error


def _set_all(value: object, attributes: dict[str, object]) -> None:
    for key, attribute in attributes.items():
        object.__setattr__(value, key, attribute)  # works for frozen classes, too


def _is_converted(sent: Any, checked: Any) -> bool:
    """Whether validation has made another value of another type, such as 5 of "5", at any depth."""
    kind: object = type(sent)  # pyright: ignore[reportUnknownVariableType]
    if kind is not type(checked):
        return bool(sent != checked)
    if kind is dict:
        return any(map(_is_converted, sent.items(), checked.items()))
    return kind in (list, tuple) and any(map(_is_converted, sent, checked))
