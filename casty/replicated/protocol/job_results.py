"""Decodes a job's outcome, and checks the result against its declared type, which can change (VALUE-12)."""

import functools
from collections.abc import Callable
from dataclasses import dataclass, replace
from types import get_original_bases
from typing import Any, Final, cast, get_args, get_origin

from casty.errors import ApplicationError, SerializationError
from casty.replicated.api.jobs import Done, Failed, Job
from casty.replicated.protocol.codecs import Codecs
from casty.replicated.protocol.job_messages import DONE_TYPE, FAILED_TYPE
from casty.serialization.field_types import Check, check_of
from casty.serialization.packing import split_record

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


def decode_result(codecs: Codecs, job: object, data: bytes) -> object:
    """Decode the stored result of a job. Raise SerializationError if this version cannot read it."""

    def is_expected(result: object) -> bool:
        return isinstance(result, Loose) or _fits(job, result)

    return codecs.decode_stored(data, is_expected, is_request=False)


def decode_error(codecs: Codecs, data: bytes) -> object:
    """Decode the stored error of a job. Raise SerializationError if this version cannot read it."""
    return codecs.decode_stored(data, lambda error: True, is_request=False)


def decode_queued_message(codecs: Codecs, data: bytes) -> object:
    """Decode a message from an actor, a timer or a job queue.

    An actor wrote all of it, except for the result in `Done` and the error in `Failed`, which a worker wrote.
    """
    record = split_record(data, (DONE_TYPE, FAILED_TYPE))
    if record is None:
        return codecs.states.decode(data)
    name, fields = record
    decode = cast("Callable[[bytes], Any]", codecs.states.decode)
    job = decode(fields["job"])
    job_id = decode(fields["id"])
    if name == DONE_TYPE:
        return Done(job=job, result=decode_result(codecs, job, fields["result"]), id=job_id)
    error = cast("ApplicationError", decode_error(codecs, fields["error"]))
    return Failed(job=job, error=error, may_have_acted=decode(fields["may_have_acted"]), id=job_id)


def _fits(job: object, result: object) -> bool:
    kind: Any = type(job)
    return _check_of(kind).fits(result)


@functools.lru_cache(1024)
def _check_of(kind: type) -> Check:
    bases = (base for cls in kind.__mro__ for base in get_original_bases(cls))
    return check_of(next((get_args(base)[0] for base in bases if get_origin(base) is Job), Any))
