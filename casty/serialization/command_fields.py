"""Decide what happens to a field of a log command that violates its annotation (VALUE-12). Pure.

`field_types` has the checks of readers, which are those of replicated actors. An actor's writer lists every
violation, so that its readers accept it. A command's writer refuses the command instead, and lists only the
violations that the class itself causes. The reader's rule is the same for both: any other violation shows a
changed class.

A command's writer also applies `matchers`, which cover the hints that readers do not look into.
"""

import inspect
from typing import Any

from casty.errors import SerializationError
from casty.serialization.dataclass_codec import DataclassCodec, cached_in_codec
from casty.serialization.field_types import Check, field_checks, mismatched_fields
from casty.serialization.hint_compiler import HintCompiler
from casty.serialization.matchers import ANY, LiteralMatcher, Matcher, Mismatch, is_default
from casty.serialization.record_codecs import ConvertedCodec, PydanticCodec
from casty.serialization.type_hints import field_hints


@cached_in_codec
def command_checks(codec: DataclassCodec) -> dict[str, Check]:
    """Return the checks that the sender of a command makes, by field name."""
    checks = field_checks(codec).copy()
    for name, (matcher, is_stricter) in _matchers(codec).items():
        if is_stricter and matcher is not ANY:
            checks[name] = _both(checks.get(name), matcher)
    return checks


@cached_in_codec
def _matchers(codec: DataclassCodec) -> dict[str, tuple[Matcher, bool]]:
    """Return each field's matcher, and whether it adds anything to the readers' check, which is faster."""
    if isinstance(codec, ConvertedCodec):
        return {}
    cls: Any = codec.cls
    matchers: dict[str, tuple[Matcher, bool]] = {}
    for name, hint in field_hints(cls).items():
        compiler = HintCompiler()
        matchers[name] = compiler.compile_field(cls, name, hint), compiler.is_stricter
    return matchers


def _both(of_readers: Check | None, matcher: Matcher) -> Check:
    """Combine two checks. A command that passed the matcher, but not the readers' check, would halt the log."""
    if isinstance(matcher, LiteralMatcher):  # it is common, and implies the equality that readers test
        return Check(matcher.fits, is_deep=True)
    if of_readers is None:
        return Check(matcher.accepts, is_deep=matcher.is_deep)
    return Check(
        lambda value: of_readers.fits(value) and matcher.accepts(value),
        is_deep=of_readers.is_deep or matcher.is_deep,
    )


def allowed_violations(codec: DataclassCodec, record: object) -> list[str]:
    """Return the stored names of the fields that readers would refuse, but that a command may have.

    Raises:
        SerializationError: Another field violates its annotation.
    """
    cls: Any = codec.cls
    fields = codec.fields_of(record)
    for name, check in command_checks(codec).items():
        if name not in fields or check.fits(fields[name]) or is_default(cls, name, fields[name]):
            continue
        mismatch = _matchers(codec)[name][0].find_mismatch(fields[name])
        # Pydantic validates a command's models, and may return another type, as it does with `use_enum_values`.
        # It does not look inside an instance of an ordinary dataclass.
        if mismatch.is_in_record or not isinstance(codec, PydanticCodec):
            raise _refusal(cls, name, fields[name], mismatch)
    return [codec.stored_names.stored(name) for name in mismatched_fields(codec, fields)]


def _refusal(cls: type, name: str, value: object, mismatch: Mismatch) -> SerializationError:
    hint = inspect.formatannotation(field_hints(cls)[name])
    kind = type(value).__qualname__
    detail = f": {name}{mismatch.path} {mismatch.problem}" if mismatch.path else ""
    return SerializationError(
        f"{cls.__qualname__}.{name} is declared as {hint}, which the {kind} in it does not match{detail}; "
        "correct the value or the annotation"
    )
