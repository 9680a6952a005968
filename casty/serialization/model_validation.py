"""Let pydantic accept or reject the models in a value, without changing them.

The receiver gets exactly the values that were sent, because the sender's validators have already transformed
them. Pydantic therefore validates copies. Where it can, it gets the outermost models as a list of nested dicts,
and validates them strictly in one call. This shortcut can only accept. In every other case, and for every
refusal, `PydanticCodec.validate` decides about one model at a time.
"""

import sys
import typing
from collections.abc import Callable, Iterable
from enum import Enum
from functools import cached_property
from itertools import groupby
from operator import itemgetter
from types import NoneType, UnionType
from typing import Annotated, Any, Final, Literal

from casty.errors import SerializationError
from casty.serialization.client_limits import check_conversions, check_exponents
from casty.serialization.dataclass_codec import IMMUTABLE, construction_error
from casty.serialization.model_values import copy_for_validators
from casty.serialization.record_codecs import PydanticCodec
from casty.serialization.records import is_model

type Convert = Callable[[Any, set[int]], object]
"""Returns pydantic's input for a field's value. The set gains the id of each model that becomes a dict."""

_CONTAINERS: Final[frozenset[object]] = frozenset({list, dict, tuple, set, frozenset})


class _NoShortcutError(Exception):
    """Strict validation of dicts could accept a value of the wrong type, or miss a validator."""


class ModelValidator:
    """Validates pydantic models and dataclasses. With `is_limited`, `client_limits` also apply."""

    def __init__(self, *, is_limited: bool = False) -> None:
        self._is_limited = is_limited
        self._shortcuts: dict[object, _Shortcut] = {}

    def add(self, codec: PydanticCodec, cls: type | None = None) -> None:
        """Prepare to validate the instances of a codec's class, or those of `cls`, which is sent like it."""
        key = cls or codec.cls
        if key not in self._shortcuts or self._shortcuts[key].codec is not codec:
            self._shortcuts[key] = _Shortcut(codec, self._shortcuts)

    def validate(self, models: Iterable[object]) -> None:
        """Raise `SerializationError` if a model is invalid. Each model must come before those inside it."""
        validated: set[int] = set()
        for cls, group in groupby(models, type):
            outermost = list(group)
            if validated:
                outermost = [model for model in outermost if id(model) not in validated]
            shortcut = self._shortcuts[cls]
            if not outermost or shortcut.codec.is_restricted:
                continue
            inner: set[int] = set()
            if shortcut.accepts(outermost, inner, is_limited=self._is_limited):
                validated |= inner
                continue
            for model in outermost:
                self._validate_one(shortcut.codec, model)

    def _validate_one(self, codec: PydanticCodec, model: object) -> None:
        fields = codec.fields_in(model)
        if self._is_limited:
            check_conversions(codec, fields)
        try:
            codec.validate(fields)
        except SerializationError, KeyboardInterrupt:
            raise
        except BaseException as error:  # user code must not stop the node, even with SystemExit
            raise construction_error(codec, error, fields) from error


