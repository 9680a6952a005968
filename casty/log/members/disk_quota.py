"""`DiskQuota` keeps the disks of a cluster from filling up, and reports a slow one (spec REQUEST-9).

How it works. Each member measures its room once a second, and tells it to the others. The room is the free
space beyond the reserve. A fast writer could use it up between two measurements, so each member also counts the
entries that it proposes or receives. A disk is full when that count reaches the limit of that disk.

What must never happen: the log takes the space of the snapshot that would replace it. So the leader refuses
commands while no majority has room. Only commands that add no state may use a share of the margin, which is a
part of the reserve. A single full member hands over if it leads. It takes no entries while it
saves a snapshot, and none that do not fit: the write that frees its log would wait behind them.
"""

from __future__ import annotations

import contextlib
import logging
from collections import deque
from itertools import accumulate
from math import inf
from typing import Any, Final

from casty.base import platform
from casty.base.limited_logger import LimitedLogger
from casty.base.logs import logger_of
from casty.base.text import in_units
from casty.base.threads import run_in_thread
from casty.errors import DiskFullError, NotExecutedError
from casty.log.apply.snapshotter import Snapshotter
from casty.log.disk.writer import LogStorage
from casty.log.members.health import Health
from casty.log.members.leader_policy import LeaderPolicy
from casty.network.connection import Connection
from casty.network.mesh import Mesh
from casty.network.node import Node
from casty.network.observer import MeshObserver
from casty.raft.log import size_of
from casty.raft.messages import AppendEntriesRequest
from casty.raft.quorum import majority
from casty.raft.types import ServerId
from casty.storage.files import FileStorage
from casty.storage.space import Space
from casty.wire.messages import Peers

logger = logger_of(__name__)

COST: Final = 2
"""A byte of the log takes two of the room, because the reserve grows with it."""

ENTRY_BYTES: Final = 64
"""About what an entry takes on the disk besides its command."""

SLOW_SECONDS: Final = 0.5
SLOW_TICKS: Final = 15
"""A write that takes so long is logged, and the status shows it for so many ticks."""

COMPACTION_SECONDS: Final = 2.5
"""So long after it began a compaction, a leader hands over only to a disk with more room than that can give."""

SNAPSHOT_SECONDS: Final = 60.0
"""While space is low, a short log is compacted this often, too: its commands may have deleted much."""


