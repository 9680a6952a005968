"""Filter expressions: `type==APPEND_ENTRIES_REQ and term>=3 and src=="n1"`.

    expression  = conjunction *( ("or" | "||") conjunction )
    conjunction = negation *( ("and" | "&&") negation )
    negation    = ("not" | "!") negation | comparison
    comparison  = "(" expression ")" | field [ operator value | "in" "(" value *( "," value ) ")" ]
    operator    = "==" | "!=" | "<" | "<=" | ">" | ">=" | "~" | "contains"
    value       = number | string | "true" | "false" | "nil" | a type's name or alias | field

A field alone matches if the frame has it and it is not false. A comparison does not match if the frame lacks
the field or the values cannot be compared. A list is compared with a number by its length. If a field has
several values, one that matches is enough, but for `!=` all must differ. `~` searches for a regular expression.
`contains` and `~` search at any depth. A comparison that the type of its field rules out is an error,
and so is a conjunction whose sides apply to different types of frames.
"""

import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from difflib import get_close_matches
from typing import Any, Final, NamedTuple, NoReturn

from wire_dump.errors import FilterError
from wire_dump.read.events import Event
from wire_dump.select.comparisons import SEARCHES, are_comparable, compare, explain_mismatch
from wire_dump.select.fields import (
    ALL_TYPES,
    INNER,
    METADATA_FIELDS,
    PAYLOAD_FIELDS,
    TYPES,
    frame_types,
    is_known,
    values,
)

type Filter = Callable[[Event], bool]

NESTING_MAX: Final = 50
_CALL_TYPES: Final = frozenset({TYPES["ASK_REQ"], TYPES["REQUESTS"]})


class _Token(NamedTuple):
    kind: str
    text: str
    at: int


_TOKENS: Final = re.compile(
    r"""(?P<space>\s+)
      | (?P<string>"(?:[^"\\]|\\.)*"|'(?:[^'\\]|\\.)*')
      | (?P<number>-?(?:0[xX][0-9A-Fa-f]+|\d+(?:\.\d+)?(?:[eE][+-]?\d+)?))
      | (?P<operator>==|!=|<=|>=|<|>|~|&&|\|\||!|\(|\)|,)
      | (?P<word>[A-Za-z_$][\w$]*(?:\.[\w$@:-]+)*)""",
    re.VERBOSE,
)
_SYMBOLS: Final = {"&&": "and", "||": "or", "!": "not"}
_COMPARISONS: Final = ("==", "!=", "<", "<=", ">", ">=", "~", "contains", "in")
_CONSTANTS: Final = {"true": True, "false": False, "nil": None}
_OTHER_SPELLINGS: Final = {"none": "nil", "null": "nil"}
"""The constants for which other languages have another word, by that word in lower case."""


def parse(text: str) -> Filter:
    """Compile a filter expression to a predicate on events. Raise FilterError if it is invalid."""
    return _Parser(text).whole()


def parse_for_calls(text: str) -> Filter:
    """Like `parse`, but also reject the fields and frame types that the request of a call cannot have."""
    return _Parser(text, for_calls=True).whole()


class _Field(NamedTuple):
    name: str


type _Value = _Field | str | int | float | bool | None


@dataclass(frozen=True, slots=True)
class _Condition:
    matches: Filter
    types: frozenset[int]
    """The types of the frames that might match."""


def _any_of(parts: Sequence[_Condition]) -> _Condition:
    if len(parts) == 1:
        return parts[0]
    types = frozenset(each for part in parts for each in part.types)
    return _Condition(lambda event: any(part.matches(event) for part in parts), types)


