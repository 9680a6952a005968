"""What happened in one run: the boots of the nodes, the faults and the calls."""

from dataclasses import dataclass, field
from math import inf
from typing import Literal


@dataclass(eq=False)
class Boot:
    """One run of a node's process."""

    node_id: str
    host: str
    started_at: float = inf
    stopped_at: float = inf
    seeds: list[Boot] = field(default_factory=list["Boot"])
    """The nodes that were running at this node's seed addresses when it started."""
    known_to_seeds: list[Boot] = field(default_factory=list["Boot"])
    """The nodes of the cluster that were then among `seeds`, or connected with one of them."""

    def __str__(self) -> str:
        return f"{self.node_id} (started at {self.started_at:.2f} s)"


@dataclass
class Fault:
    """A period in which some hosts or links did not work."""

    began_at: float
    ended_at: float = inf
    hosts: frozenset[str] = frozenset()
    """The hosts that were frozen or without power."""
    links: frozenset[frozenset[str]] = frozenset()
    """The pairs of hosts that were cut off from each other, in one direction or both."""

    def touches(self, hosts: set[str], since: float, until: float) -> bool:
        """Return whether the fault affected one of `hosts`, or a link between them, in the given period."""
        if self.ended_at < since or until < self.began_at:
            return False
        return bool(self.hosts & hosts) or any(link <= hosts for link in self.links)


@dataclass
class Call:
    """One `send` or `ask`, and its outcome."""

    sender: Boot
    receiver: Boot
    verb: Literal["send", "ask"]
    began_at: float
    heard_at: float | None
    """When the receiver began to contact the sender. None if a sender that had just started named the actor."""
    returned_at: float = inf
    failure: str | None = None
    """The error that the call raised, or the reason of its dead letter."""

    def __str__(self) -> str:
        how = "by name" if self.heard_at is None else "through a ref"
        return f"{self.verb} {how} from {self.sender} to {self.receiver} at {self.began_at:.3f} s"


@dataclass
class LeaderLag:
    """A period in which a non-member did not follow the leader on which the members agreed."""

    node: Boot
    leader: Boot
    followed: str | None
    """The id of the leader that the non-member followed when the period began."""
    began_at: float
    ended_at: float


@dataclass
class History:
    """The record of one run. A boot's or call's position in its list identifies it in messages."""

    boots: list[Boot] = field(default_factory=list[Boot])
    faults: list[Fault] = field(default_factory=list[Fault])
    calls: list[Call] = field(default_factory=list[Call])
    handled: list[int] = field(default_factory=list[int])
    """The positions of the calls whose messages were handled, in the order of handling."""
    failures_after_recovery: list[str] = field(default_factory=list[str])
    leader_lags: list[LeaderLag] = field(default_factory=list[LeaderLag])

    def are_undisturbed(self, nodes: list[Boot], since: float, until: float) -> bool:
        """Return whether some nodes kept running, and no fault touched them or their links, in a period."""
        if any(node.stopped_at <= until for node in nodes):
            return False
        hosts = {node.host for node in nodes}
        return not any(fault.touches(hosts, since, until) for fault in self.faults)
