"""Describe an exception from a constructor or hook, without revealing the objects involved (CLIENT-7).

Decoding errors are sent to the client whose value caused them. Exceptions often quote their arguments, and a
decoded object may hold more than the client sent, such as a secret that a default factory has read.
"""

import sys
import traceback
from collections import Counter, defaultdict, deque
from collections.abc import Mapping
from types import NoneType
from typing import Any, Final

from casty.base.text import clipped, text_of
from casty.serialization.extensions import ENCODERS
from casty.serialization.ordered_sets import FROZENSETS, SETS

_SCALARS: Final = frozenset({NoneType, bool, int, float, str, bytes, *ENCODERS})
_SEQUENCES: Final = frozenset({list, tuple, deque, *SETS, *FROZENSETS})
_MAPPINGS: Final = frozenset({dict, frozendict, defaultdict, Counter})


def describe_error(error: BaseException, cls: Any, fields: Mapping[str, object]) -> str:
    """Format an exception as "Type: message", omitting the message if it could quote a decoded object.

    Args:
        error: The exception that the application's code raised.
        cls: The class that was being decoded.
        fields: The decoded values that the code was given.
    """
    kind = type(error).__name__
    has_objects = not has_only_standard_types(list(fields.values()))
    if type(error) is getattr(sys.modules.get("pydantic_core"), "ValidationError", None):
        text = _validation_problems(error, fields, has_objects=has_objects)
    elif has_objects:
        return f"{kind}{_location_of(error)}"
    else:
        text = text_of(error)
    if f"{cls.__name__}(" in text:  # the code has quoted the instance that it was building
        return f"{kind}{_location_of(error)}"
    return f"{kind}: {clipped(text)}"


def _validation_problems(error: Any, fields: Mapping[str, object], *, has_objects: bool) -> str:
    """Format a pydantic `ValidationError` as "field: problem; ...", without the input that it would quote."""
    problems: list[str] = []
    for problem in error.errors(include_url=False, include_context=False, include_input=False):
        path = problem["loc"]
        text = problem["msg"]
        if has_objects:  # a path can contain a dict key, and a message can contain the input
            path = [field for field in path[:1] if field in fields]
            text = problem["type"]
        problems.append(f"{'.'.join(map(str, path))}: {text}" if path else text)
    return "; ".join(problems)


def _location_of(error: BaseException) -> str:
    """Return " at FILE:LINE" for the statement that raised `error`, or an empty string if it is unknown."""
    frames = list(traceback.walk_tb(error.__traceback__))
    if not frames:
        return ""
    frame, line = frames[-1]
    path = frame.f_code.co_filename.replace("\\", "/")  # Windows has either separator
    file_name = path.rpartition("/")[2]
    return f" at {file_name}:{line}"


def has_only_standard_types(value: object) -> bool:
    """Return whether a decoded value has only standard types, whose reprs show no more than a client sent."""
    unvisited: list[Any] = [value]
    seen: set[int] = set()  # the application's code may have made a cycle
    while unvisited:
        part = unvisited.pop()
        kind: object = type(part)  # pyright: ignore[reportUnknownVariableType]
        if kind in _SCALARS or id(part) in seen:
            continue
        seen.add(id(part))
        if kind in _MAPPINGS:
            unvisited += part.keys()
            unvisited += part.values()
        elif kind in _SEQUENCES:
            unvisited += part
        else:
            return False
    return True
