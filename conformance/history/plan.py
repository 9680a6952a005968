"""Generates random client operations, with unique values and few per key to keep checking feasible."""

from collections.abc import Callable, Sequence
from random import Random
from typing import Any

from conformance.history.operation import Operation

MIXES: dict[str, tuple[tuple[str, int], ...]] = {
    "register": (("put", 5), ("get", 6), ("cas", 4), ("delete", 1)),
    "counter": (("incr", 3), ("get", 2)),
    "text": (("append", 3), ("get", 2)),
}
"""The operations for each kind of key, with their weights. Each key has one kind: `incr` fails on a string."""
SESSION_MIXES = {"$counter": MIXES["counter"]}
"""The weighted operations for a replicated counter (KV-9)."""
STORE_MIXES = {"plain": (("put", 7), ("get", 3)), "conditional": (("put", 4), ("get", 3), ("cas", 3))}
"""The weighted operations for the store profile, without and with support for `cas`."""


class Keys:
    """A callable that picks the kind and name of a random key from a pool of `count` keys.

    A key is replaced by a fresh one after `operations_per_key` uses, which keeps each key's history short.
    """

    def __init__(
        self, rng: Random, count: int, operations_per_key: int, kinds: Sequence[str] = (*MIXES,)
    ) -> None:
        self._rng = rng
        self._kinds = kinds
        self._count = count
        self._operations_per_key = operations_per_key
        self._keys: list[tuple[str, str]] = []
        self._used: dict[str, int] = {}
        self._made = 0

    def __call__(self) -> tuple[str, str]:
        while len(self._keys) < self._count:
            self._made += 1
            kind = self._kinds[self._made % len(self._kinds)]
            self._keys.append((kind, f"{kind}-{self._made}"))
        chosen = self._rng.choice(self._keys)
        used = self._used[chosen[1]] = self._used.get(chosen[1], 0) + 1
        if used >= self._operations_per_key:
            self._keys.remove(chosen)
        return chosen


class Plan:
    """A seeded generator of random client operations. `choose_key` returns the kind and name of each key."""

    def __init__(self, rng: Random, choose_key: Callable[[], tuple[str, str]]) -> None:
        self._rng = rng
        self._choose_key = choose_key
        self._written = 0
        self._seen: dict[tuple[int, str], Any] = {}

    def next(self, client: int) -> tuple[str, str, Any]:
        """Return the name, key and argument of the next operation for the client numbered `client`."""
        kind, key = self._choose_key()
        ops, weights = zip(*(MIXES | SESSION_MIXES | STORE_MIXES)[kind], strict=True)
        [op] = self._rng.choices(ops, weights)
        match op:
            case "put":
                return op, key, self._value(client)
            case "cas":
                return op, key, (self._seen.get((client, key)), self._value(client))
            case "incr":
                return op, key, 1
            case "append":
                return op, key, f"{self._value(client)} "
            case _:
                return op, key, None

    def learn(self, operation: Operation) -> None:
        """Record the value that an operation saw or wrote, which its client's next `cas` will expect."""
        if operation.outcome != "ok":
            return
        match operation.op:
            case "get":
                self._seen[operation.client, operation.key] = operation.value
            case "put":
                self._seen[operation.client, operation.key] = operation.argument
            case "cas" if operation.value is True:
                self._seen[operation.client, operation.key] = operation.argument[1]
            case _:
                pass

    def _value(self, client: int) -> str:
        self._written += 1
        return f"{client}.{self._written}"
