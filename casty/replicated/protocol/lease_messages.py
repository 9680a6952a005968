"""The address, messages and replies of the built-in lease actor (spec LEASE-1)."""

from __future__ import annotations

from typing import Final, NamedTuple

from casty.values.packing import pack

NAME: Final = "$lease"

PREFIX: Final = NAME + "/"

MILLIS_MIN: Final = 100
"""A shorter lease would end while it is renewed."""

MILLIS_MAX: Final = 3_600_000
"""A holder that has died blocks the others for its duration, so that has a limit."""

LOOK: Final = pack(["look"])

_TAKE_START: Final = pack(["take", *range(5)])[:6]


class Holder(NamedTuple):
    """The answer to "look", if the lease is held. The three ids name a process."""

    token: int
    node_id: str
    store_id: bytes
    boot_id: bytes


def take(seen: int, node_id: str, store_id: bytes, boot_id: bytes, millis: int) -> bytes:
    """`seen` is the token of an earlier boot of the same store, or 0 for a lease that is free."""
    return pack(["take", seen, node_id, store_id, boot_id, millis])


def is_take(message: bytes) -> bool:
    return message.startswith(_TAKE_START)


def renewal(token: int) -> bytes:
    return pack(["renew", token])


def release(token: int) -> bytes:
    return pack(["release", token])


def expiry(token: int, renewals: int) -> bytes:
    return pack(["expire", token, renewals])