class _Parser:
    def __init__(self, text: str, *, for_calls: bool = False) -> None:
        self._text = text
        self._for_calls = for_calls
        self._tokens = list(self._tokenize())
        self._at = 0
        self._nesting = 0

    def whole(self) -> Filter:
        found = self._expression()
        if self._token.kind != "end":
            self._fail("expected and, or, or the end")
        return found.matches

    def _tokenize(self) -> Sequence[_Token]:
        tokens: list[_Token] = []
        at = 0
        while at < len(self._text):
            match = _TOKENS.match(self._text, at)
            if match is None:
                hints = {
                    "'": "this string has no closing quote",
                    '"': "this string has no closing quote",
                    "=": "write == for equal",
                }
                raise FilterError(self._text, at, hints.get(self._text[at], "unexpected character"))
            kind = str(match.lastgroup)
            if kind != "space":
                shown = _SYMBOLS.get(match[0], match[0])
                tokens.append(_Token(kind, shown, at))
            at = match.end()
        return [*tokens, _Token("end", "", len(self._text))]

    @property
    def _token(self) -> _Token:
        return self._tokens[self._at]

    def _accept(self, *texts: str) -> bool:
        """Consume the next token if it is one of the given keywords or symbols, and return whether it was."""
        if self._token.text in texts and self._token.kind != "string":
            self._at += 1
            return True
        return False

    def _fail(self, expected: str) -> NoReturn:
        raise FilterError(self._text, self._token.at, expected)

    def _require_in_calls(self, token: _Token, types: frozenset[int]) -> None:
        """Reject a field or value that only frames of `types` have, if the filter never sees such a frame."""
        if self._for_calls and types.isdisjoint(_CALL_TYPES):
            problem = (
                f"`calls` filters requests (ASK_REQ and REQUESTS), and {token.text} applies to none; to select "
                "by outcome, pipe the output to grep, or use this filter with `wire-dump show`"
            )
            raise FilterError(self._text, token.at, problem)

    def _expression(self) -> _Condition:
        self._nesting += 1
        if self._nesting > NESTING_MAX:
            self._fail(f"more than {NESTING_MAX} levels of parentheses")
        parts = [self._conjunction()]
        while self._accept("or"):
            parts.append(self._conjunction())
        self._nesting -= 1
        return _any_of(parts)

    def _conjunction(self) -> _Condition:
        parts = [self._negation()]
        types = parts[0].types
        while self._accept("and"):
            start = self._token.at
            parts.append(self._negation())
            types &= parts[-1].types
            if not types:
                problem = "this can never match: no frame type fits both sides of 'and'; did you mean 'or'?"
                raise FilterError(self._text, start, problem)
        if len(parts) == 1:
            return parts[0]
        return _Condition(lambda event: all(part.matches(event) for part in parts), types)

    def _negation(self) -> _Condition:
        inverted = False
        while self._accept("not"):
            inverted = not inverted
        inner = self._comparison()
        if inverted:
            return _Condition(lambda event: not inner.matches(event), ALL_TYPES)
        return inner

    def _comparison(self) -> _Condition:
        if self._accept("("):
            inner = self._expression()
            if not self._accept(")"):
                self._fail("expected a closing parenthesis")
            return inner
        name = self._field().name
        for symbol in _COMPARISONS:
            if self._accept(symbol):
                return self._set(name) if symbol == "in" else self._operand(name, symbol)
        return _Condition(
            lambda event: any(value is not False for value in values(event, name)), frame_types(name)
        )

    def _operand(self, name: str, symbol: str) -> _Condition:
        """Parse the right side of a comparison, and reject it if the field can never match it."""
        token = self._token
        if symbol == "~" and token.kind != "string":
            self._fail("expected a regular expression in quotes")
        if name == "type" and symbol in SEARCHES:
            name = "kind"  # A type is a number, but its name can be searched.
        wanted = self._value(symbol, name)
        positive = "==" if symbol == "!=" else symbol
        types = frame_types(name)
        reason = None
        if not isinstance(wanted, _Field):
            reason = explain_mismatch(name, positive, wanted)
        elif not are_comparable(name, positive, wanted.name):
            reason = f"the fields {name} and {wanted.name} have incompatible types"
        elif types.isdisjoint(frame_types(wanted.name)):
            reason = "no frame type has both fields"
        if reason is not None:
            raise FilterError(self._text, token.at, f"{name} {positive} {token.text} can never match: {reason}")
        if name == "type" and symbol == "==" and isinstance(wanted, int):
            types = frozenset({wanted})
        if name == "kind" and symbol == "==" and isinstance(wanted, str) and wanted.partition(".")[0] in TYPES:
            types = frozenset({TYPES[wanted.partition(".")[0]]})
        self._require_in_calls(token, types)
        return _Condition(_compared(name, symbol, wanted), types)

    def _set(self, name: str) -> _Condition:
        if not self._accept("("):
            self._fail("expected an opening parenthesis and values")
        choices = [self._operand(name, "==")]
        while self._accept(","):
            choices.append(self._operand(name, "=="))
        if not self._accept(")"):
            self._fail("expected a comma or a closing parenthesis")
        return _any_of(choices)

    def _field(self) -> _Field:
        token = self._token
        if token.kind != "word" or token.text in ("and", "or", "in", "contains"):
            self._fail("expected the name of a field")
        if not is_known(token.text):
            close = get_close_matches(token.text, [*METADATA_FIELDS, *sorted(PAYLOAD_FIELDS)], 1)
            hint = f"; did you mean {close[0]}?" if close else ""
            paths = [f"{outer}.{token.text}" for outer in INNER if is_known(f"{outer}.{token.text}")]
            if paths:
                hint = f"; did you mean {' or '.join(paths)}?"
            holder = token.text.partition(".")[0]
            if holder in INNER:
                hint = f"; {holder} have {', '.join(field.name for field in INNER[holder])}"
            if token.text in TYPES:
                hint = f"; write type=={token.text}"
            if token.text == "HEARTBEAT":
                hint = "; write heartbeat for Raft's heartbeats, or type==HEARTBEAT for the legacy frame"
            self._fail(f"there is no field {token.text}{hint}")
        # A frame that has a decoding error starts no call.
        self._require_in_calls(
            token, frozenset() if token.text in ("error", "rule") else frame_types(token.text)
        )
        self._at += 1
        return _Field(token.text)

    def _value(self, symbol: str, name: str) -> _Value:
        token = self._token
        if token.kind == "string":
            self._at += 1
            return self._string(token, symbol, name)
        if token.kind == "number":
            self._at += 1
            return self._number(token)
        if token.kind == "word" and token.text in _CONSTANTS:
            self._at += 1
            return _CONSTANTS[token.text]
        # Some words, such as `heartbeat`, name both a type and a field.
        may_be_type = name == "type" or not is_known(token.text)
        if token.kind == "word" and token.text.upper() in TYPES and may_be_type:
            self._at += 1
            return TYPES[token.text.upper()]
        if token.kind == "word" and not is_known(token.text):
            if name == "type":
                self._fail(f"there is no type {token.text}: {', '.join(sorted(TYPES))}")
            self._fail(f"there is no field {token.text}: {_advice_for_word(name, symbol, token.text)}")
        if token.kind != "word":
            self._fail("expected a value")
        return self._field()

    def _number(self, token: _Token) -> int | float:
        text = token.text.lower()
        try:
            if "x" in text:
                return int(text, 16)
            return float(text) if re.search(r"[.e]", text) else int(text)
        except ValueError:
            raise FilterError(self._text, token.at, "too many digits") from None

    def _string(self, token: _Token, symbol: str, name: str) -> _Value:
        text = re.sub(r"\\(.)", r"\1", token.text[1:-1]) if symbol != "~" else token.text[1:-1]
        if symbol == "~":
            try:
                return re.compile(text).pattern
            except re.error as error:
                raise FilterError(
                    self._text, token.at + 1 + (error.pos or 0), f"invalid regular expression: {error.msg}"
                ) from None
        if name == "type":
            if text.upper() not in TYPES:
                raise FilterError(self._text, token.at, f"there is no type {text}: {', '.join(sorted(TYPES))}")
            return TYPES[text.upper()]
        return text


