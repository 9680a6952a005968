"""Decides when the leader should transfer leadership, and to whom (spec REQUEST-11).

Raft can elect any member with an up-to-date log, even one that has a full disk, lacks the apply callback,
is still replaying its log, or runs an application version that cannot handle the incoming messages. All
members use the same ranking, and leadership moves only to a better member, so it cannot flap between two of
them.
"""

import asyncio
from collections import Counter, deque
from collections.abc import Callable, Collection
from typing import Final

from casty.base.logs import logger_of
from casty.node.node import Node
from casty.raft.events import Outcome, TransferRequested
from casty.raft.types import NodeId, ServerId
from casty.raft_host.loop import RaftLoop
from casty.raft_host.members.health import Condition, Health
from casty.raft_host.members.schemas import MemberSchemas

logger = logger_of(__name__)

SILENT_SECONDS: Final = 1.0
LAG_MAX: Final = 1000
"""Maximum number of committed entries by which a successor may lag.

It must also have responded within SILENT_SECONDS or two heartbeats, whichever is longer.
"""

MEMORY_TICKS: Final = 60
"""Length of the sliding window for message statistics and for rate-limiting leadership transfers."""

UNREADY_TICKS: Final = 2
"""Number of ticks that a leader may stay replaying or unready after its first commit.

It then transfers leadership. That commit may start the replay of its log and its compatibility check, which
finish almost at once on a small store.
"""


class LeaderPolicy:
    """Chooses the voter to transfer leadership to.

    Voters are ranked by health, then by how many recent messages their application version can handle, and
    then by replication progress.
    """

    def __init__(self, node: Node, loop: RaftLoop, health: Health, schemas: MemberSchemas) -> None:
        self._node = node
        self._loop = loop
        self._health = health
        self._schemas = schemas
        self._gains = deque([Counter[int]()], maxlen=MEMORY_TICKS)
        """Per tick and version fingerprint, how many more messages that version could handle than ours."""
        self._transfer_times: deque[float] = deque()
        """The start times of this member's recent leadership transfers."""
        self._transfer: asyncio.Future[Outcome] | None = None
        self._unready_ticks = 0
        self._counted_term = 0
        """The term in which `_unready_ticks` were counted."""
        node.on_tick(self._tick)

    def _tick(self) -> None:
        self._gains.append(Counter())
        health = self._health
        mine = health.condition
        raft = self._loop.raft
        if raft is not None and raft.term != self._counted_term:
            # Ticks from before this member's election, such as the one at its start, do not count.
            self._counted_term = raft.term
            self._unready_ticks = 0
        has_committed = raft is not None and raft.term == raft.log.term_at(raft.commit_index)
        if (mine.is_replaying or mine.is_unready) and has_committed:
            self._unready_ticks += 1
        else:
            self._unready_ticks = 0

        def is_better(server: ServerId) -> bool:
            has_callback = self._schemas.has_callback(server)
            return health.condition_of(server) < mine and (has_callback or not mine.is_blocked)

        is_unfit = mine.is_blocked or self._unready_ticks >= UNREADY_TICKS
        if is_unfit and (successor := self.successor(is_better)) is not None:
            reason = "it is replaying its log" if mine.is_replaying else "it is not ready"
            self.transfer(successor, health.blocked_reason or reason)

    def count(self, checksum: int, messages: int) -> None:
        """Record messages that another application version can handle but this node's version cannot.

        `checksum` is the other version's schema checksum, and `messages` is the number of messages. A negative
        number records the opposite case: messages that the local version can handle but the other cannot.
        """
        self._gains[-1][checksum] += messages

    def _gain(self, server: ServerId) -> int:
        checksum = self._schemas.checksum_of(server)
        return sum(gains[checksum] for gains in self._gains)

    def successor_for_message(self, checksums: Collection[int]) -> NodeId | None:
        """Choose a new leader that can handle a message, or return None if no voter is suitable.

        `checksums` holds the schema checksums of the application versions that can handle the message.

        Call this before counting the message. The successor must be at least as healthy as this member and,
        including this message, able to handle more of the recent traffic.
        """

        def is_wanted(server: ServerId) -> bool:
            is_able = self._schemas.checksum_of(server) in checksums and self._gain(server) >= 0
            return is_able and self._health.condition_of(server) <= self._health.condition

        return self.successor(is_wanted)

    def successor(self, is_wanted: Callable[[ServerId], bool]) -> NodeId | None:
        """Return the best voter that satisfies `is_wanted`, or None if no transfer is possible now."""
        if self.is_transferring or self._is_limited():
            return None
        return next((server.node_id for server in self._ranking() if is_wanted(server)), None)

    def best(self) -> NodeId | None:
        """Return the best up-to-date voter to take over as leader, or None if there is none.

        Used for a graceful shutdown and for a manual leadership transfer.
        """
        return next((server.node_id for server in self._ranking()), None)

    def _ranking(self) -> list[ServerId]:
        """Return the other up-to-date voters, best first. The list is empty on a follower."""
        raft = self._loop.raft
        if raft is None:
            return []
        silent_max = 1000 * max(SILENT_SECONDS, 2 * self._node.options.heartbeat_interval)
        health = self._health
        ranks: dict[ServerId, tuple[Condition, int, int, ServerId]] = {
            server: (health.condition_of(server), -self._gain(server), -follower.match, server)
            for follower in raft.followers()
            if (server := follower.server) in health.voters and server in health.connected
            if follower.silent <= silent_max and follower.match >= raft.commit_index - LAG_MAX
        }
        return sorted(ranks, key=ranks.__getitem__)

    def _is_limited(self) -> bool:
        """Return whether it is too soon for another transfer.

        Each leadership transfer briefly stalls all writes, so the delay between transfers grows
        exponentially.
        """
        now = self._node.loop.time()
        recent = self._transfer_times
        while recent and recent[0] <= now - MEMORY_TICKS:
            recent.popleft()
        return bool(recent) and now < recent[-1] + 2 ** len(recent)

    @property
    def is_transferring(self) -> bool:
        """Whether a leadership transfer started by this policy is in progress."""
        return self._transfer is not None and not self._transfer.done()

    def transfer(self, successor: NodeId, why: str) -> None:
        """Start transferring leadership to the node `successor`."""
        logger.info("%s is transferring leadership to %s: %s", self._node.known_as, successor, why)
        self._transfer_times.append(self._node.loop.time())
        self._transfer = self._node.loop.create_future()
        self._loop.post(TransferRequested(self._transfer, successor))
