"""Checks a job's result against its declared type, which a deploy may have changed (VALUE-12)."""

from __future__ import annotations

import functools
from dataclasses import dataclass, replace
from types import get_original_bases
from typing import Any, Final, get_args, get_origin

from casty.errors import SerializationError
from casty.replicated.api.jobs import Done, Job
from casty.serialization.field_types import Check, check_of

LOOSE_TYPE: Final = "casty:Loose"


@dataclass(frozen=True, slots=True)
class Loose:
    """Wraps a job result that did not match its declared type when the handler returned it.

    The wrapper keeps the mismatch from being mistaken for a type change in a later deploy.
    """

    value: object


def marked(job: object, result: object) -> object:
    """Prepare a job's result for sending, wrapping it in `Loose` if it violates its declared type."""
    return result if _fits(job, result) else Loose(result)


def checked(done: Done[object]) -> Done[object]:
    """Prepare a `Done` for delivery. Raise SerializationError if the job's result type has changed."""
    if isinstance(done.result, Loose):
        return replace(done, result=done.result.value)
    if not _fits(done.job, done.result):
        raise SerializationError(
            f"the result of a {type(done.job).__qualname__} is a {type(done.result).__qualname__}, which "
            "no longer matches its declared result type; declare Job[Old | New] while such results exist"
        )
    return done


def _fits(job: object, result: object) -> bool:
    kind: Any = type(job)
    return _check_of(kind).fits(result)


@functools.lru_cache(1024)
def _check_of(kind: type) -> Check:
    bases = (base for cls in kind.__mro__ for base in get_original_bases(cls))
    return check_of(next((get_args(base)[0] for base in bases if get_origin(base) is Job), Any))
