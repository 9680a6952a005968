"""Serialize an `ApplicationError` as its class name, message, arguments and attributes (spec VALUE-9)."""

from collections.abc import Callable, Iterator
from functools import partial
from types import MemberDescriptorType
from typing import Any, Final, Protocol, cast

from casty.base.subclasses import subclasses_of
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

_PASSED_ON: Final = "$passed_on"
"""The attribute that marks an encoded error for which no reader may complete a lazy import."""


class ErrorClasses(Protocol):
    """Translates between error classes and their wire names. See `TypeRegistry`."""

    def error_name(self, cls: type, /) -> str: ...
    def error_named(self, name: str, /) -> type[ApplicationError] | None: ...
    def import_error(self, name: str, /) -> type[ApplicationError] | None: ...
    def passed_on_error_named(self, name: str, /) -> type[ApplicationError] | None: ...
    def is_lazy_error(self, name: str, /) -> bool: ...


class ErrorCodec(ConvertedCodec):
    """The codec shared by all application errors that members write. It may complete a lazy import."""

    __slots__ = ("without_imports",)

    def __init__(self, classes: ErrorClasses) -> None:
        encode = partial(_encode, classes)
        super().__init__(ApplicationError, ERROR_TYPE, encode, partial(_decode, classes, classes.import_error))
        self.without_imports = ConvertedCodec(
            ApplicationError, ERROR_TYPE, encode, partial(_decode, classes, classes.error_named)
        )
        """The codec for the errors that anyone else may have written."""


def without_imports[C](codec: C) -> C | ConvertedCodec:
    """Return a codec like `codec` that completes no lazy import. Only that of errors could."""
    return codec.without_imports if isinstance(codec, ErrorCodec) else codec


def _encode(classes: ErrorClasses, error: ApplicationError) -> object:
    if ORIGINAL not in vars(error):
        slots = {name: getattr(error, name) for name in _slots_of(type(error)) if hasattr(error, name)}
        return [classes.error_name(type(error)), str(error), list(error.args), vars(error) | slots]
    original = vars(error)[ORIGINAL]
    if not has_form(original, _FORM) or not classes.is_lazy_error(original[0]):
        return original
    # A client may have chosen this name. Without the mark, it would look like a member's own error once it has
    # been stored or forwarded, and the next reader would run the module.
    name, text, arguments, attributes = cast("Any", original)
    return [name, text, arguments, attributes | {_PASSED_ON: True}]


def _decode(
    classes: ErrorClasses, class_named: Callable[[str], type[ApplicationError] | None], value: Any
) -> ApplicationError:
    if not has_form(value, _FORM):
        raise ValueError(
            f"the encoded exception is {shown(value)}; expected a type, a message, arguments and attributes"
        )
    name, text, arguments, attributes = value
    kind = classes.passed_on_error_named(name) if _PASSED_ON in attributes else class_named(name)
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
        elif key != _PASSED_ON:
            vars(error)[key] = attribute  # bypass property setters
    return error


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
    for subclass in subclasses_of(kind):
        yield from error_classes(subclass)


def _slots_of(kind: type) -> Iterator[str]:
    for cls in kind.__mro__:
        if "__slots__" in vars(cls):
            yield from (name for name, value in vars(cls).items() if type(value) is MemberDescriptorType)
