"""Checks that the answers of a node's built-in actors have the fields and types that spec/launch.md lists.

The clients apply these checks to every answer, so that cases can use its fields without checking them again.
"""

from collections.abc import Mapping
from types import NoneType
from typing import Any, Final, TypeGuard

from conformance.outcome import ExpectationFailed

type _Schema = Mapping[str, tuple[type, ...]]
"""The required fields of a map, each with the types that it may have."""

_TYPE_NAMES: Final[Mapping[type, str]] = {
    NoneType: "nil",
    bool: "bool",
    int: "int",
    float: "float",
    str: "str",
    bytes: "bin",
}
_KV_SUCCESS: Final[_Schema] = {"value": tuple(_TYPE_NAMES), "index": (int,), "term": (int,)}
_KV_ERROR: Final[_Schema] = {"code": (str,), "definite": (bool,), "leader": (str, NoneType), "text": (str,)}
_RAFT_ANSWERS: Final[Mapping[str, _Schema]] = {
    "status": {
        "role": (str,),
        "term": (int,),
        "commit_index": (int,),
        "last_applied": (int,),
        "durable_index": (int,),
        "last_log_index": (int,),
        "last_log_term": (int,),
        "snapshot_index": (int,),
        "snapshot_term": (int,),
    },
    "digest": {"last_applied": (int,), "sha256": (str, bytes)},
    "snapshot": {"ok": (bool,)},
}


def checked_kv_answer(answer: object) -> dict[str, Any]:
    """Return an answer of `$kv`, after checking that it has all fields of a success or of an error (KV-2).

    Raises:
        ExpectationFailed: The answer is not a map, or a field is missing or has the wrong type.
    """
    fields = _checked_map(answer, {"ok": (bool,)}, "$kv", "KV-2")
    return _checked_map(fields, _KV_SUCCESS if fields["ok"] else _KV_ERROR, "$kv", "KV-2")


def checked_raft_answer(op: str, answer: object) -> Any:
    """Return the answer of `$raft` to the operation `op`, after checking its shape (KV-3).

    Raises:
        ExpectationFailed: The answer has the wrong shape, or a field is missing or has the wrong type.
    """
    if op != "log":
        return _checked_map(answer, _RAFT_ANSWERS[op], f"$raft {op}", "KV-3")
    if not _is_list(answer) or not all(map(_is_log_row, answer)):
        expected = "$raft log to answer with a list of [index, term, sha256] (KV-3)"
        raise ExpectationFailed(expected, f"{answer!r:.200}", rules=("KV-3",))
    return answer


def is_map(value: object) -> TypeGuard[dict[str, Any]]:
    """Return whether a decoded value is a map."""
    return isinstance(value, dict)


def _checked_map(answer: object, schema: _Schema, request: str, rule: str) -> dict[str, Any]:
    """Return `answer` if it is a map that fits `schema`. Otherwise, fail the case and blame `rule`."""
    if not is_map(answer):
        raise ExpectationFailed(f"{request} to answer with a map ({rule})", f"{answer!r:.200}", rules=(rule,))
    for name, types in schema.items():
        if name in answer and type(answer[name]) in types:
            continue
        allowed = " or ".join(_TYPE_NAMES[each] for each in types)
        expected = f"{request} to answer with the field {name}, of type {allowed} ({rule})"
        problem = f"the wrong type of {name}" if name in answer else f"no field {name}"
        raise ExpectationFailed(expected, f"{problem} in {answer!r:.200}", rules=(rule,))
    return answer


def _is_list(value: object) -> TypeGuard[list[object]]:
    return isinstance(value, list)


def _is_log_row(row: object) -> bool:
    match row:
        case [int(), int(), str() | bytes()]:
            return True
        case _:
            return False
