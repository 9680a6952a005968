"""Keeps the cluster's disks from filling up, and warns about slow ones (spec REQUEST-9).

Once a second, each member measures and advertises its headroom: the free space beyond its reserve. A fast
writer could exhaust that between measurements, so members also count the bytes they propose or receive. A
disk is considered full when that count reaches its limit.

The log must never use the space needed for the snapshot that would compact it. The leader therefore rejects
commands unless a majority has headroom. Only commands that add no state may use the margin, which is part
of the reserve. If only the leader is full, it transfers leadership. A full follower accepts no entries
while saving a snapshot, and none that do not fit, because they would block the write that compacts its log.
"""

import contextlib
import logging
from collections import deque
from itertools import accumulate
from math import inf
from typing import Final

from casty.base import platform
from casty.base.limited_logger import LimitedLogger
from casty.base.logs import logger_of
from casty.base.text import in_units
from casty.base.threads import run_in_thread
from casty.errors import DiskFullError, NotExecutedError
from casty.network.connection import Connection
from casty.network.mesh import Mesh
from casty.network.observer import MeshObserver
from casty.network.roles import MEMBER
from casty.node.node import Node
from casty.node.status import DiskFields, SpaceSection
from casty.raft.log import size_of
from casty.raft.messages import AppendEntriesRequest
from casty.raft.quorum import majority
from casty.raft.types import ServerId
from casty.raft_host.apply.snapshotter import Snapshotter
from casty.raft_host.disk.writer import LogStorage
from casty.raft_host.members.health import Health
from casty.raft_host.members.leader_policy import LeaderPolicy
from casty.storage.files import FileStorage
from casty.storage.space import Space
from casty.wire.messages import Peers

logger = logger_of(__name__)

COST: Final = 2
"""Bytes of headroom consumed per byte of log. The reserve grows with the log, so each byte counts twice."""

ENTRY_BYTES: Final = 64
"""Approximate disk overhead of a log entry, excluding its command."""

SLOW_SECONDS: Final = 0.5
SLOW_TICKS: Final = 15
"""A write that takes SLOW_SECONDS is logged. The status shows the slowest write of the last SLOW_TICKS."""

COMPACTION_SECONDS: Final = 2.5
"""Time allowed for a compaction to free space.

Meanwhile, leadership is transferred only to a member with more headroom than the compaction could yield.
"""

SNAPSHOT_SECONDS: Final = 60.0
"""Interval between snapshots while space is low. Even a short log may have deleted a lot of state."""


