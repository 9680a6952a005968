"""The address, messages and replies of the built-in lease actor (spec LEASE-1)."""

from typing import Final, NamedTuple

from casty.serialization.packing import pack

NAME: Final = "$lease"

PREFIX: Final = NAME + "/"

MILLIS_MIN: Final = 100
"""The minimum lease duration. A shorter lease would expire before it could be renewed."""

MILLIS_MAX: Final = 3_600_000
"""The maximum lease duration, which limits how long a crashed holder can block everyone else."""

LOOK: Final = pack(["look"])

_TAKE_START: Final = pack(["take", *range(5)])[:6]


class Holder(NamedTuple):
    """A lease's current holder, sent in reply to a "look" message. The three ids identify its process."""

    token: int
    node_id: str
    store_id: bytes
    boot_id: bytes


def take(seen: int, node_id: str, store_id: bytes, boot_id: bytes, millis: int) -> bytes:
    """Encode a request to acquire a lease.

    `seen` is 0 for a free lease, or the token that the same node held before it restarted.
    """
    return pack(["take", seen, node_id, store_id, boot_id, millis])


def is_take(message: bytes) -> bool:
    return message.startswith(_TAKE_START)


def renewal(token: int) -> bytes:
    return pack(["renew", token])


def release(token: int) -> bytes:
    return pack(["release", token])


def expiry(token: int, renewals: int) -> bytes:
    return pack(["expire", token, renewals])
