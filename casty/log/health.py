"""`Health`: what members tell each other once a second, and what follows from it (spec PEER-21).

They tell their clocks, which give the time of the log, and whether their results agree with the checks in the
log. A member is impaired if it cannot apply the next entry, or if a majority agrees on another result.

What must never happen: an impaired member spreads its state. So it sends no snapshot and serves no reads. If it
leads, it only replicates, and hands over (spec REQUEST-8).
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final, NamedTuple

from casty.base import platform
from casty.base.limited_logger import LimitedLogger
from casty.base.logs import logger_of
from casty.log.applier import Applier
from casty.log.compatibility import Compatibility
from casty.log.divergence import Agreement, Difference, majority_against
from casty.log.log_storage import LogStorage
from casty.log.loop import RaftLoop
from casty.network.connection import Connection
from casty.network.endpoint import TICK_SECONDS
from casty.network.mesh import Mesh, MeshObserver
from casty.network.node import Node
from casty.raft.events import Outcome, TransferRequested
from casty.raft.types import Index, Millis, NodeId, ServerId
from casty.replicated.clock import AHEAD_RATE, LogClock, majority_time
from casty.wire.messages import Peers

logger = logger_of(__name__)

RENEWAL_SECONDS: Final = 0.5
"""How long a committed renewal may wait for the state machines of the leader."""

SILENT_MILLIS: Final = 1000
LAG_MAX: Final = 1000
"""A voter is current if it has answered within this time, and lacks at most so many committed entries."""

SKEW_SECONDS: Final = 2.0
WARN_TICKS: Final = 3
"""A node warns if its clock is so far off for so many ticks. One late message looks like a wrong clock."""


class Report(NamedTuple):
    """What a member has last told."""

    offset: float
    """Its wall clock minus this node's uptime, in seconds."""
    agreement: Agreement | None = None
    is_impaired: bool = False