class DiskQuota(MeshObserver):
    """Tracks free disk space on all voters, and rejects commands that would exhaust it."""

    def __init__(
        self,
        node: Node,
        mesh: Mesh,
        log_storage: LogStorage,
        snapshotter: Snapshotter,
        health: Health,
        policy: LeaderPolicy,
    ) -> None:
        self.space: Space | None = None
        """The latest disk space measurement, or None if it failed or there is no data directory."""
        self._node = node
        self._mesh = mesh
        self._log_storage = log_storage
        self._snapshotter = snapshotter
        self._health = health
        self._policy = policy
        self._log = LimitedLogger(logger, node.log_limiter)
        self._spent = 0
        """Total headroom consumed by log entries since startup, in bytes."""
        self._marks = deque([0, 0], maxlen=2)
        """The values of `_spent` at the last two ticks.

        Entries written since the earlier tick may be missing from the latest disk space measurement.
        """
        self._limits: dict[ServerId, float] = {}
        """The value of `_spent` at which each disk is full."""
        self._margins: dict[ServerId, int] = {}
        self._least = inf
        """The smallest value in `_limits`, cached for the fast path."""
        self._slowest = deque([0.0], maxlen=SLOW_TICKS)
        self._is_measuring = False
        self._compacted_at = -inf
        mesh.subscribe(self)
        node.on_tick(self._tick)

    # -------------------------------------------------------------------------------------------- measuring

    def _tick(self) -> None:
        storage = self._log_storage.storage
        writer = self._log_storage.writer
        self._report()
        self._marks.append(self._spent)
        if writer is None or not isinstance(storage, FileStorage):
            return
        seconds = writer.take_slowest()
        self._slowest.append(seconds)
        if seconds >= SLOW_SECONDS:
            text = f"the disk of {self._node.known_as} is slow: a write took {seconds:,.1f} s"
            self._log.warning(text, key=("slow disk",))
        if not self._is_measuring:
            self._node.create_task(self._measure(storage, self._marks[0]), eager=True)

    def _report(self) -> None:
        if self.space is None:
            self._health.report(None, None)
        else:
            self._health.report(int(self._headroom(self._node.server)), self.space.margin)

    async def _measure(self, storage: FileStorage, mark: int) -> None:
        """Measure the free disk space, using a thread in case the disk hangs.

        Disk errors are ignored here, because the next log write will report them.
        """
        self._is_measuring = True
        space = None
        with contextlib.suppress(OSError, RuntimeError):  # RuntimeError: cannot start a thread
            if platform.current().disk:
                space = storage.space()
            else:
                space = await run_in_thread(storage.space)
        self._is_measuring = False
        if space is not None and not space.total:  # some file systems do not report a size
            space = None
        self.space = space
        if space is None:
            self._set_limit(self._node.server, inf, 0)
        else:
            self._set_limit(self._node.server, mark + space.room, space.margin)
            self._warn(space)
            self._compact()

    def peers_listed(self, connection: Connection, message: Peers) -> None:
        if message.clock is not None and connection.server in self._health.voters:
            assert connection.server is not None, "it is a voter"
            if message.room is None:
                room = inf
            else:
                room = message.room - (message.shortfall or 0)
            self._set_limit(connection.server, self._marks[0] + room, message.margin or 0)

    def _set_limit(self, server: ServerId, limit: float, margin: int) -> None:
        for gone in self._limits.keys() - {*self._health.voters, self._node.server}:
            del self._limits[gone], self._margins[gone]
        self._limits[server] = limit
        self._margins[server] = margin
        self._least = min(self._limits.values())

    def _headroom(self, server: ServerId, margin_fraction: float = 0.0) -> float:
        return self._limits.get(server, inf) - self._spent + margin_fraction * self._margins.get(server, 0)

    def _warn(self, space: Space) -> None:
        if space.room < space.warning:
            level = logging.WARNING
            state = "nearly full"
            if space.room < 0:
                level = logging.ERROR
                state = "full"
            sizes = f"{in_units(space.free)} are free, and its reserve is {in_units(space.reserve)}"
            self._log.log(level, f"the disk of {self._node.known_as} is {state}: {sizes}", key=("space", state))

    def status(self) -> DiskFields:
        """Return the "space" and "fsync" fields of the node's status."""
        space = self.space
        writer = self._log_storage.writer
        usage: SpaceSection | None = None
        if space is not None:
            usage = {
                "free": space.free,
                "total": space.total,
                "log": space.log,
                "snapshot": space.snapshot,
                "reserve": space.reserve,
                "is_low": space.room < space.warning,
                "is_full": space.room < 0,
            }
        slowest_fsync = None
        if writer is not None:
            slowest_fsync = max(writer.slowest, *self._slowest)
        return {"space": usage, "fsync": slowest_fsync}

    # ------------------------------------------------------------------------------------------- compacting

    @property
    def is_low(self) -> bool:
        """Whether disk space is low. If so, compaction discards every log entry that the snapshot covers."""
        return self.space is not None and self._headroom(self._node.server) < self.space.warning

    def _compact(self) -> None:
        """Request a snapshot to compact the log when disk space is low.

        The request is made only if the snapshot is likely to fit on the disk and to free enough space.

        A snapshot that seems too large is still attempted periodically, because the state may have shrunk.
        """
        space = self.space
        snapshotter = self._snapshotter
        now = self._node.loop.time()
        if space is None or self._node.options.snapshot_every is None:
            return
        if not self.is_low:
            if snapshotter.failure and self._compacted_at > -inf:  # it may have failed for lack of space
                self._compacted_at = -inf
                snapshotter.request_if_possible()
            return
        is_long = snapshotter.unsaved_bytes >= max(space.margin // 8, self._headroom(self._node.server))
        if (is_long and space.free > space.snapshot) or now >= self._compacted_at + SNAPSHOT_SECONDS:
            self._compacted_at = now
            snapshotter.request_if_possible()

    def accept_entries(self, request: AppendEntriesRequest) -> AppendEntriesRequest | None:
        """Trim an AppendEntries request to the entries that fit on this disk, or return None if none do.

        The leader resends the rest later.
        """
        cost = COST * sum(map(size_of, request.entries))
        me = self._node.server
        if self._spent + cost > self._least and cost > self._headroom(me) and self.space is not None:
            self._compact()
            if not self._full_voters(COST * ENTRY_BYTES):
                if self._snapshotter.is_busy:
                    free: float = 0
                else:
                    free = self._headroom(me) + self.space.reserve
                costs = [
                    each for each in accumulate(COST * size_of(e) for e in request.entries) if each <= free
                ]
                if not costs:
                    return None
                request = request._replace(entries=request.entries[: len(costs)])
                cost = costs[-1]
        self._spent += cost
        return request

    # --------------------------------------------------------------------------------------------- refusing

    def spend(self, size: int) -> None:
        """Charge a proposed entry of `size` bytes against the quota."""
        self._spent += COST * (size + ENTRY_BYTES)

    def _full_voters(self, cost: int, margin_fraction: float = 0.0) -> list[str]:
        """Return the ids of the connected voters that lack the disk space for `cost` more bytes.

        The list is empty if a majority of all voters are connected and have enough space.
        """
        voters = self._health.voters
        me = self._node.server
        here = [voter for voter in voters if voter == me or self._mesh.routes.of(voter.node_id, MEMBER)]
        full: list[str] = [voter.node_id for voter in here if self._headroom(voter, margin_fraction) < cost]
        return full if len(here) - len(full) < majority(len(voters)) else []

    @property
    def refusing(self) -> str | None:
        """The reason that even the smallest command must be rejected, or None if there is space."""
        return _reason(self._full_voters(COST * ENTRY_BYTES))

    def has_space(self, size: int) -> bool:
        """Return whether every voter has space for `size` more bytes. Cheap enough for the hot path."""
        return self._spent + COST * (size + ENTRY_BYTES) <= self._least

    def fits(self, size: int) -> bool:
        """Return whether this node's disk can hold `size` more bytes and keep half its safety margin free."""
        space = self.space
        cost = COST * (size + ENTRY_BYTES)
        return space is None or self._headroom(self._node.server) + space.reserve - cost > space.margin // 2

    def refusal(self, size: int, margin_fraction: float = 0.0) -> NotExecutedError | None:
        """Return the error to raise if the disks cannot hold `size` more bytes, or None if they can.

        `margin_fraction` is the fraction of each disk's margin that the command may use. If only the leader's
        disk is full, it transfers leadership or waits for compaction, and the error is a retryable
        NotExecutedError rather than DiskFullError.
        """
        if self.has_space(size):
            return None
        cost = COST * (size + ENTRY_BYTES)
        reason = _reason(self._full_voters(cost, margin_fraction))
        if reason:
            return DiskFullError(reason)
        space = self.space
        if space is None or cost <= self._headroom(self._node.server, margin_fraction):
            return None
        measured = space.room + int(margin_fraction * space.margin)
        if cost <= measured or self._node.loop.time() < self._compacted_at + COMPACTION_SECONDS:
            cost = max(cost, measured + COST * space.log)  # avoid flapping between equally full disks
        successor = self._policy.successor(lambda server: self._headroom(server, margin_fraction) >= cost)
        if successor is not None:
            self._policy.transfer(successor, "its own disk is full")
        return NotExecutedError(f"the disk of the leader, {self._node.known_as}, is full")

    def admit(self, size: int) -> None:
        """Raise DiskFullError or NotExecutedError if there is no space for a command of `size` bytes."""
        error = self.refusal(size)
        if error is not None:
            self._node.refused["disk_full"] += isinstance(error, DiskFullError)
            raise error


def _reason(full: list[str]) -> str | None:
    return f"disk space is too low on {', '.join(full)}" if full else None
