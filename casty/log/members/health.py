"""`Health`: what members tell each other once a second, and what follows from it (spec PEER-21).

They tell their clocks, the room on their disks, the limit of their stores, and whether they are impaired. A
member is impaired if it lacks the callback for its next entry or snapshot. It then takes no users' values
(spec REQUEST-8).
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import Final, NamedTuple

from casty.base import platform
from casty.base.limited_logger import LimitedLogger
from casty.base.logs import logger_of
from casty.log.apply.applier import Applier
from casty.log.loop import RaftLoop
from casty.network.connection import Connection
from casty.network.endpoint import TICK_SECONDS
from casty.network.mesh import Mesh
from casty.network.node import Node
from casty.network.observer import MeshObserver
from casty.raft.types import Index, Millis, ServerId
from casty.wire.messages import Peers

logger = logger_of(__name__)

SKEW_SECONDS: Final = 2.0
WARN_TICKS: Final = 3
"""A node warns if its clock is so far off for so many ticks. One late message looks like a wrong clock."""


def majority_time(clocks: Sequence[float], voters: int, silent: int) -> float | None:
    """The time that a majority of the voters' clocks has reached: the median, or the lower of two.

    `silent` voters are connected, but tell no clock. Returns None if no majority is connected.
    """
    majority = voters // 2 + 1
    if not clocks or len(clocks) + silent < majority:
        return None
    return sorted(clocks)[-min(majority, len(clocks))]


class Condition(NamedTuple):
    """What speaks against a member as the leader, the gravest first. So a lower condition is a better one."""

    is_full: bool = False
    is_blocked: bool = False
    is_unready: bool = False


class Report(NamedTuple):
    """What a member has last told."""

    offset: float
    """Its wall clock minus this node's uptime, in seconds."""
    condition: Condition = Condition()


