"""`Twins`: the processes that were refused because another one has their node id (spec HELLO-7). Pure."""

from __future__ import annotations

from collections.abc import Container
from typing import Final, NamedTuple

from casty.network.address_book import BACKOFF_MAX
from casty.wire.messages import Hello

FORGET_SECONDS: Final = BACKOFF_MAX + 3.0
"""A process that still runs has dialled again within this time."""

SURE_SECONDS: Final = 1.0
"""A process must dial for so long. A single hello may be the last one of a node that has restarted since."""

TWINS_MAX: Final = 64


class _Twin(NamedTuple):
    node_id: str
    address: str
    sure_from: float
    seen_at: float


class Twins:
    """Remembers them for `casty status`, which cannot find them itself: no node passes their addresses on."""

    def __init__(self) -> None:
        self._by_boot: dict[bytes, _Twin] = {}

    def note(self, hello: Hello, address: str, now: float, *, was_dialled: bool) -> None:
        """Notes a refusal. A process that answers when it is dialled certainly runs."""
        before = self._by_boot.pop(hello.boot_id, None)
        sure_from = now if was_dialled else now + SURE_SECONDS if before is None else before.sure_from
        self._by_boot[hello.boot_id] = _Twin(hello.node_id, address, sure_from, now)
        if len(self._by_boot) > TWINS_MAX:
            del self._by_boot[next(iter(self._by_boot))]

    def running(self, now: float, accepted: Container[bytes | None]) -> list[tuple[str, str]]:
        """Their node ids and addresses, except for the boots that are `accepted` by now."""
        return [
            (twin.node_id, twin.address)
            for boot_id, twin in self._by_boot.items()
            if boot_id not in accepted and max(twin.sure_from, now - FORGET_SECONDS) <= twin.seen_at
        ]