class Health(MeshObserver):
    """The clocks and results of the connected members, and the condition of this one."""

    def __init__(
        self,
        node: Node,
        mesh: Mesh,
        loop: RaftLoop,
        log_storage: LogStorage,
        applier: Applier,
        compatibility: Compatibility,
    ) -> None:
        self.difference = ""
        """The first result here that differed from the leader's; empty if there was none."""
        self.outvoted = ""
        """Why the state of this member is wrong; empty if no majority has shown that."""
        self.stuck_seconds = 0.0
        """For about so long, committed entries have waited and none was applied."""
        self.ticks = 0
        """How many ticks Raft has run."""
        self.room: Callable[[], int | None] = lambda: None
        """The free bytes of this disk beyond its reserve, for the reports."""
        self._applied_at_tick: Index | None = None
        self._is_own_snapshot_next = False
        self._log_storage = log_storage
        self._node = node
        self._mesh = mesh
        self._loop = loop
        self._applier = applier
        self._compatibility = compatibility
        self._log = LimitedLogger(logger, node.log_limiter)
        self._platform = platform.current()
        self._clock = LogClock()
        self._now, self._now_at = Millis(0), -1.0
        self._reports: dict[ServerId, Report | None] = {}
        """Of each connected member; None if it tells nothing."""
        self._skewed_ticks = self._lacking_ticks = 0
        self._transfer: asyncio.Future[Outcome] | None = None
        applier.machines.on_difference = self._note_difference
        applier.machines.on_restored = self._forget_difference
        applier.machines.schema = compatibility.checksum
        applier.snapshotter.refusal = self._snapshot_refusal
        applier.on_late_renewal = self._note_late_renewal
        mesh.observers.append(self)
        node.on_tick(self._tick)

    @property
    def impairment(self) -> str:
        """Why this member must not serve; empty if it may.

        A member without any state machine only keeps the log, as the user wants it.
        """
        return self.outvoted or (self._applier.machines.is_active and self._applier.lack) or ""

    def _tick(self) -> None:
        raft, machines = self._loop.raft, self._applier.machines
        if raft is None:
            return
        self.ticks += 1
        if raft.leader is not None and raft.commit_index > raft.snapshot_index:
            machines.old_until = min(machines.old_until, raft.commit_index)
        self._compare_results()
        self._watch_applier(raft.commit_index)
        self._warn()
        for connection in self._mesh.routes.to_all("raft"):
            self._tell(connection)
        if self.impairment or self._applier.lack:  # a member that only keeps the log grants no leases
            self.hand_over()

    def _note_late_renewal(self, proposal: object) -> None:
        """A leader whose state is far behind would let the leases of others end (spec LEASE-4)."""
        renewals = self._applier.renewals
        self._node.loop.call_later(RENEWAL_SECONDS, lambda: self.hand_over() if proposal in renewals else None)

    def _snapshot_refusal(self) -> str:
        """Why this member must save no snapshot; empty if it may."""
        for name in sorted(self._applier.machines.dropped):
            if others := set(self._compatibility.may_have(name)) - {self._node.identity.node_id}:
                return f"it would drop state machine {name!r}, which {', '.join(sorted(others))} may still have"
        return self.outvoted

    def _watch_applier(self, commit_index: Index) -> None:
        """Counts `stuck_seconds`. A large snapshot takes long to restore, so that does not count."""
        applied = self._applier.last_applied
        waits = applied < commit_index and not self._applier.unrestored
        is_stuck = waits and applied == self._applied_at_tick
        self.stuck_seconds = self.stuck_seconds + TICK_SECONDS if is_stuck else 0.0
        self._applied_at_tick = applied if waits else None

    # ------------------------------------------------------------------------------------------ the reports

    def _tell(self, connection: Connection) -> None:
        if connection.hello is not None and connection.hello.clock is not None:
            agreement = self._applier.machines.results.agreement
            results = None if agreement is None else agreement.encode()
            message = Peers(self._node.identity.node_id, (), clock=wall_clock(), results=results)
            message = message._replace(impaired=bool(self.impairment) or None, room=self.room())
            connection.send(self._node.wire.encode(message))

    def peer_up(self, connection: Connection) -> None:
        hello, server = connection.hello, connection.server
        if hello is not None and hello.member and server is not None and server not in self._reports:
            self._reports[server] = None if hello.clock is None else Report(self._offset(hello.clock))

    def peers_listed(self, connection: Connection, message: Peers) -> None:
        server = connection.server
        if message.clock is not None and server is not None and server in self._reports:
            agreement = Agreement.decode(message.results or b"")
            self._reports[server] = Report(self._offset(message.clock), agreement, bool(message.impaired))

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

    def now(self) -> Millis:
        """The time for a command that this node appends. All commands of one millisecond share it."""
        uptime = self._platform.uptime()
        if not 0 <= uptime - self._now_at < 0.001:
            least, agreed = self._least_time(uptime), self._agreed_time(uptime)
            seconds = (least or self._platform.time()) if agreed is None else max(least, agreed)
            self._now, self._now_at = Millis(int(1000 * seconds)), uptime
        return self._now

    def _least_time(self, uptime: float) -> float:
        time, applied_at = self._applier.last_time
        continued = time and time / 1000 + AHEAD_RATE * (self._node.loop.time() - applied_at)
        return self._clock.advance(max(self._applier.machines.time / 1000, continued), uptime)

    def _agreed_time(self, uptime: float) -> float | None:
        voters, me, reports = self.voters, self._node.server, self._reports
        clocks, silent = [self._platform.time()] if me in voters else [], 0
        for voter in voters:
            if (report := reports.get(voter)) is not None:
                clocks.append(uptime + report.offset)
            else:
                silent += voter in reports
        return majority_time(clocks, len(voters), silent)

    def clock_errors(self) -> tuple[float, float]:
        """The seconds by which this node's clock, and the time of the log, are ahead of the voters' clocks."""
        uptime = self._platform.uptime()
        least, agreed = self._least_time(uptime), self._agreed_time(uptime)
        return (0.0, 0.0) if agreed is None else (self._platform.time() - agreed, max(0.0, least - agreed))

    def _warn(self) -> None:
        (skew, _), me = self.clock_errors(), self._node.known_as
        self._skewed_ticks = self._skewed_ticks + 1 if abs(skew) > SKEW_SECONDS else 0
        self._lacking_ticks = self._lacking_ticks + 1 if self.impairment and not self.outvoted else 0
        if self._skewed_ticks >= WARN_TICKS:
            where = "ahead of" if skew > 0 else "behind"
            self._log.warning(
                f"the clock of {me} is {abs(skew):,.1f} s {where} those of the voters", key=("skew",)
            )
        if self._lacking_ticks >= WARN_TICKS:
            self._log.error(f"{me} applies nothing more: {self.impairment}", key=("lack",), on_change=True)

    # ------------------------------------------------------------------------------------------ the results

    def _note_difference(self, found: Difference) -> None:
        """Reports that a command had another result here than on the leader (spec REQUEST-7)."""
        if not self.difference:
            entry, me = f"entry {found.entry} ({found.kind})", self._node.known_as
            there = f"on {found.leader}" if found.leader != me else "before its restart"
            self.difference = f"the result of {entry} was not the same on {me} as {there}"
            logger.error("%s, so the states differ", self.difference)

    def _forget_difference(self) -> None:
        if not self._is_own_snapshot_next:
            self.difference = self.outvoted = ""
        self._is_own_snapshot_next = False

    def recall(self) -> None:
        """Takes over the verdict of an earlier start, because the wrong state may be in the snapshot."""
        if verdict := self._log_storage.verdict:
            self._is_own_snapshot_next = True
            self._note_outvoted(verdict)

    def _note_outvoted(self, verdict: str) -> None:
        self.outvoted = verdict
        advice = "Find the cause, and start it again with an empty directory"
        logger.error("%s. So it serves no reads, and does not lead. %s", verdict, advice)

    def _compare_results(self) -> None:
        """Finds out whether a majority agrees on another result than this member. That stays known when those
        members restart, and forget their results."""
        mine = self._applier.machines.results.agreement
        if self.outvoted or mine is None or not self._compatibility.is_uniform:
            return
        reports = (self._reports.get(voter) for voter in self.voters)
        others = [report.agreement for report in reports if report is not None and report.agreement is not None]
        if (entry := majority_against(mine, others, len(self.voters))) is not None:
            self._note_outvoted(
                f"a majority agrees on another result of entry {entry} than {self._node.known_as}"
            )
            self._node.create_task(self._log_storage.keep_verdict(self._applier.last_applied, self.outvoted))

    # ---------------------------------------------------------------------------------------- the hand-over

    @property
    def serving(self) -> list[ServerId]:
        """The other members that are connected and not impaired."""
        return [server for server, report in self._reports.items() if report is None or not report.is_impaired]

    @property
    def is_handing_over(self) -> bool:
        """Whether a transfer of `transfer` is under way."""
        return self._transfer is not None and not self._transfer.done()

    def hand_over(self, machine: str | None = None) -> None:
        """If this node leads, lets a voter lead that is not impaired, and has this state machine."""
        if (
            successor := self.successor(lambda server: self._compatibility.can_apply(server, machine))
        ) is not None:
            self.transfer(successor)

    def successor(self, is_able: Callable[[ServerId], bool], *, only_current: bool = False) -> NodeId | None:
        """The best voter that is able and not impaired; None if there is none, or if this node does not
        lead."""
        raft, serving = self._loop.raft, self.serving
        if raft is None:
            return None
        ranked = sorted(
            (
                follower.silent > SILENT_MILLIS or follower.match < raft.commit_index - LAG_MAX,
                -follower.match,
                follower.server,
            )
            for follower in raft.followers()
            if follower.server in self.voters and follower.server in serving
        )
        able = (server for is_late, _, server in ranked if not (is_late and only_current) and is_able(server))
        return next((server.node_id for server in able), None)

    def transfer(self, successor: NodeId) -> None:
        """Lets that voter lead, unless a transfer is under way."""
        if not self.is_handing_over:
            self._transfer = self._node.loop.create_future()
            self._loop.post(TransferRequested(self._transfer, successor))


def wall_clock() -> Millis:
    """This node's clock, as it tells it to others."""
    return Millis(max(0, int(platform.current().time() * 1000)))
