"""Finds the age of the oldest outbox message without reading the whole outbox for every status request."""

from collections.abc import Iterator

from casty.base.sorted_map import OrderedMap, end_of
from casty.raft.types import Millis
from casty.replicated.store.keys import OUTBOX, address_in, time_of
from casty.replicated.store.pauses import Pauses
from casty.replicated.store.state_machine import REVISION_BYTES

SEARCH_BYTES = 2 << 20
"""The amount of data after which one measurement stops searching."""


class OutboxAge:
    """Searches the outbox for its oldest unpaused message, continuing where the previous search stopped.

    The age is exact if one search covers all channels. Otherwise it is a lower bound: the age of the oldest
    message found so far that is still waiting. A stuck message is therefore found within one round.
    """

    def __init__(self) -> None:
        self._cursor = OUTBOX
        self._oldest_key = OUTBOX

    def measure(self, data: OrderedMap, now: Millis) -> float:
        """Return the age in seconds, or 0 if no message is waiting."""
        pauses = Pauses.of(data)
        candidates = list(self._search(data, pauses))
        remembered = data.get(self._oldest_key)
        if remembered is not None and not pauses.is_paused(address_in(self._oldest_key)):
            candidates.append((time_of(remembered), self._oldest_key))
        sent, self._oldest_key = min(candidates, default=(now, OUTBOX))
        return max(0, now - sent) / 1000

    def _search(self, data: OrderedMap, pauses: Pauses) -> Iterator[tuple[int, bytes]]:
        """Yield the time and key of the oldest message in each group of keys, wrapping around at the end."""
        ranges = list(pauses.free_ranges(OUTBOX))
        ahead = [(max(start, self._cursor), stop) for start, stop in ranges]
        behind = [(start, min(stop, self._cursor)) for start, stop in ranges]
        searched = 0
        for start, stop in ahead + behind:
            self._cursor = start
            while self._cursor < stop:
                part = next((part for part in data.parts(self._cursor, stop) if part[0]), None)
                if part is None:
                    break
                keys, values = part
                oldest = min(values)  # a value begins with its time
                yield time_of(oldest), keys[values.index(oldest)]
                # A channel is in the order of sending, so the rest of the last one is younger.
                self._cursor = end_of(keys[-1][:-REVISION_BYTES])
                searched += sum(map(len, keys)) + sum(map(len, values))
                if searched >= SEARCH_BYTES:
                    return
        self._cursor = OUTBOX
