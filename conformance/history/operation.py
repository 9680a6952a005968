"""A client's key-value operation with its timing and outcome, and the file format of a history."""

import json
import math
from collections.abc import Iterable
from dataclasses import dataclass, fields
from pathlib import Path
from typing import Any, cast

type Scalar = bool | int | float | str | bytes | None

OPS = ("put", "get", "cas", "incr", "append", "delete")
OUTCOMES = ("ok", "failed", "unknown")


@dataclass(slots=True)
class Operation:
    """One operation of one client. Times are in seconds, from one monotonic clock for the whole history."""

    client: int
    op: str
    """One of put, get, cas, incr, append and delete (spec/launch.md)."""
    key: str
    argument: Any
    """The value for put, incr and append, the pair (expected, new) for cas, or None for get and delete."""
    called: float
    """When the client started to send the request."""
    returned: float | None
    """When the client had read the response, if it did. An operation of unknown outcome may take
    effect later.
    """
    outcome: str
    """What the client knows about the operation's effect.

    "ok" means that it took effect with the result `value`, and "failed" that it certainly never will. "unknown"
    means
    that it may take effect at any time after its call, or never.
    """
    value: Any = None
    node: str = ""
    """The node that answered, or else the last one that was asked."""
    index: int | None = None
    term: int | None = None
    """With `index`, the position of the operation's log entry, if the response included it."""
    error: str = ""
    """Why the operation failed or has an unknown outcome, in the words of a store's adapter."""

    def __str__(self) -> str:
        return f"client {self.client}: {self.request} {self.answer}"

    @property
    def request(self) -> str:
        """The request as text, such as `get x` or `cas x 1 → 2`."""
        match self.op:
            case "cas":
                expect, value = self.argument
                return f"cas {self.key} {shown(expect)} → {shown(value)}"
            case "get" | "delete":
                return f"{self.op} {self.key}"
            case _:
                return f"{self.op} {self.key} {shown(self.argument)}"

    @property
    def answer(self) -> str:
        """The outcome as text: `= 3`, `ok`, `failed`, or `?` if it is unknown."""
        if self.outcome != "ok":
            return "failed" if self.outcome == "failed" else "?"
        return "ok" if self.op == "put" else f"= {shown(self.value)}"


def shown(value: object) -> str:
    """Format a value for a report in at most 40 characters."""
    match value:
        case None:
            text = "nil"
        case bool():
            text = "true" if value else "false"
        case _:
            text = repr(value)
    return text if len(text) <= 40 else f"{text[:20]}…{text[-19:]}"


def request_of(op: str, key: str, argument: Any) -> dict[str, Any]:
    """Return the request map that asks `$kv` or a store adapter to perform an operation (spec/launch.md)."""
    request: dict[str, Any] = {"op": op, "key": key}
    if op == "cas":
        request["expect"], request["value"] = argument
    elif op in ("put", "incr", "append"):
        request["value"] = argument
    return request


# ------------------------------------------------------------------------------------------------------ files


def write_history(operations: Iterable[Operation], path: Path) -> None:
    """Write a history to `path` as one JSON object per line, so that it can be checked again later."""
    path.write_text("".join(map(to_line, operations)), encoding="utf-8")


def read_history(path: Path) -> list[Operation]:
    """Read a history from a file that `write_history` created.

    Raises:
        ValueError: A line is invalid. The message names the first such line.
    """
    found: list[Operation] = []
    for number, line in enumerate(path.read_text(encoding="utf-8").splitlines(), 1):
        try:
            found.append(from_line(line))
        except ValueError as error:
            msg = f"{path}, line {number}: {error}"
            raise ValueError(msg) from None
    return found


def to_line(operation: Operation) -> str:
    """Encode an operation as one line of a history file."""
    row = {field.name: _plain(getattr(operation, field.name)) for field in fields(Operation)}
    return json.dumps(row) + "\n"  # in ASCII, because `splitlines` would break an error's text at U+2028


def from_line(line: str) -> Operation:
    """Decode one line of a history file. Raise `ValueError` if it is not a valid operation."""
    try:
        operation = Operation(**{name: _from_plain(value) for name, value in json.loads(line).items()})
    except (ValueError, TypeError, AttributeError) as error:
        msg = f"expected an operation: {error}"
        raise ValueError(msg) from None
    if operation.op not in OPS or operation.outcome not in OUTCOMES:
        msg = f"unknown op or outcome: {operation.op!r}, {operation.outcome!r}"
        raise ValueError(msg)
    return operation


def _plain(value: Any) -> Any:
    """Convert a value for JSON, wrapping bytes, non-finite floats and tuples in tagged objects."""
    if isinstance(value, bytes):
        return {"$bin": value.hex()}
    if isinstance(value, float) and not math.isfinite(value):
        return {"$f64": repr(value)}
    if isinstance(value, tuple):
        return {"$pair": [_plain(item) for item in value]}  # pyright: ignore[reportUnknownVariableType] -- any
    return value


def _from_plain(value: Any) -> Any:
    if not isinstance(value, dict):
        return value
    [(tag, content)] = cast("dict[str, Any]", value).items()
    match tag:
        case "$bin":
            return bytes.fromhex(content)
        case "$f64":
            return float(content)
        case "$pair":
            return tuple(_from_plain(item) for item in content)
        case _:
            msg = f"unknown kind of value: {tag}"
            raise ValueError(msg)
