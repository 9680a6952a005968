"""Builds the encoder and the decoder of one record class, as `dataclasses` builds its methods.

What follows from the class and the mode is decided here, once. The functions have a few lines for each field.
For a stored dataclass with the one field `memo: str = ""`, the encoder is:

    def encode(value, level):
        [v0] = values_of(value)
        if not names.issuperset(value.__dict__):
            codec.reject_other_attributes(value)
        fields = {}
        loose = []
        if type(v0) not in fitting0 and not fits0(v0):
            loose.append(key0)
        if type(v0) is type(default0) and v0 == default0 and len(data := level.pack(v0)) <= 512:
            fields[marked0] = data
        else:
            fields[key0] = v0
        if loose:
            fields[LOOSE] = loose
        body = level.pack([codec.name, fields])
        if type(v0) not in known:
            level.check_values((v0,))
        return extension(1, body)

No text of a user is a part of the source. Names, defaults and checks are globals of the function, with the
number of their field. So a field may have any name.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Container, Iterable, Iterator, Mapping
from types import CodeType, FunctionType
from typing import Any

from casty.base import _protocol as p
from casty.values.application_errors import ERROR_TYPE
from casty.values.dataclass_codec import ABSENT, OPTIONAL, DataclassCodec, construction_error
from casty.values.field_types import Check, field_checks
from casty.values.packing import Extension, extension
from casty.values.record_codecs import NamedTupleCodec, PydanticCodec
from casty.values.records import LOOSE, UNSET
from casty.values.stored_errors import violations_in

type Decode = Callable[[dict[Any, Any]], object]
"""Creates an instance from the fields on the wire. It may change the dict."""


def record_encoder(
    codec: DataclassCodec, known: Container[type], *, marks: bool, stored: bool
) -> Callable[[Any, Any], Extension]:
    """The `Encode` of the class. Values of the `known` types need no check by the record that has them."""
    checks = field_checks(codec) if stored else {}
    defaults = codec.constants if marks else {}
    lines = _encoder_lines(codec, checks, defaults, stored=stored)
    scope = _scope(codec, checks) | {"values_of": codec.values_of, "known": known}
    scope |= {f"default{at}": defaults[key] for at, key in enumerate(codec.keys) if key in defaults}
    return _function("encode", "value, level", lines, scope)


def _encoder_lines(
    codec: DataclassCodec, checks: Container[str], defaults: Container[str], *, stored: bool
) -> Iterator[str]:
    cls: Any = codec.cls
    has_hints = any(key in checks for key in codec.keys)
    yield f"[{_variables(codec)}] = values_of(value)"
    if stored and type(codec) is DataclassCodec and cls.__dictoffset__:
        yield "if not names.issuperset(value.__dict__):"
        yield "    codec.reject_other_attributes(value)"
    yield "fields = {}"
    if has_hints:
        yield "loose = []"
    for at, key in enumerate(codec.keys):
        lines = _field_lines(at, has_hint=key in checks, has_default=key in defaults)
        if key in codec.at_init:
            yield from lines
        else:
            yield f"if v{at} is ABSENT:"
            yield f"    v{at} = None"
            yield "else:"
            yield from _indented(lines)
    if isinstance(codec, PydanticCodec):
        yield "if unset := codec.unset_in(value):"
        yield "    fields[UNSET] = unset"
    if has_hints:
        yield "if loose:"
        yield "    fields[LOOSE] = loose"
    if stored and codec.name == ERROR_TYPE:
        yield "if loose := violations_in(value, fields):"
        yield "    fields[LOOSE] = loose"
    yield "body = level.pack([codec.name, fields])"  # `register` may change the name
    for at in range(len(codec.keys)):
        yield f"if type(v{at}) not in known:"
        yield f"    level.check_values((v{at},))"
    if not codec.round_trips:
        yield "level.require_trial()"
    elif isinstance(codec, PydanticCodec) and not stored:
        yield "if not codec.is_surely_valid(value):"
        yield "    level.require_trial()"
    yield f"return extension({p.EXT_DATACLASS}, body)"


def _field_lines(at: int, *, has_hint: bool, has_default: bool) -> Iterator[str]:
    if has_hint:
        yield f"if {_mismatch_test(at)}:"
        yield f"    loose.append(key{at})"
    if has_default:  # its value is packed, so a reader that lacks the field need not know its type (COMMIT-8)
        is_default = f"type(v{at}) is type(default{at}) and v{at} == default{at}"
        yield f"if {is_default} and len(data := level.pack(v{at})) <= {p.OPTIONAL_BYTES_MAX}:"
        yield f"    fields[marked{at}] = data"
        yield "else:"
        yield f"    fields[key{at}] = v{at}"
    else:
        yield f"fields[key{at}] = v{at}"


def record_decoder(
    codec: DataclassCodec,
    fit: Decode,
    unmarked: Callable[[str, object], object] | None,
    *,
    stored: bool,
    exact: bool,
) -> Decode:
    """The decoder of the class. It passes the fields to `fit` if they have other names or types.

    `unmarked` decodes the value of a marked field. It is None if the mode has no marks.
    """
    if codec.name == ERROR_TYPE:  # the class of an error is in its value
        return fit
    if any(key.endswith(OPTIONAL) or key in (LOOSE, UNSET) for key in codec.keys):  # these are read as marks
        return fit
    checks = field_checks(codec) if stored else {}
    lines = _decoder_lines(codec, checks, codec.constants if unmarked else (), stored=stored)
    scope = _scope(codec, checks) | {"cls": codec.cls, "fit": fit, "unmarked": unmarked, "exact": exact}
    scope["init"] = getattr(codec.cls, "__init__")  # noqa: B009 (type checkers refuse the attribute)
    return _function("decode", "fields", lines, scope)


def _decoder_lines(
    codec: DataclassCodec, checks: Container[str], defaults: Container[str], *, stored: bool
) -> Iterator[str]:
    is_pydantic = isinstance(codec, PydanticCodec)
    for at, key in enumerate(codec.keys):
        if key in defaults:
            yield f"if marked{at} in fields:"
            yield f"    fields[key{at}] = unmarked(marked{at}, fields.pop(marked{at}))"
    yield f"if len(fields) != {len(codec.keys)}{' + (UNSET in fields)' if is_pydantic else ''}:"
    yield "    return fit(fields)"
    if codec.keys:
        yield "try:"
        yield from (f"    v{at} = fields[key{at}]" for at in range(len(codec.keys)))
        yield "except KeyError:"
        yield "    return fit(fields)"
    for at, key in enumerate(codec.keys):
        if key in checks:
            yield f"if {_mismatch_test(at)}:"
            yield "    return fit(fields)"
    if codec.round_trips and not is_pydantic:
        yield "try:"
        if _is_positional(codec):  # a test may replace the constructor later
            yield f"    if cls.__init__ is init: return cls({_variables(codec)})"
        yield "    return cls(**fields)"
        yield "except Exception as error:"  # the class may be abstract
        yield "    raise construction_error(codec.name, error) from error"
    elif not stored:
        yield "return codec.build(fields, exact=exact)"
    elif is_pydantic:
        yield "unset = fields.pop(UNSET, None)"
        yield "value = codec.restore(fields)"
        yield "codec.mark_unset(value, unset)"
        yield "return value"
    else:
        yield "return codec.restore(fields)"


def _is_positional(codec: DataclassCodec) -> bool:
    """Whether the generated constructor takes the fields in their order. That is faster than by name."""
    if isinstance(codec, NamedTupleCodec):
        return True
    cls: Any = codec.cls
    code: CodeType = cls.__init__.__code__
    return code.co_varnames[1 : code.co_argcount] == codec.keys


def _mismatch_test(at: int) -> str:
    return f"type(v{at}) not in fitting{at} and not fits{at}(v{at})"


def _variables(codec: DataclassCodec) -> str:
    return ", ".join(f"v{at}" for at in range(len(codec.keys)))


def _indented(lines: Iterable[str]) -> Iterator[str]:
    return (f"    {line}" for line in lines)


def _scope(codec: DataclassCodec, checks: Mapping[str, Check]) -> dict[str, Any]:
    """The globals that encoders and decoders have in common."""
    scope: dict[str, Any] = {"codec": codec, "names": codec.names}
    scope |= {"ABSENT": ABSENT, "LOOSE": LOOSE, "UNSET": UNSET}
    scope |= {"extension": extension, "violations_in": violations_in, "construction_error": construction_error}
    for at, key in enumerate(codec.keys):
        scope |= {f"key{at}": key, f"marked{at}": key + OPTIONAL}
        if key in checks:
            scope |= {f"fitting{at}": checks[key].fitting, f"fits{at}": checks[key].fits_and_caches}
    return scope


def _function(name: str, parameters: str, lines: Iterable[str], scope: dict[str, Any]) -> Callable[..., Any]:
    module = _compiled("\n".join([f"def {name}({parameters}):", *_indented(lines)]))
    # The interpreter adapts a code object to the globals and types that it meets, so each function has a copy.
    [code] = (constant for constant in module.co_consts if isinstance(constant, CodeType))
    return FunctionType(code.replace(), scope)


@functools.lru_cache(1024)
def _compiled(source: str) -> CodeType:
    """Classes of one shape have the same source, and `copy_value` builds its functions for each call."""
    return compile(source, "<casty codec>", "exec")