class _Shortcut:
    """Validates many models of one class, with the models inside them. `others` has the shortcuts by class."""

    def __init__(self, codec: PydanticCodec, others: dict[object, _Shortcut]) -> None:
        self.codec = codec
        self._others = others

    def accepts(self, models: list[object], inner: set[int], *, is_limited: bool) -> bool:
        """Return True only if the models are valid. `inner` then has the ids of the models inside them."""
        try:
            converters = self._converters
            if converters is None:
                return False
            if converters:
                # A model may lie inside an earlier one of its own class, as in a tree.
                rows = [self._input_of(each, inner) for each in models if id(each) not in inner]
            else:
                rows = list(map(vars, models))  # only an input hook could see the outermost dict, and change it
            if is_limited:
                check_exponents(self.codec, rows)
            if not converters and len(rows) > 1 and self._column_validator is not None:
                columns = [list(map(itemgetter(key), rows)) for key in self.codec.keys]
                self._column_validator.validate_python(tuple(columns), strict=True)
            else:
                self._list_adapter.validate_python(rows, strict=True, by_alias=False, by_name=True)
        except KeyboardInterrupt:
            raise
        except BaseException:  # a validator may raise anything
            return False
        return True

    def _input_of(self, model: object, inner: set[int]) -> dict[str, object]:
        converters = self._converters
        if converters is None:
            raise _NoShortcutError
        row = model.__dict__.copy()
        for name, convert in converters:
            row[name] = convert(row[name], inner)
        return row

    @cached_property
    def _list_adapter(self) -> Any:
        cls: Any = self.codec.cls
        return sys.modules["pydantic"].TypeAdapter(list[cls])

    @cached_property
    def _column_validator(self) -> Any:
        """Validates a list of values for each field, which creates no models. None if the class runs code."""
        cls: Any = self.codec.cls
        schema = cls.__pydantic_core_schema__
        if self.codec.has_validators or schema["type"] != "model":  # another type wraps shared definitions
            return None
        fields = schema["schema"]["fields"]
        lists = [{"type": "list", "items_schema": fields[key]["schema"]} for key in self.codec.keys]
        core = sys.modules["pydantic_core"]
        return core.SchemaValidator({"type": "tuple", "items_schema": lists}, schema.get("config"))

    @cached_property
    def _converters(self) -> list[tuple[str, Convert]] | None:
        """The fields that cannot be passed as they are, or None if the class has no shortcut."""
        codec = self.codec
        if not codec.is_plain_model or codec.is_restricted or codec.has_input_hooks:
            return None
        cls: Any = codec.cls
        try:
            converters = {
                name: self._converter(info.annotation) for name, info in cls.__pydantic_fields__.items()
            }
        except _NoShortcutError:
            return None
        return [(name, convert) for name, convert in converters.items() if convert is not None]

    def _converter(self, hint: Any) -> Convert | None:
        """Return the function that prepares the values of an annotation, or None if they need none."""
        if _names_only(hint, frozenset()):
            return None
        if _names_only(hint, _CONTAINERS | {Any}):
            # The validator of an enclosing model may change such a value in place, too.
            return lambda value, inner: copy_for_validators(value)
        origin = typing.get_origin(hint)
        arguments = [each for each in typing.get_args(hint) if each is not NoneType]
        if origin is None and isinstance(hint, type) and is_model(hint):
            return self._model_converter(hint)
        is_optional = origin is UnionType and len(arguments) == 1
        is_map = origin is dict and _names_only(arguments[0], frozenset())
        if not (is_optional or is_map or origin in (list, Annotated)):
            raise _NoShortcutError
        convert = self._converter(arguments[is_map])
        assert convert is not None, "the annotation names a model"
        if origin is list:
            return lambda items, inner: [convert(item, inner) for item in _exactly(list, items)]
        if is_map:
            return lambda pairs, inner: {
                key: convert(item, inner) for key, item in _exactly(dict, pairs).items()
            }
        return lambda value, inner: None if value is None else convert(value, inner)

    def _model_converter(self, cls: type) -> Convert:
        def convert(model: object, inner: set[int]) -> object:
            if type(model) is not cls:  # a subclass has its own validators, and a dict would pass for a model
                raise _NoShortcutError
            inner.add(id(model))
            return self._others[cls]._input_of(model, inner)

        return convert


def _exactly(kind: type, value: object) -> Any:
    if type(value) is not kind:
        raise _NoShortcutError
    return value


def _names_only(hint: Any, others: frozenset[object]) -> bool:
    """Return whether an annotation consists of immutable scalars, enums, unions and the types in `others`."""
    origin = typing.get_origin(hint) or hint
    arguments = typing.get_args(hint)
    if origin is Literal or hint is ...:
        return True
    if origin is Annotated:
        return _names_only(arguments[0], others)
    is_scalar = origin is None or origin in IMMUTABLE or (isinstance(origin, type) and issubclass(origin, Enum))
    return (is_scalar or origin is UnionType or origin in others) and all(
        _names_only(each, others) for each in arguments
    )
