"""The violation type and the memory limits shared by all invariants."""

from __future__ import annotations

from dataclasses import dataclass

VOTES_MAX = 20_000
"""Votes and leaders, by term: more elections than any cluster survives."""
SEQUENCES_MAX = 10_000
"""Connections whose requests are checked for their order."""
SERVERS_MAX = 1024
"""Servers whose knowledge and promises are remembered. A server with a new disk counts as another server."""
STATES_MAX = 10_000
"""States, and ends of snapshots, that later ones are compared with."""

IRREGULAR_RESPONSE = "The node may have counted a response that no correct Raft server sends."
"""The `Violation.deviation` of a node that was given an unsolicited or impossible response."""


@dataclass(frozen=True, slots=True)
class Violation:
    """A broken invariant, with the records that prove it."""

    invariant: str
    """W1 … W12"""
    rules: tuple[str, ...]
    """Ids of the broken rules of the specification"""
    node: str | None
    time: float
    records: tuple[int, ...]
    """Indexes, from 0, of the records that prove it, in the order in which `text` names them"""
    text: str
    harness: bool = False
    """Whether the suite itself broke the rule by mistake; then the nodes did nothing wrong"""
    deviation: str = ""
    """If the behavior breaks only Casty's protocol, the reason why Raft allows it. Otherwise empty."""

    def __str__(self) -> str:
        return f"{self.invariant} {self.node}: {self.text} [{', '.join(self.rules)}]"


def trim[K, V](memory: dict[K, V], most: int) -> bool:
    """Removes the oldest items until `most` are left; returns whether it removed any.

    Dropping state may miss a violation; it never reports a false one.
    """
    if len(memory) <= most:
        return False
    while len(memory) > most:
        del memory[next(iter(memory))]
    return True
