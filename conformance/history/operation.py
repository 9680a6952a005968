"""One operation of a client on `$kv`, with its times and outcome, and the file format of a history."""

from __future__ import annotations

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
    """put get cas incr append delete (spec/launch.md)"""
    key: str
    argument: Any
    """put, incr, append: the value; cas: (expect, value); get, delete: None"""
    called: float
    """When the client sent the request, before its first byte left"""
    returned: float | None
    """When the client had read the answer. If the outcome is unknown, the effect may come later"""
    outcome: str
    """ok: `value` is the result · failed: certainly never any effect · unknown: an effect at any time, or
    none"""
    value: Any = None
    node: str = ""
    """The node that answered, or was asked last"""
    index: int | None = None
    term: int | None = None
    """Of the entry in the log, if the answer named it"""

    def __str__(self) -> str:
        return f"client {self.client}: {self.request} {self.answer}"

    @property
    def request(self) -> str:
        """`cas x 1 → 2`, `get x`"""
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
        """`= 3`, `ok`, `failed`, `?`"""
        if self.outcome != "ok":
            return "failed" if self.outcome == "failed" else "?"
        return "ok" if self.op == "put" else f"= {shown(self.value)}"


def shown(value: object) -> str:
    """A value as a person reads it, at most 40 characters."""
    match value:
        case None:
            text = "nil"
        case bool():
            text = "true" if value else "false"
        case _:
            text = repr(value)
    return text if len(text) <= 40 else f"{text[:20]}…{text[-19:]}"


def request_of(op: str, key: str, argument: Any) -> dict[str, Any]:
    """The request for `$kv` (spec/launch.md)."""
    request: dict[str, Any] = {"op": op, "key": key}
    if op == "cas":
        request["expect"], request["value"] = argument
    elif op in ("put", "incr", "append"):
        request["value"] = argument
    return request


# ------------------------------------------------------------------------------------------------------ files


def write_history(operations: Iterable[Operation], path: Path) -> None:
    """Writes a history as one JSON object per line, so that it can be checked again."""
    path.write_text("".join(map(to_line, operations)), encoding="utf-8")


def read_history(path: Path) -> list[Operation]:
    """Reads the operations of such a file. Raises ValueError that names the first wrong line."""
    found: list[Operation] = []
    for number, line in enumerate(path.read_text(encoding="utf-8").splitlines(), 1):
        try:
            found.append(from_line(line))
        except ValueError as error:
            msg = f"{path}, line {number}: {error}"
            raise ValueError(msg) from None
    return found


def to_line(operation: Operation) -> str:
    """The line of an operation in the file of a history."""
    row = {field.name: _plain(getattr(operation, field.name)) for field in fields(Operation)}
    return json.dumps(row, ensure_ascii=False) + "\n"


def from_line(line: str) -> Operation:
    """Reads such a line. Raises ValueError for any other."""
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
    """The value for JSON, which has no bytes, NaN or tuples."""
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
