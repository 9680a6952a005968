"""Decides whether a sender's certificate allows a request, without decoding it (spec HELLO-15, HELLO-18).

A certificate has a role, and may have a *scope*, which limits it to some actor types and job classes. Pure.
"""

from typing import Final

from casty.base.addresses import actor_type_of, split_address
from casty.base.text import shown
from casty.errors import SerializationError
from casty.replicated.protocol import job_messages, lease_messages
from casty.replicated.protocol.requests import (
    CLOSE,
    FEED,
    FORWARD,
    HEARTBEAT,
    MESSAGE,
    NOT_PERMITTED,
    OBSERVE,
    OPEN,
    QUERY,
    Owner,
    Response,
    failure,
)
from casty.serialization.packing import leading_string

_RESERVED_LEASES: Final = lease_messages.PREFIX + "$"

_NOT_A_WORKER: Final = failure(NOT_PERMITTED, "a worker needs a certificate with the role worker or member")

_KINDS_IN_SCOPE: Final = frozenset({OPEN, CLOSE, MESSAGE, HEARTBEAT, QUERY, OBSERVE, FEED})
"""The kinds of requests that a limited certificate may send. Their handlers check every address."""


def is_in_scope(sender: Owner, address: str) -> bool:
    """Return whether the sender's certificate may be used for the replicated actor or job queue at `address`.

    It may unless it has a scope, a list of actor types and job classes, that omits this one.
    """
    if sender.scope is None:
        return True
    actor_type, key = split_address(address)
    if actor_type == job_messages.NAME:
        return sender.scope.allows_job(key)
    return sender.scope.allows_type(actor_type)


def check_request_kind(sender: Owner, kind: str) -> Response | SerializationError | None:
    """Return the refusal to send if `sender` may not send this kind of request, and otherwise None."""
    if sender.scope is not None and kind not in _KINDS_IN_SCOPE:
        return failure(NOT_PERMITTED, sender.scope.denial(f"a request of the kind {kind}"))
    if kind == FORWARD and not sender.is_member:
        return SerializationError(f"a request of the kind {FORWARD} needs the role member")
    if kind == HEARTBEAT and not sender.may_work:
        return _NOT_A_WORKER
    return None


def may_send_any_message(sender: Owner) -> bool:
    """Return whether `sender`'s certificate has the member role and is not limited to some actor types.

    Such a sender always passes `check_message`.
    """
    return sender.is_member and sender.scope is None


def check_message(sender: Owner, address: str, message: bytes) -> Response | None:
    """Return an error response if `sender`'s certificate forbids this message or query, or else None.

    A limited certificate must cover `address`. In addition, only workers and members may ask a job queue for
    more than its status, and only members may acquire Casty's own leases (spec JOB-1, LEASE-1).
    """
    if sender.scope is not None and not is_in_scope(sender, address):
        return failure(NOT_PERMITTED, sender.scope.denial(shown(address)))
    if sender.is_member:
        return None
    is_for_queue = actor_type_of(address) == job_messages.NAME
    if is_for_queue and not sender.may_work and leading_string(message) != "status":
        return _NOT_A_WORKER
    if address.startswith(_RESERVED_LEASES) and leading_string(message) == "take":
        name = address.removeprefix(lease_messages.PREFIX)
        text = f"the lease {shown(name)} is reserved for Casty; only cluster members may acquire it"
        return failure("PermissionError", text)
    return None