class DiskQuota(MeshObserver):
    """The room on the disks of all members, and the speed of this one."""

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
        """The latest measurement; None without a directory, or if it has failed."""
        self._node = node
        self._mesh = mesh
        self._log_storage = log_storage
        self._snapshotter = snapshotter
        self._health = health
        self._policy = policy
        self._log = LimitedLogger(logger, node.log_limiter)
        self._spent = 0
        """The room that all entries since the start have taken."""
        self._marks = deque([0, 0], maxlen=2)
        """`_spent` at the last two ticks. A measurement may lack the entries since the first of them."""
        self._limits: dict[ServerId, float] = {}
        """The value of `_spent` at which each disk is full."""
        self._margins: dict[ServerId, int] = {}
        self._least = inf
        """The lowest limit."""
        self._slowest = deque([0.0], maxlen=SLOW_TICKS)
        self._is_measuring = False
        self._compacted_at = -inf
        mesh.subscribe(self)
        node.on_tick(self._tick)

    # -------------------------------------------------------------------------------------------- measuring

    def _tick(self) -> None:
        storage, writer = self._log_storage.storage, self._log_storage.writer
        self._report()
        self._marks.append(self._spent)
        if writer is None or not isinstance(storage, FileStorage):
            return
        seconds = writer.take_slowest()
        self._slowest.append(seconds)
        if seconds >= SLOW_SECONDS:
            text = f"the disk of {self._node.known_as} is slow: a write has taken {seconds:,.1f} s"
            self._log.warning(text, key=("slow disk",))
        if not self._is_measuring:
            self._node.create_task(self._measure(storage, self._marks[0]), eager=True)

    def _report(self) -> None:
        if self.space is None:
            self._health.report(None, None)
        else:
            self._health.report(int(self._headroom(self._node.server)), self.space.margin)

    async def _measure(self, storage: FileStorage, mark: int) -> None:
        """A real disk may hang, so it is asked in a thread. If it fails, the next write reports that."""
        self._is_measuring, space = True, None
        with contextlib.suppress(OSError, RuntimeError):  # the second one: no thread can start
            space = storage.space() if platform.current().disk else await run_in_thread(storage.space)
        self._is_measuring = False
        self.space = space = space if space is not None and space.total else None  # some tell no size
        if space is None:
            self._set_limit(self._node.server, inf, 0)
        else:
            self._set_limit(self._node.server, mark + space.room, space.margin)
            self._warn(space)
            self._compact()

    def peers_listed(self, connection: Connection, message: Peers) -> None:
        if message.clock is not None and connection.server in self._health.voters:
            assert connection.server is not None, "it is a voter"
            room = inf if message.room is None else message.room - (message.shortfall or 0)
            self._set_limit(connection.server, self._marks[0] + room, message.margin or 0)

    def _set_limit(self, server: ServerId, limit: float, margin: int) -> None:
        for gone in self._limits.keys() - {*self._health.voters, self._node.server}:
            del self._limits[gone], self._margins[gone]
        self._limits[server] = limit
        self._margins[server] = margin
        self._least = min(self._limits.values())

    def _headroom(self, server: ServerId, margin_share: float = 0.0) -> float:
        return self._limits.get(server, inf) - self._spent + margin_share * self._margins.get(server, 0)

    def _warn(self, space: Space) -> None:
        if space.room < space.warning:
            level, state = (logging.ERROR, "full") if space.room < 0 else (logging.WARNING, "nearly full")
            sizes = f"{in_units(space.free)} are free, and its reserve is {in_units(space.reserve)}"
            self._log.log(level, f"the disk of {self._node.known_as} is {state}: {sizes}", key=("space", state))

    def status(self) -> dict[str, Any]:
        """The keys "space" and "fsync" of a node's status."""
        space = self.space
        writer = self._log_storage.writer
        figures = None
        if space is not None:
            states = {"is_low": space.room < space.warning, "is_full": space.room < 0}
            figures = {**space._asdict(), "reserve": space.reserve, **states}
        return {"space": figures, "fsync": None if writer is None else max(writer.slowest, *self._slowest)}

    # ------------------------------------------------------------------------------------------- compacting

    @property
    def is_low(self) -> bool:
        """Whether this disk has little room. Then no entries stay in the log behind a snapshot."""
        return self.space is not None and self._headroom(self._node.server) < self.space.warning

    def _compact(self) -> None:
        """Requests a snapshot if space is low, and if the snapshot probably fits and frees enough.

        Now and then it also tries one that seems too large, because the state may have become smaller.
        """
        space, snapshotter, now = self.space, self._snapshotter, self._node.loop.time()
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
        """The request with the first entries that this disk takes now; None if it takes none.

        The leader sends the others again.
        """
        cost, me = COST * sum(map(size_of, request.entries)), self._node.server
        if self._spent + cost > self._least and cost > self._headroom(me) and self.space is not None:
            self._compact()
            if not self._full_voters(COST * ENTRY_BYTES):
                free = 0 if self._snapshotter.is_busy else self._headroom(me) + self.space.reserve
                costs = [
                    each for each in accumulate(COST * size_of(e) for e in request.entries) if each <= free
                ]
                if not costs:
                    return None
                request, cost = request._replace(entries=request.entries[: len(costs)]), costs[-1]
        self._spent += cost
        return request

    # --------------------------------------------------------------------------------------------- refusing

    def spend(self, size: int) -> None:
        """Counts an entry of `size` bytes that this node proposes."""
        self._spent += COST * (size + ENTRY_BYTES)

    def _full_voters(self, cost: int, margin_share: float = 0.0) -> list[str]:
        """The voters without that much room, if the other connected ones are no majority."""
        voters, me = self._health.voters, self._node.server
        here = [voter for voter in voters if voter == me or self._mesh.routes.of(voter.node_id)]
        full: list[str] = [voter.node_id for voter in here if self._headroom(voter, margin_share) < cost]
        return full if len(here) - len(full) < majority(len(voters)) else []

    @property
    def refusing(self) -> str | None:
        """Why a leader must refuse even the smallest command; None if it need not."""
        return _reason(self._full_voters(COST * ENTRY_BYTES))

    def has_space(self, size: int) -> bool:
        """Whether all disks have room for `size` more bytes of entries. This is cheap."""
        return self._spent + COST * (size + ENTRY_BYTES) <= self._least

    def fits(self, size: int) -> bool:
        """Whether this disk can physically take `size` more bytes, and keeps half of its margin free."""
        space = self.space
        cost = COST * (size + ENTRY_BYTES)
        return space is None or self._headroom(self._node.server) + space.reserve - cost > space.margin // 2

    def refusal(self, size: int, margin_share: float = 0.0) -> NotExecutedError | None:
        """Why this leader must not append `size` bytes, which may use that share of the margins; None if it
        may.

        If only its own disk is full, it hands over or waits for its compaction. The error is no DiskFullError.
        """
        if self.has_space(size):
            return None
        cost = COST * (size + ENTRY_BYTES)
        if reason := _reason(self._full_voters(cost, margin_share)):
            return DiskFullError(reason)
        if (space := self.space) is None or cost <= self._headroom(self._node.server, margin_share):
            return None
        measured = space.room + int(margin_share * space.margin)
        if cost <= measured or self._node.loop.time() < self._compacted_at + COMPACTION_SECONDS:
            cost = max(cost, measured + COST * space.log)  # an equal disk would soon hand back
        successor = self._policy.successor(lambda server: self._headroom(server, margin_share) >= cost)
        if successor is not None:
            self._policy.transfer(successor, "its own disk is full")
        return NotExecutedError(f"the disk of the leader, {self._node.known_as}, is full")

    def admit(self, size: int) -> None:
        """Raises the error of `refusal`, and counts it."""
        if (error := self.refusal(size)) is not None:
            self._node.refused["disk_full"] += isinstance(error, DiskFullError)
            raise error


def _reason(full: list[str]) -> str | None:
    return f"too little disk space is left on {', '.join(full)}" if full else None
