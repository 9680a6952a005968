"""What the adapters of the group `topics` share. This module uses only the standard library.

One process publishes a batch of messages, and another has the subscribers, each a task. Once they have all read
the batch's last message, that process says so on a second topic.
"""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Final

from bench.worker import Workload

AUDIENCES: Final = {"publish": 1, "fan_out": 1000}
"""The number of subscribers in each workload, whose name is also that of its topic."""

DONE: Final = "done"


@dataclass(frozen=True)
class Said:
    user: str
    text: str
    left: int
    """How many messages the publisher sends after this one in the same timed batch. The last one has 0."""


def publishing(publish: Callable[[Said], Awaitable[object]], done: Callable[[], Awaitable[object]]) -> Workload:
    async def work(count: int) -> None:
        for left in reversed(range(count)):
            await publish(Said("ann", "Has anyone seen the release notes for Tuesday?", left))
        await done()

    return work


class Countdown:
    """Calls `finish` each time that all of `size` subscribers have arrived at the end of a batch."""

    def __init__(self, size: int, finish: Callable[[], Awaitable[object]]) -> None:
        self._size = size
        self._finish = finish
        self._arrived = 0

    async def arrive(self) -> None:
        self._arrived += 1
        if not self._arrived % self._size:
            await self._finish()