class Health(MeshObserver):
    """The clocks of the connected members, and the condition of this one."""

    def __init__(self, node: Node, mesh: Mesh, loop: RaftLoop, applier: Applier) -> None:
        self.stuck_seconds = 0.0
        """For about so long, committed entries have waited and none was applied."""
        self.ticks = 0
        """How many ticks Raft has run."""
        self.is_ready = True
        """False while this member does not know that its code can read the store."""
        self._code: int | None = None
        self._space: tuple[int | None, int | None] | None = None
        """The arguments of the last `report`."""
        self._applied_at_tick: Index | None = None
        self._node = node
        self._mesh = mesh
        self._loop = loop
        self._applier = applier
        self._is_full = False
        self._log = LimitedLogger(logger, node.log_limiter)
        self._platform = platform.current()
        self._reports: dict[ServerId, Report | None] = {}
        """Of each connected member; None if it tells nothing."""
        self._skewed_ticks = self._blocked_ticks = 0
        mesh.subscribe(self)
        node.on_tick(self._tick)

    @property
    def blocked_reason(self) -> str | None:
        """Why this member cannot apply the log; None if it can.

        A member without any state only keeps the log, as the user wants it.
        """
        return self._applier.missing if self._applier.is_active else None

    def record_check(self, code: int | None, *, is_ready: bool) -> None:
        """The others learn a change at once, because they choose the leader by it."""
        is_changed = is_ready != self.is_ready
        self.is_ready = is_ready
        self._code = code
        if is_changed and self._space is not None:
            self.report(*self._space)

    def _tick(self) -> None:
        if (raft := self._loop.raft) is None:
            return
        self.ticks += 1
        self._watch_applier(raft.commit_index)
        self._warn()

    def _watch_applier(self, commit_index: Index) -> None:
        """Counts `stuck_seconds`. A large snapshot takes long to restore, so that does not count."""
        applied = self._applier.last_applied
        waits = applied < commit_index and not self._applier.unrestored
        is_stuck = waits and applied == self._applied_at_tick
        self.stuck_seconds = self.stuck_seconds + TICK_SECONDS if is_stuck else 0.0
        self._applied_at_tick = applied if waits else None

    # ------------------------------------------------------------------------------------------ the reports

    def report(self, room: int | None, margin: int | None) -> None:
        """Sends a report to the other members. `room` and `margin` are those of `Space`, if there is a disk."""
        if self._loop.raft is None:
            return
        self._is_full = room is not None and room <= 0
        self._space = room, margin
        message = Peers(
            self._node.identity.node_id,
            (),
            clock=wall_clock(),
            impaired=bool(self.blocked_reason) or None,
            room=None if room is None else max(0, room),
            shortfall=None if room is None or room >= 0 else -room,
            margin=margin,
            max_store_size=self._node.options.max_store_size,
            unready=not self.is_ready or None,
            code=self._code,
        )
        for connection in self._mesh.routes.to_all("raft"):
            if connection.hello is not None and connection.hello.clock is not None:
                connection.send(self._node.wire.encode(message))

    def peer_up(self, connection: Connection) -> None:
        hello, server = connection.hello, connection.server
        if hello is not None and hello.member and server is not None and server not in self._reports:
            self._reports[server] = None if hello.clock is None else Report(self._offset(hello.clock))
        if hello is not None and hello.member and not self.is_ready and self._space is not None:
            self.report(*self._space)

    def peers_listed(self, connection: Connection, message: Peers) -> None:
        server = connection.server
        if message.clock is not None and server is not None and server in self._reports:
            condition = Condition(message.room == 0, bool(message.impaired), bool(message.unready))
            self._reports[server] = Report(self._offset(message.clock), condition)

    def connection_ended(self, connection: Connection) -> None:
        server, others = connection.server, self._mesh.routes.of(connection.node_id)
        if server is not None and not any(other.server == server for other in others):
            self._reports.pop(server, None)

    def _offset(self, clock: int) -> float:
        return clock / 1000 - self._platform.uptime()

    @property
    def voters(self) -> tuple[ServerId, ...]:
        raft = self._loop.raft
        return raft.configuration.voters if raft is not None and raft.configuration is not None else ()

    # --------------------------------------------------------------------------------------------- the time

    def agreed_time(self) -> float | None:
        """The seconds since 1970 by a majority of the voters' clocks; None if no majority is connected."""
        uptime = self._platform.uptime()
        voters = self.voters
        me = self._node.server
        reports = self._reports
        clocks, silent = [self._platform.time()] if me in voters else [], 0
        for voter in voters:
            if (report := reports.get(voter)) is not None:
                clocks.append(uptime + report.offset)
            else:
                silent += voter in reports
        return majority_time(clocks, len(voters), silent)

    @property
    def skew(self) -> float:
        """The seconds by which this node's clock is ahead of the voters' clocks."""
        agreed = self.agreed_time()
        return 0.0 if agreed is None else self._platform.time() - agreed

    def _warn(self) -> None:
        skew, me = self.skew, self._node.known_as
        self._skewed_ticks = self._skewed_ticks + 1 if abs(skew) > SKEW_SECONDS else 0
        self._blocked_ticks = self._blocked_ticks + 1 if self.blocked_reason else 0
        if self._skewed_ticks >= WARN_TICKS:
            where = "ahead of" if skew > 0 else "behind"
            self._log.warning(
                f"the clock of {me} is {abs(skew):,.1f} s {where} those of the voters", key=("skew",)
            )
        if self._blocked_ticks >= WARN_TICKS:
            self._log.error(
                f"{me} applies nothing more: {self.blocked_reason}", key=("impaired",), on_change=True
            )

    # --------------------------------------------------------------------------------------- the conditions

    @property
    def condition(self) -> Condition:
        """That of this member."""
        return Condition(self._is_full, bool(self.blocked_reason), not self.is_ready)

    @property
    def connected(self) -> Collection[ServerId]:
        """The other members that are connected."""
        return self._reports.keys()

    def condition_of(self, server: ServerId) -> Condition:
        """What that member has last told; the best one if it tells nothing."""
        report = self._reports.get(server)
        return Condition() if report is None else report.condition


def wall_clock() -> Millis:
    """This node's clock, as it tells it to others."""
    return Millis(max(0, int(platform.current().time() * 1000)))
