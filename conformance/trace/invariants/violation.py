"""The violation type and the memory limits shared by all invariants."""

from dataclasses import dataclass

VOTES_MAX = 20_000
"""The maximum number of votes to remember, over all servers and terms."""
SEQUENCES_MAX = 10_000
"""The maximum number of connections on which the order of requests is tracked."""
SERVERS_MAX = 1024
"""The maximum number of servers to track. A node with a new disk counts as another server."""
STATES_MAX = 10_000
"""The maximum number of state digests, and of snapshot positions, to remember for comparison."""

IRREGULAR_RESPONSE = "The node may have counted a response that no correct Raft server sends."
"""The reason why Raft allows an early commit or election after an unsolicited or impossible response."""


@dataclass(frozen=True, slots=True)
class Violation:
    """A broken invariant, with the records that prove it."""

    invariant: str
    """The invariant's id, from W1 to W12."""
    rules: tuple[str, ...]
    """The ids of the specification's rules that were broken, or of which at least one was."""
    node: str | None
    time: float
    records: tuple[int, ...]
    """The zero-based indexes of the trace records that prove the violation, in the order that `text` cites
    them.
    """
    text: str
    harness: bool = False
    """Whether the suite itself broke the rule, which means that the nodes are not at fault."""
    deviation: str = ""
    """If the behavior breaks only Casty's protocol, the reason why Raft allows it. Otherwise empty."""
    relies_on_timing: bool = False
    """Whether the proof compares when frames of different streams were recorded, which needs a single clock.

    Only W3 sets it. The other invariants that do so are switched off for an incomplete trace.
    """

    def __str__(self) -> str:
        return f"{self.invariant} {self.node}: {self.text} [{', '.join(self.rules)}]"


def trim[K, V](memory: dict[K, V], most: int) -> bool:
    """Evict the oldest items of a dict until at most `most` remain, and return whether any were evicted.

    Forgetting state can make the checker miss a violation, but never report a false one.
    """
    if len(memory) <= most:
        return False
    while len(memory) > most:
        del memory[next(iter(memory))]
    return True
