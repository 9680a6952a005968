"""Tracks processes that were rejected because their node id is already in use (spec HELLO-7). Pure."""

from collections.abc import Container
from typing import Final, NamedTuple

from casty.network.address_book import BACKOFF_MAX
from casty.wire.messages import Hello

FORGET_SECONDS: Final = BACKOFF_MAX + 3.0
"""A rejected process that has not redialed within this time is assumed to have stopped."""

SURE_SECONDS: Final = 1.0
"""How long a rejected process must keep reconnecting before it is reported as a duplicate.

A single handshake proves nothing, since it could have been sent just before an ordinary restart.
"""

DUPLICATES_MAX: Final = 64


class _Duplicate(NamedTuple):
    node_id: str
    address: str
    sure_from: float
    seen_at: float


class DuplicateIds:
    """Remembers processes with duplicate node ids for `casty status`, since peer lists omit them."""

    def __init__(self) -> None:
        self._by_boot: dict[bytes, _Duplicate] = {}

    def record(self, hello: Hello, address: str, now: float, *, was_dialed: bool) -> None:
        """Record a rejected hello. A process that answered an outgoing dial is known to be running."""
        before = self._by_boot.pop(hello.boot_id, None)
        if was_dialed:
            sure_from = now
        elif before is None:
            sure_from = now + SURE_SECONDS
        else:
            sure_from = before.sure_from
        self._by_boot[hello.boot_id] = _Duplicate(hello.node_id, address, sure_from, now)
        if len(self._by_boot) > DUPLICATES_MAX:
            del self._by_boot[next(iter(self._by_boot))]

    def running(self, now: float, accepted: Container[bytes | None]) -> list[tuple[str, str]]:
        """Return the node id and address of each live duplicate whose boot id is not in `accepted`."""
        return [
            (duplicate.node_id, duplicate.address)
            for boot_id, duplicate in self._by_boot.items()
            if boot_id not in accepted and max(duplicate.sure_from, now - FORGET_SECONDS) <= duplicate.seen_at
        ]
