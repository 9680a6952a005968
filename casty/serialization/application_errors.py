"""Serialize an `ApplicationError` as its class name, message, arguments and attributes (spec VALUE-9)."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from types import MemberDescriptorType
from typing import Any, Final, cast

from casty.base.text import packable, shown, text_of
from casty.errors import ApplicationError
from casty.serialization.packing import has_form, unpack_untrusted
from casty.serialization.record_codecs import ConvertedCodec

ERROR_TYPE: Final = "casty:Error"

FALLBACK_TEXT_MAX: Final = 2_000
"""Maximum characters kept by `text_only`. A response repeats the text three times and must fit any frame."""

_FORM: Final = [(str, str, list, dict)]
ORIGINAL: Final = "$original"
"""The attribute that holds an error's encoded form when its class is unknown, for saving it unchanged."""


def error_codec(
    name_of: Callable[[type], str], class_named: Callable[[str], type[ApplicationError] | None]
) -> ConvertedCodec:
    """Create the codec shared by all application errors.

    `name_of` maps an error class to its wire name, and `class_named` does the reverse.
    """

    def encode(error: ApplicationError) -> object:
        if ORIGINAL in vars(error):
            return vars(error)[ORIGINAL]
        slots = {name: getattr(error, name) for name in _slots_of(type(error)) if hasattr(error, name)}
        return [name_of(type(error)), str(error), list(error.args), vars(error) | slots]

    def decode(value: Any) -> ApplicationError:
        if not has_form(value, _FORM):
            raise ValueError(
                f"the encoded exception is {shown(value)}; expected a type, a message, arguments and attributes"
            )
        name, text, arguments, attributes = value
        kind = class_named(name)
        if kind is None:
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
                vars(error)[key] = attribute  # bypass property setters
        return error

    return ConvertedCodec(ApplicationError, ERROR_TYPE, encode, decode)


def text_only(error: ApplicationError) -> ApplicationError:
    """Return a plain `ApplicationError` to replace one that is unserializable or too large (ACTOR-77)."""
    return ApplicationError(packable(text_of(error))[:FALLBACK_TEXT_MAX])


def text_only_warning(source: str, error: ApplicationError, problem: BaseException) -> str:
    """Return the log line that explains why the error raised by `source` was replaced with `text_only`."""
    return (
        f"{source} raised {type(error).__qualname__}, which cannot be sent and arrives as a plain "
        f"ApplicationError: {text_of(problem)}; give it only arguments and attributes that fit in a message"
    )


def describe_encoded_error(data: bytes) -> str:
    """Format an encoded error as "Type: message", without needing its class."""
    try:
        _, fields = cast("list[Any]", unpack_untrusted(cast("Any", unpack_untrusted(data)).data))
        name, text, _, _ = fields["value"]
        return f"{name.rpartition(':')[2]}: {text}".removeprefix(f"{ApplicationError.__name__}: ")
    except Exception:  # a worker may send any value
        return shown(data)


def error_classes(kind: type[ApplicationError] = ApplicationError) -> Iterator[type[ApplicationError]]:
    """Yield `kind` and all of its subclasses that have been imported."""
    yield kind
    for subclass in kind.__subclasses__():
        yield from error_classes(subclass)


def _slots_of(kind: type) -> Iterator[str]:
    for cls in kind.__mro__:
        if "__slots__" in vars(cls):
            yield from (name for name, value in vars(cls).items() if type(value) is MemberDescriptorType)
