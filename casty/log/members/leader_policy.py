"""`LeaderPolicy` decides which member should lead, and hands over to it (spec REQUEST-11).

Raft elects any member with a complete log. But that one may have a full disk, lack the apply callback, or have
code that cannot run what is sent. All members rank each other in the same way, and a leader hands over only
upwards. So no two reasons can send the leadership back and forth.
"""

from __future__ import annotations

import asyncio
from collections import Counter, deque
from collections.abc import Callable, Collection
from typing import Final

from casty.base.logs import logger_of
from casty.log.loop import RaftLoop
from casty.log.members.health import Condition, Health
from casty.log.members.schemas import MemberSchemas
from casty.network.node import Node
from casty.raft.events import Outcome, TransferRequested
from casty.raft.types import NodeId, ServerId

logger = logger_of(__name__)

SILENT_SECONDS: Final = 1.0
LAG_MAX: Final = 1000
"""A voter is current if it has answered within this time or two heartbeats, and lacks at most so many committed
entries."""

MEMORY_TICKS: Final = 60
"""For so long, messages count for the choice, and hand-overs for the rate limit."""

UNREADY_TICKS: Final = 2
"""The check of a new member begins with the first commit of the term, and that of a small store ends at once.
So a leader hands over only if it is unready at so many ticks after that commit."""


class LeaderPolicy:
    """Ranks the voters by their condition, by the recent messages that they can run, and by their logs."""

    def __init__(self, node: Node, loop: RaftLoop, health: Health, compatibility: MemberSchemas) -> None:
        self._node = node
        self._loop = loop
        self._health = health
        self._compatibility = compatibility
        self._gains = deque([Counter[int]()], maxlen=MEMORY_TICKS)
        """For each tick, by the checksum of other code: how many more messages it could have run than this."""
        self._transfer_times: deque[float] = deque()
        """When this member began its recent ones."""
        self._transfer: asyncio.Future[Outcome] | None = None
        self._unready_ticks = 0
        node.on_tick(self._tick)

    def _tick(self) -> None:
        self._gains.append(Counter())
        health, mine = self._health, self._health.condition
        raft = self._loop.raft
        has_committed = raft is not None and raft.log.term_at(raft.commit_index) == raft.term
        self._unready_ticks = self._unready_ticks + 1 if mine.is_unready and has_committed else 0

        def is_better(server: ServerId) -> bool:
            has_callback = self._compatibility.has_callback(server)
            return health.condition_of(server) < mine and (has_callback or not mine.is_blocked)

        is_unfit = mine.is_blocked or self._unready_ticks >= UNREADY_TICKS
        if is_unfit and (successor := self.successor(is_better)) is not None:
            self.transfer(successor, health.blocked_reason or "it is not ready")

    def count(self, code: int, messages: int) -> None:
        """Notes messages that the code with this checksum can run, and this code cannot; negative for the
        reverse."""
        self._gains[-1][code] += messages

    def _gain(self, server: ServerId) -> int:
        code = self._compatibility.checksum_of(server)
        return sum(gains[code] for gains in self._gains)

    def successor_for_message(self, codes: Collection[int]) -> NodeId | None:
        """A `successor` for a message that only these codes can run, and that is not counted yet. With it, the
        successor can run more of the recent messages than this member. Its condition is no worse."""

        def is_wanted(server: ServerId) -> bool:
            is_able = self._compatibility.checksum_of(server) in codes and self._gain(server) >= 0
            return is_able and self._health.condition_of(server) <= self._health.condition

        return self.successor(is_wanted)

    def successor(self, is_wanted: Callable[[ServerId], bool]) -> NodeId | None:
        """The best of the wanted voters; None if there is none, or if this member must not hand over now."""
        if self.is_transferring or self._is_limited():
            return None
        return next((server.node_id for server in self._ranking() if is_wanted(server)), None)

    def best(self) -> NodeId | None:
        """The best other voter, for a leader that ends or is asked to hand over; None if none is current."""
        return next((server.node_id for server in self._ranking()), None)

    def _ranking(self) -> list[ServerId]:
        """The other voters that are current, the best first. Empty unless this member leads."""
        if (raft := self._loop.raft) is None:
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
        """Each hand-over stops all writes for a moment. So the pause doubles with each recent one."""
        now, recent = self._node.loop.time(), self._transfer_times
        while recent and recent[0] <= now - MEMORY_TICKS:
            recent.popleft()
        return bool(recent) and now < recent[-1] + 2 ** len(recent)

    @property
    def is_transferring(self) -> bool:
        """Whether a transfer of `transfer` is under way."""
        return self._transfer is not None and not self._transfer.done()

    def transfer(self, successor: NodeId, why: str) -> None:
        """Lets a voter lead that `successor` has just returned."""
        logger.info("%s lets %s lead: %s", self._node.known_as, successor, why)
        self._transfer_times.append(self._node.loop.time())
        self._transfer = self._node.loop.create_future()
        self._loop.post(TransferRequested(self._transfer, successor))
