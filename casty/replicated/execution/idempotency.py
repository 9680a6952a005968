"""Idempotency keys: a message runs once, and its retries receive the first response (spec SESSION-10)."""

import math
from typing import Any, NamedTuple, cast

from casty.base.addresses import actor_type_of
from casty.replicated.execution.actor_registry import ActorRegistry
from casty.replicated.execution.executor import Executor, Result
from casty.replicated.protocol.requests import KEY_REUSED, LOST, OK, REJECTED, Owner, failure
from casty.replicated.store import ids
from casty.replicated.store import keys as store_keys
from casty.replicated.store.pending import View
from casty.replicated.store.state_machine import Writes
from casty.serialization.packing import pack, unpack


class IdempotencyRecord(NamedTuple):
    """The first message that was sent with an idempotency key, and its response."""

    expires: int
    message: bytes
    status: str
    data: bytes

    @classmethod
    def decode(cls, value: bytes) -> IdempotencyRecord:
        return cls(*cast("list[Any]", unpack(value)))

    @property
    def is_erased(self) -> bool:
        return not self.message

    def erased(self) -> IdempotencyRecord:
        """Return a copy of this record with the message and the reply removed.

        The copy still shows whether the message took effect.
        """
        if self.status == OK:
            response = failure(LOST, "a message with this key has taken effect, but its reply was erased")
        else:
            response = failure("ApplicationError", "a message with this key was rejected; the error was erased")
        return IdempotencyRecord(self.expires, b"", *response)


def is_recorded(view: View, address: str, key: str) -> bool:
    """Return whether a response is stored for this idempotency key, so that the actor need not run again."""
    stored = view.data.get(store_keys.idempotency_key(address, key))
    return stored is not None and IdempotencyRecord.decode(stored).expires > view.now


def run_once(
    executor: Executor,
    registry: ActorRegistry,
    view: View,
    address: str,
    message: bytes,
    context: bytes | None,
    sender: Owner,
    key: str,
) -> Result:
    """Run a message and store its reply or ApplicationError, or replay the response stored for `key`."""
    record_key = store_keys.idempotency_key(address, key)
    stored = view.data.get(record_key)
    first = None if stored is None else IdempotencyRecord.decode(stored)
    if first is not None and first.expires > view.now:
        is_same = first.is_erased or first.message == message
        # Equal messages can have different encodings, so differing bytes do not prove reuse.
        if is_same or executor.are_equal(view, address, first.message, message, sender):
            return Result(first.status, first.data, Writes())
        text = f"idempotency key {key!r} was already used with another message; use a new key for each request"
        return Result(*failure(KEY_REUSED, text), Writes())
    causation_id = ids.derive("key", address, key, ids.fingerprint(message))
    result = executor.run(view, address, message, context, sender, causation_id=causation_id)
    if result.status in (OK, REJECTED):
        expires = view.now + math.ceil(1000 * registry.classes[actor_type_of(address)].idempotency_seconds)
        if first is not None:
            result.writes.keys[store_keys.expiry_key(first.expires, record_key)] = None
        result.writes.keys[record_key] = pack(IdempotencyRecord(expires, message, result.status, result.data))
        result.writes.keys[store_keys.expiry_key(expires, record_key)] = b""
    return result
