"""The errors of frame decoding, and helpers that describe where they are and what was found."""

from typing import Final, Literal

type Stage = Literal["frame", "msgpack", "schema", "value"]
"""The decoding stage that finds an error: the layout, the msgpack payload, its fields, or their values.

The golden vectors call the last one `semantic`.
"""

STAGES: Final[tuple[Stage, ...]] = ("frame", "msgpack", "schema", "value")
"""The decoding stages in the order in which they run."""

type Label = str | int
"""One component of a field's path: a field name or an array index."""


class PayloadError(Exception):
    """A frame breaks a rule of the specification.

    Attributes:
        stage: The decoding stage that found the error.
        code: The error code with which a receiver should answer.
        rule: The id of the broken rule.
        path: The offending field, such as ``entries[2].term``, or "" for the whole payload.
        start: The offset of the field's first byte in the frame.
        end: The offset after the field's last byte.
        description: The error's message without the rule, for reports that cite the rule separately.
    """

    def __init__(
        self,
        stage: Stage,
        code: str,
        rule: str,
        *,
        kind: str = "",
        path: str = "",
        expected: str,
        got: str,
        start: int,
        end: int,
    ) -> None:
        place = f"{kind}.{path}" if kind and path else kind or path or "payload"
        problem = f"{place}: expected {expected}, got {got}"
        super().__init__(f"{problem} (bytes {start} to {end}; {code}, {rule})")
        self.description = f"{problem} (bytes {start} to {end}; {code})"
        self.stage: Stage = stage
        self.code = code
        self.rule = rule
        self.kind = kind
        self.path = path
        self.expected = expected
        self.got = got
        self.start = start
        self.end = end


def child_path(path: str, label: Label) -> str:
    """Append an array index or a field name to a path, as in ``entries[2]`` or ``entry.term``."""
    if isinstance(label, int):
        return f"{path}[{label}]"
    return f"{path}.{label}" if path else label


def concatenate_paths(path: str, rest: str) -> str:
    """Concatenate two paths: ``message`` and ``[1].amount`` give ``message[1].amount``."""
    return f"{path}{rest}" if not path or not rest or rest.startswith("[") else f"{path}.{rest}"


class InvalidBodyError(Exception):
    """The body of an extension value is invalid for its extension code (VALUE-4)."""

    def __init__(self, expected: str, got: str) -> None:
        super().__init__(f"expected {expected}, got {got}")
        self.expected = expected
        self.got = got


def short_description(value: object) -> str:
    """Describe a value of any size in a few words, for an error message."""
    match value:
        case None:
            return "nil"
        case bool():
            return "true" if value else "false"
        case int() if value.bit_length() > 64:
            return f"an integer of {value.bit_length():,} bits"
        case str() if len(value) > 40:
            return f"{value[:40]!r}…, {len(value):,} characters"
        case bytes():
            start = f"{value[:16].hex(' ')}{'…' * (len(value) > 16)} " if value else ""
            return f"bin {start}of {len(value):,} bytes"
        case list():
            return "an array"
        case dict():
            return "a map"
        case int() | float() | str():
            return repr(value)
        case _:
            return f"a {type(value).__name__.lower()}"