def _advice_for_word(name: str, symbol: str, word: str) -> str:
    """Return what to write instead of an unknown word with which the field `name` is compared.

    A replacement is suggested only if the parser would accept it. Otherwise, the advice describes the field.
    """
    positive = "==" if symbol == "!=" else symbol
    constant = _OTHER_SPELLINGS.get(word.lower(), word.lower())
    if constant in _CONSTANTS and explain_mismatch(name, positive, _CONSTANTS[constant]) is None:
        return f"write {constant}"
    return explain_mismatch(name, positive, word) or f'write a string as "{word}"'


def _compared(name: str, symbol: str, wanted: _Value) -> Filter:
    if symbol == "!=":
        equal = _compared(name, "==", wanted)
        return lambda event: bool(values(event, name)) and not equal(event)

    def holds(event: Event) -> bool:
        others = values(event, wanted.name) if isinstance(wanted, _Field) else [wanted]
        found = _candidates(event, name) if symbol == "==" else values(event, name)
        return any(compare(value, symbol, other) for value in found for other in others)

    return holds


def _candidates(event: Event, name: str) -> list[Any]:
    """Return the values of a field, with the short forms that a filter may use for them."""
    found = values(event, name)
    if name == "job":
        return found + [job.rpartition(":")[2] for job in found]
    if name == "actor":
        return found + [actor.partition("/")[0] for actor in found]
    if name == "kind":
        return found + [kind.partition(".")[0] for kind in found]
    return found
