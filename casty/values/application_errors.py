"""An `ApplicationError` as a value: its class, its text, its arguments and its attributes (spec VALUE-9)."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from types import MemberDescriptorType
from typing import Any, Final, cast

from casty.base.text import packable, shown, text_of
from casty.errors import ApplicationError
from casty.values.packing import has_form, unpack
from casty.values.record_codecs import ConvertedCodec

ERROR_TYPE: Final = "casty:Error"

FALLBACK_TEXT_MAX: Final = 2_000
"""Characters that `text_only` keeps. A response holds the text three times and must fit any frame."""

_FORM: Final = [(str, str, list, dict)]
ORIGINAL: Final = "$original"
"""The attribute in which an error of an unknown class keeps its value, so it is saved unchanged."""


def error_codec(
    name_of: Callable[[type], str], class_named: Callable[[str], type[ApplicationError] | None]
) -> ConvertedCodec:
    """The codec of all application errors. The two functions convert between a class and its name on the
    wire."""

    def encode(error: ApplicationError) -> object:
        if ORIGINAL in vars(error):
            return vars(error)[ORIGINAL]
        slots = {name: getattr(error, name) for name in _slots_of(type(error)) if hasattr(error, name)}
        return [name_of(type(error)), str(error), list(error.args), vars(error) | slots]

    def decode(value: Any) -> ApplicationError:
        if not has_form(value, _FORM):
            raise ValueError(f"it is {shown(value)}; expected a type, a text, arguments and attributes")
        name, text, arguments, attributes = value
        if (kind := class_named(name)) is None:
            general = ApplicationError(text)
            vars(general)[ORIGINAL] = value
            return general
        error = kind.__new__(kind)
        error.args = tuple(arguments)
        slots = set(_slots_of(kind))
        for key, attribute in attributes.items():
            if key in slots:
                object.__setattr__(error, key, attribute)
            else:
                vars(error)[key] = attribute  # so that no property runs
        return error

    return ConvertedCodec(ApplicationError, ERROR_TYPE, encode, decode)


def text_only(error: ApplicationError) -> ApplicationError:
    """Returns the base-class error that replaces one that cannot be serialized or is too large (ACTOR-77)."""
    return ApplicationError(packable(text_of(error))[:FALLBACK_TEXT_MAX])


def text_only_warning(source: str, error: ApplicationError, problem: BaseException) -> str:
    """Returns the log line that explains why the error raised by `source` was replaced with `text_only`."""
    return (
        f"{source} raised {type(error).__qualname__}, which cannot be sent and arrives as a plain "
        f"ApplicationError: {text_of(problem)}; give it only arguments and attributes that fit in a message"
    )


def describe_encoded_error(data: bytes) -> str:
    """The type and the text of an encoded error. It needs none of the classes."""
    try:
        _, fields = cast("list[Any]", unpack(cast("Any", unpack(data)).data))
        name, text, _, _ = fields["value"]
        return f"{name.rpartition(':')[2]}: {text}".removeprefix(f"{ApplicationError.__name__}: ")
    except Exception:  # a worker may send any value
        return shown(data)


def error_classes(kind: type[ApplicationError] = ApplicationError) -> Iterator[type[ApplicationError]]:
    """All that are loaded."""
    yield kind
    for subclass in kind.__subclasses__():
        yield from error_classes(subclass)


def _slots_of(kind: type) -> Iterator[str]:
    for cls in kind.__mro__:
        if "__slots__" in vars(cls):
            yield from (name for name, value in vars(cls).items() if type(value) is MemberDescriptorType)
