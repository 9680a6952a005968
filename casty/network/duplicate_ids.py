"""`DuplicateIds`: the processes that were refused because their node id is in use (spec HELLO-7). Pure."""

from __future__ import annotations

from collections.abc import Container
from typing import Final, NamedTuple

from casty.network.address_book import BACKOFF_MAX
from casty.wire.messages import Hello

FORGET_SECONDS: Final = BACKOFF_MAX + 3.0
"""A process that still runs has dialed again within this time."""

SURE_SECONDS: Final = 1.0
"""A process must dial for so long. A single hello may be the last one of a node that has restarted since."""

DUPLICATES_MAX: Final = 64


class _Duplicate(NamedTuple):
    node_id: str
    address: str
    sure_from: float
    seen_at: float


class DuplicateIds:
    """Remembers them for `casty status`, which cannot find them itself: no node passes their addresses on."""

    def __init__(self) -> None:
        self._by_boot: dict[bytes, _Duplicate] = {}

    def record(self, hello: Hello, address: str, now: float, *, was_dialed: bool) -> None:
        """Notes a refusal. A process that answers when it is dialed certainly runs."""
        before = self._by_boot.pop(hello.boot_id, None)
        sure_from = now if was_dialed else now + SURE_SECONDS if before is None else before.sure_from
        self._by_boot[hello.boot_id] = _Duplicate(hello.node_id, address, sure_from, now)
        if len(self._by_boot) > DUPLICATES_MAX:
            del self._by_boot[next(iter(self._by_boot))]

    def running(self, now: float, accepted: Container[bytes | None]) -> list[tuple[str, str]]:
        """Their node ids and addresses, except for the boots that are `accepted` by now."""
        return [
            (duplicate.node_id, duplicate.address)
            for boot_id, duplicate in self._by_boot.items()
            if boot_id not in accepted and max(duplicate.sure_from, now - FORGET_SECONDS) <= duplicate.seen_at
        ]
