"""Detects peers that restarted from a stale copy of their data directory (spec HELLO-10, HELLO-11,
PEER-11). Pure.

How it works. A directory's revision rises with each write and with each start of its process. It is reported
only after it is durable. So a process must start with at least the revision that the last process reported; a
lower one means that the directory was replaced by an older copy.

If a process writes to a copy, its revision can rise to any number. So a hello also lists the latest boots of
the directory, each with the revision at its start. The list must contain the last boot that this node knows,
with all that it wrote, and must not contain a boot that was refused.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import pairwise
from typing import Final

from casty.base._protocol import BOOTS_MAX
from casty.raft.events import LostData
from casty.raft.types import Boot, NodeId, PeerRevision, ServerId

PEERS_MAX: Final = 64
"""Limit of remembered peers: the length of the longest member list. The oldest non-member is dropped first."""

REFUSED_MAX: Final = 4
"""Limit of refused boots that are remembered of each peer. A hello lists many more."""

NO_BOOT: Final = b""
"""The boot id if only refused boots of a directory are known."""

REMEDY: Final = (
    "stop it, and put the right directory back, or remove this one: then it comes back as a new server"
)


class StaleDataDetector:
    """The revisions that peers have reported, and the last one that this node has reported."""

    def __init__(self, known: Iterable[PeerRevision] = ()) -> None:
        self._known = {peer.server: peer for peer in known}
        self._keep: frozenset[ServerId] = frozenset()
        self._earlier: dict[ServerId, frozenset[bytes]] = {}
        """The boots before the known one. Their processes have ended, but a late hello may still arrive."""
        self._is_new = False
        self._advertised: int | None = None

    def rejection(
        self, server: ServerId, boot_id: bytes, revision: int | None, boots: Sequence[Boot] = ()
    ) -> str | None:
        """Why this server is refused: its directory is an older copy. None if nothing shows that.

        A refused boot is remembered, and so later boots of the same copy are refused, whatever revision they
        reach. An exception is a boot that the known boot descends from.
        """
        known = self._known.get(server)
        if known is None or (why := _staleness_reason(known, boot_id, revision, boots[:BOOTS_MAX])) is None:
            return None
        if boot_id not in self._earlier.get(server, ()):
            self._refuse(known, boot_id)
        return f"the data directory of node {server.node_id} is an older copy: {why}; {REMEDY}"

    def record(
        self, server: ServerId, revision: int, boot_id: bytes, boots: Sequence[Boot] = (), address: str = ""
    ) -> None:
        """Notes the revision of an accepted server, and where it can be reached."""
        known = self._known.get(server)
        if known is not None and revision <= known.revision:
            return
        if known is not None or self._evict_if_full():
            refused = known.refused if known is not None else ()
            self._put(PeerRevision(server, revision, boot_id, refused, address))
            self._earlier[server] = frozenset(boot.boot_id for boot in boots) - {boot_id}

    def record_loss(self, lost: LostData) -> str:
        """Refuses the boot of a member that has lost entries it had acknowledged. Returns the text for the
        member.

        The revisions that this boot reported are forgotten, because they were those of a wrong directory.
        """
        known = self._known.get(lost.server)
        if known is not None or self._evict_if_full():
            if known is None or known.boot_id == lost.boot_id:
                refused, address = (known.refused, known.address) if known is not None else ((), "")
                known = PeerRevision(lost.server, 0, NO_BOOT, refused, address)
            self._refuse(known, lost.boot_id)
        return (
            f"the data directory of node {lost.server.node_id} is an older copy: it acknowledged entry "
            f"{lost.acknowledged} to the leader of term {lost.term}, and does not have it; {REMEDY}"
        )

    def keep(self, servers: Iterable[ServerId]) -> None:
        """Sets the members of the cluster, which are never forgotten."""
        self._keep = frozenset(servers)

    @property
    def addresses(self) -> list[tuple[NodeId, str]]:
        """Where the peers could last be reached (spec STORE-19)."""
        return [(peer.server.node_id, peer.address) for peer in self._known.values() if peer.address]

    def to_write(self) -> tuple[PeerRevision, ...] | None:
        """All that must be stored, if it has changed since the last call; else None."""
        if not self._is_new:
            return None
        self._is_new = False
        return tuple(self._known.values())

    def is_new(self, revision: int) -> bool:
        """Whether this revision of the node's own directory is not reported yet. It then counts as reported."""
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
    """The sign that this boot began with an older copy than the known boot; None if there is none."""
    line = [boot_id, *(boot.boot_id for boot in boots)]
    if not set(line).isdisjoint(known.refused):
        return "it was refused as one before"
    if revision is None or known.boot_id in (boot_id, NO_BOOT):
        return None
    for later, boot in pairwise(boots):
        if boot.boot_id == known.boot_id:
            had = later.revision - 1
            return _describe_regression(had, known) if had < known.revision else None
    if len(boots) and len(boots) < BOOTS_MAX:
        return f"it has never been that of boot {known.boot_id.hex()[:8]}"
    return _describe_regression(revision, known) if revision <= known.revision else None


def _describe_regression(revision: int, known: PeerRevision) -> str:
    return f"its revision was {revision} when it was started, and {known.revision} before"
