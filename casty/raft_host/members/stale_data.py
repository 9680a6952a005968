"""Detects peers that restarted from a stale copy of their data directory. Pure.

A directory's storage revision increases with every write and every boot (process start), and is advertised
only once it is durable. A process that starts below the revision last advertised must therefore be running
on an older copy of the directory.

A stale copy can reach any revision through further writes, so the handshake also lists the directory's
recent boots with their starting revisions. That history must include the last boot this node saw, with all
its writes, and must not include a boot that was rejected (spec HELLO-10, HELLO-11, PEER-11).
"""

from collections.abc import Iterable, Sequence
from itertools import pairwise
from typing import Final

from casty.base._protocol import BOOTS_MAX
from casty.raft.events import LostData
from casty.raft.types import Boot, NodeId, PeerRevision, ServerId

PEERS_MAX: Final = 64
"""Maximum number of peers remembered, equal to the largest cluster. The oldest non-member is evicted first."""

REFUSED_MAX: Final = 4
"""Maximum number of rejected boots remembered per peer."""

NO_BOOT: Final = b""
"""Placeholder boot id for a peer whose known boots have all been rejected."""

REMEDY: Final = "stop the node and restore its latest directory, or delete this one to rejoin as a new server"


class StaleDataDetector:
    """Remembers the storage revisions of peers in order to recognize a rolled-back data directory."""

    def __init__(self, known: Iterable[PeerRevision] = ()) -> None:
        self._known = {peer.server: peer for peer in known}
        self._keep: frozenset[ServerId] = frozenset()
        self._earlier: dict[ServerId, frozenset[bytes]] = {}
        """Each peer's earlier boots. Those processes have exited, but a delayed handshake may still arrive."""
        self._is_new = False
        self._advertised: int | None = None

    def rejection(
        self, server: ServerId, boot_id: bytes, revision: int | None, boots: Sequence[Boot] = ()
    ) -> str | None:
        """Return an error message if the server's data directory is stale, or None.

        The rejected boot (process start) is remembered, so later boots from the same copy are also
        rejected, whatever revision they reach. A boot is not remembered if it is in the history of the last
        accepted boot.
        """
        known = self._known.get(server)
        if known is None:
            return None
        why = _staleness_reason(known, boot_id, revision, boots[:BOOTS_MAX])
        if why is None:
            return None
        if boot_id not in self._earlier.get(server, ()):
            self._refuse(known, boot_id)
        return f"the data directory of node {server.node_id} is stale: {why}; {REMEDY}"

    def record(
        self, server: ServerId, revision: int, boot_id: bytes, boots: Sequence[Boot] = (), address: str = ""
    ) -> None:
        """Record the storage revision and address of an accepted server."""
        known = self._known.get(server)
        if known is not None and revision <= known.revision:
            return
        if known is not None or self._evict_if_full():
            refused = known.refused if known is not None else ()
            self._put(PeerRevision(server, revision, boot_id, refused, address))
            self._earlier[server] = frozenset(boot.boot_id for boot in boots) - {boot_id}

    def record_loss(self, lost: LostData) -> str:
        """Reject a member process that has lost log entries it had acknowledged. Return the error message.

        The storage revisions that the process advertised are discarded, because they came from stale data.
        """
        known = self._known.get(lost.server)
        if known is not None or self._evict_if_full():
            if known is None or known.boot_id == lost.boot_id:
                refused, address = (known.refused, known.address) if known is not None else ((), "")
                known = PeerRevision(lost.server, 0, NO_BOOT, refused, address)
            self._refuse(known, lost.boot_id)
        return (
            f"the data directory of node {lost.server.node_id} is stale: it acknowledged entry "
            f"{lost.acknowledged} to the leader of term {lost.term}, and does not have it; {REMEDY}"
        )

    def keep(self, servers: Iterable[ServerId]) -> None:
        """Set the cluster members, whose recorded storage revisions are never evicted."""
        self._keep = frozenset(servers)

    @property
    def addresses(self) -> list[tuple[NodeId, str]]:
        """The last known address of each peer (spec STORE-19)."""
        return [(peer.server.node_id, peer.address) for peer in self._known.values() if peer.address]

    def to_write(self) -> tuple[PeerRevision, ...] | None:
        """Return the peer revisions to persist, or None if they are unchanged since the last call."""
        if not self._is_new:
            return None
        self._is_new = False
        return tuple(self._known.values())

    def is_new(self, revision: int) -> bool:
        """Mark this node's storage revision as advertised, and return whether it had changed."""
        if revision == self._advertised:
            return False
        self._advertised = revision
        return True

    def _refuse(self, known: PeerRevision, boot_id: bytes) -> None:
        if boot_id not in known.refused:
            self._put(known._replace(refused=(boot_id, *known.refused)[:REFUSED_MAX]))

    def _put(self, peer: PeerRevision) -> None:
        self._known[peer.server] = peer
        self._is_new = True

    def _evict_if_full(self) -> bool:
        if len(self._known) < PEERS_MAX:
            return True
        oldest = next((server for server in self._known if server not in self._keep), None)
        if oldest is None:
            return False
        del self._known[oldest]
        self._earlier.pop(oldest, None)
        return True


def _staleness_reason(
    known: PeerRevision, boot_id: bytes, revision: int | None, boots: Sequence[Boot]
) -> str | None:
    """Return why a peer appears to have restarted from outdated data, or None if the data seems current."""
    line = [boot_id, *(boot.boot_id for boot in boots)]
    if not set(line).isdisjoint(known.refused):
        return "it was already rejected as stale"
    if revision is None or known.boot_id in (boot_id, NO_BOOT):
        return None
    for later, boot in pairwise(boots):
        if boot.boot_id == known.boot_id:
            had = later.revision - 1
            return _describe_regression(had, known) if had < known.revision else None
    if len(boots) and len(boots) < BOOTS_MAX:
        return f"its history does not include boot {known.boot_id.hex()[:8]}"
    if revision <= known.revision:
        return _describe_regression(revision, known)
    return None


def _describe_regression(revision: int, known: PeerRevision) -> str:
    return f"it started at storage revision {revision}, but had previously reached {known.revision}"
