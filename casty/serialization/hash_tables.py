"""Predict whether CPython can insert keys with given hashes into a dict or set in linear time.

Numbers hash predictably, so a sender can choose keys that all have different hashes and still probe the same
long chain of slots. The only way to tell is to follow the probes, giving up once there are too many. The probe
sequences are described in CPython's `Objects/dictobject.c` and `Objects/setobject.c`.
"""

from collections.abc import Sequence
from typing import Final

from casty.errors import SerializationError

PROBES_MAX: Final = 1_000_000
"""The number of failed probes allowed for all the tables of one value, in addition to one for each insertion.

Random keys need fewer than one each. Keys that differ only in their highest bits, such as 0.125, 0.25, 0.375
and so on, need about twenty.
"""

SMALL_TABLE_KEYS: Final = 512
"""Up to this many keys, even the worst order of probes costs less than decoding the keys."""

_PERTURB_SHIFT: Final = 5
_UNSIGNED: Final = (1 << 64) - 1
_SET_SLOTS_PER_PROBE: Final = 10
_SET_DOUBLES_ABOVE: Final = 50_000


class TooSlowError(SerializationError):
    """A client's value would take too long to hash, compare or convert (CLIENT-6)."""

    def __str__(self) -> str:
        return f"the value is too slow to decode: {super().__str__()}"


class ProbeBudget:
    """Limits the hash table probes needed to build the dicts and sets in one value from a client.

    This defends against keys that are chosen to collide. The methods raise `TooSlowError` at the limit.
    """

    def __init__(self) -> None:
        self._remaining = PROBES_MAX

    def reset(self) -> None:
        """Reset the count of hash table probes, before decoding another value."""
        self._remaining = PROBES_MAX

    def charge_dict(self, keys: Sequence[object]) -> None:
        """Count the hash collisions in building a dict of `keys`, and raise `TooSlowError` at the limit.

        The count accumulates until `reset`. Small dicts are not counted.
        """
        if len(keys) <= SMALL_TABLE_KEYS:
            return
        hashes = list(map(hash, keys))
        size = SMALL_TABLE_KEYS
        capacity = 0
        while capacity < len(hashes):
            # A dict doubles when it is two thirds full, and inserts its keys again in their original order.
            size *= 2
            capacity = 2 * size // 3
            self._simulate_inserts(hashes[:capacity], size, 1)

    def charge_set(self, elements: Sequence[object]) -> None:
        """Count the hash collisions in building a set of `elements`, and raise `TooSlowError` at the limit.

        Small sets are not counted. Others are simulated both in the given order and sorted by hash, because a
        set is stored sorted, so integers are added in that order when it is loaded.
        """
        if len(elements) <= SMALL_TABLE_KEYS:
            return
        hashes = list(map(hash, elements))
        self._simulate_set(hashes)
        ascending = sorted(hashes)
        if ascending != hashes:
            self._simulate_set(ascending)

    def _simulate_set(self, hashes: list[int]) -> None:
        """Count the probes for adding elements with these hashes to an empty set, including every resize."""
        size = 8
        present: list[int] = []
        while True:
            # A set grows when it is three fifths full, and reinserts its elements in slot order.
            capacity = (3 * (size - 1) + 4) // 5
            present += hashes[len(present) : capacity]
            slots = self._simulate_inserts(present, size, _SET_SLOTS_PER_PROBE)
            if len(present) < capacity:
                return
            present = [present[at] for at in sorted(range(capacity), key=slots.__getitem__)]
            growth = 2 if capacity > _SET_DOUBLES_ABOVE else 4
            size = 1 << (growth * capacity).bit_length()

    def _simulate_inserts(self, hashes: list[int], size: int, slots_per_probe: int) -> list[int]:
        """Insert hashes into a simulated table of `size` slots, and return the slot that each one takes.

        Each probe examines `slots_per_probe` adjacent slots. Failed probes are charged to the budget, and
        `TooSlowError` is raised when it runs out.
        """
        remaining = self._remaining + len(hashes)
        mask = size - 1
        is_used = bytearray(size)
        slots: list[int] = []
        for each in hashes:
            start = each & mask
            slot = start
            perturb = each & _UNSIGNED
            while is_used[slot]:
                if slots_per_probe > 1 and start + slots_per_probe <= size:
                    slot = is_used.find(0, start, start + slots_per_probe)
                    if slot >= 0:
                        break
                remaining -= 1
                if remaining < 0:
                    raise TooSlowError("its keys or elements crowd the same slots of a hash table; send a list")
                perturb >>= _PERTURB_SHIFT
                start = (5 * start + perturb + 1) & mask
                slot = start
            is_used[slot] = 1
            slots.append(slot)
        self._remaining = min(self._remaining, remaining)
        return slots
