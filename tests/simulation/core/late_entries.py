"""The fault "late entries": a deposed leader's last entries and its successor's snapshot arrive in one loop
iteration.

The follower never had these entries on its disk, so it must not acknowledge them (spec APPEND-7). It needs a
cluster in which the other servers are a majority, and a snapshot that fits one request.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from casty.raft.events import Role
from casty.raft.messages import InstallSnapshotRequest
from casty.raft.types import ServerId

if TYPE_CHECKING:
    from tests.simulation.core.host import Host
    from tests.simulation.core.process import Process
    from tests.simulation.core.world import World

COMMANDS = 3
"""The number of entries that the old leader proposes but fails to replicate in time."""
TIMEOUT_MS = 4500
"""The old leader's connection would not live longer than this without an answer (spec PEER-9)."""


class LateEntries:
    """Holds the old leader's frames back until a successor sends the follower a snapshot."""

    def __init__(self, world: World, leader: Process, follower: Process, others: list[Host]) -> None:
        self.world = world
        self.leader = leader
        self.follower = follower
        self.others = others
        self.successor: Process | None = None
        self.is_over = False
        self._last_shared = leader.chain.last
        self._until = world.schedule.now + TIMEOUT_MS
        world.network.congest(leader.host, follower.host)
        for one, other in self._ways():
            world.network.cut(one, other)
        for _ in range(COMMANDS):
            world.clients.propose(leader, 0)
        self._look()

    def snapshot_leaves(self, source: Process, to: ServerId, request: InstallSnapshotRequest) -> None:
        """The moment that all waits for: the follower finds both in its inbox."""
        follower, network = self.follower, self.world.network
        if source is not self.successor or to != follower.server or follower.paused or not follower.alive:
            return
        self.successor = None
        if request.offset == 0 and request.done:
            self.world.tally.add("entries came late")
            follower.pause()
            network.relieve(self.leader.host, follower.host)
            self.world.schedule.after(3 * self.world.plan.latency[1], follower.resume)

    def _look(self) -> None:
        """Waits for a successor whose log begins after all that the follower has."""
        schedule, followed = self.world.schedule, self.follower.alive and self.leader.alive
        if not self.world.nemesis.active:
            self.is_over = True
            return
        if not followed or schedule.now > self._until:
            self._end()
            return
        leading = [host.up for host in self.others if host.up and host.up.status.role is Role.LEADER]
        if leading and leading[0].raft.log.base_index > self._last_shared:
            self._introduce(leading[0])
            schedule.after(2 * self.world.plan.options.election_ms, self._end)
            return
        if leading:
            for _ in range(self.world.plan.snapshot_every):
                self.world.clients.propose(leading[0], 0)
        schedule.after(self.world.plan.options.election_ms // 3, self._look)

    def _introduce(self, successor: Process) -> None:
        """The follower and the successor get a new connection."""
        self.successor = successor
        self.world.network.drop(successor, self.follower)
        self.world.network.heal(successor.host, self.follower.host)
        self.world.network.heal(self.follower.host, successor.host)

    def _end(self) -> None:
        self.is_over = True
        if self.world.nemesis.active:
            self.successor = None
            self.world.network.relieve(self.leader.host, self.follower.host)
            for one, other in self._ways():
                self.world.network.heal(one, other)

    def _ways(self) -> list[tuple[Host, Host]]:
        pair = (self.leader.host, self.follower.host)
        return [way for one in pair for other in self.others for way in ((one, other), (other, one))]
