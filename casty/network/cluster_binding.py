"""Pins a client or non-member node to one cluster (spec CLIENT-1, CLIENT-2). Pure.

Addresses get reused, and two clusters can have the same name. A client therefore sticks to the first cluster
id it sees, so that its commands are never acknowledged by the wrong cluster.
"""

from casty.node.address import Address
from casty.raft.types import ClusterId
from casty.wire.messages import Hello


class ClusterBinding:
    """Remembers which cluster this node belongs to, and decides when it may switch to another."""

    def __init__(self) -> None:
        self.cluster_id: ClusterId | None = None
        self.is_confirmed = False
        """Whether this node has dialed a member. Incoming connections could come from any cluster."""
        self.at_seeds: dict[Address, ClusterId] = {}
        """The cluster most recently found at each seed."""
        self._is_volatile = True
        """Whether every member seen so far runs without a data directory."""
        self._left: set[ClusterId] = set()

    def meet(self, hello: Hello, seed: Address | None, *, is_dialed: bool, has_leader: bool) -> bool:
        """Process a member's hello message, and return whether that member is in this node's cluster.

        This may bind the node to the member's cluster.

        `seed` is the seed that led to the member, if any. `has_leader` is true if this node can reach the
        leader of its current cluster.
        """
        theirs = hello.cluster_id
        assert theirs is not None, "the member has a log"
        if seed is not None:
            self.at_seeds[seed] = theirs
        if theirs != self.cluster_id:
            if self.cluster_id is not None and (seed is None or not self._may_follow(hello, has_leader)):
                return False
            if self.cluster_id is not None:
                self._left.add(self.cluster_id)
            self.cluster_id = theirs
            self._is_volatile = True
        self._is_volatile &= hello.volatile
        self.is_confirmed |= is_dialed
        return True

    def _may_follow(self, hello: Hello, has_leader: bool) -> bool:
        if not self.is_confirmed:
            return True
        ancestors = {hello.ancestors[at : at + 16] for at in range(0, len(hello.ancestors), 16)}
        is_successor = self.cluster_id in ancestors or (self._is_volatile and hello.volatile)
        return is_successor and not has_leader and hello.cluster_id not in self._left
