"""`ClusterBinding`: the cluster that a node without a log belongs to (spec CLIENT-1, CLIENT-2). Pure.

Addresses are used again, and two clusters may have one name. So a client keeps to the first cluster id that it
meets. Otherwise its commands would be acknowledged by a cluster that it does not mean.
"""

from __future__ import annotations

from casty.network.address import Address
from casty.raft.types import ClusterId
from casty.wire.messages import Hello


class ClusterBinding:
    """Decides for each member that has a cluster id whether this node belongs to its cluster."""

    def __init__(self) -> None:
        self.cluster_id: ClusterId | None = None
        self.is_confirmed = False
        """This node has dialed a member. Any cluster may dial this node, if it remembers its address."""
        self.at_seeds: dict[Address, ClusterId] = {}
        """The cluster that each seed has last led to."""
        self._is_volatile = True
        """No member that this node has met has a disk."""
        self._left: set[ClusterId] = set()

    def meet(self, hello: Hello, seed: Address | None, *, is_dialed: bool, has_leader: bool) -> bool:
        """Whether this node belongs to the member's cluster from now on.

        `seed` is the seed that has led to the member, if one has. `has_leader`: this node reaches the leader of
        its present cluster.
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
            self.cluster_id, self._is_volatile = theirs, True
        self._is_volatile &= hello.volatile
        self.is_confirmed |= is_dialed
        return True

    def _may_follow(self, hello: Hello, has_leader: bool) -> bool:
        if not self.is_confirmed:
            return True
        ancestors = {hello.ancestors[at : at + 16] for at in range(0, len(hello.ancestors), 16)}
        is_successor = self.cluster_id in ancestors or (self._is_volatile and hello.volatile)
        return is_successor and not has_leader and hello.cluster_id not in self._left
