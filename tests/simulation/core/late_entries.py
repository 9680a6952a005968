"""The "late entries" fault: a deposed leader's entries and its successor's snapshot arrive together.

The follower handles both in one loop iteration, so the entries never reach its disk and it must not acknowledge
them (APPEND-7). The fault requires that the remaining servers form a majority, and that the snapshot fits in
one request.
"""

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
"""How long the fault waits for a successor. An unanswered connection would time out soon after (PEER-9)."""


class LateEntries:
    """A fault that delays the old leader's messages until its successor sends the follower a snapshot."""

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
        for one, other in self._links():
            world.network.cut(one, other)
        for _ in range(COMMANDS):
            world.clients.propose(leader, 0)
        self._poll()

    def on_snapshot_sent(self, source: Process, to: ServerId, request: InstallSnapshotRequest) -> None:
        """Pause the follower and release the delayed entries when the successor sends it a whole snapshot."""
        follower = self.follower
        network = self.world.network
        if source is not self.successor or to != follower.server or follower.paused or not follower.alive:
            return
        self.successor = None
        if request.offset == 0 and request.done:
            self.world.counters.add("entries came late")
            follower.pause()
            network.relieve(self.leader.host, follower.host)
            self.world.schedule.after(3 * self.world.plan.latency[1], follower.resume)

    def _poll(self) -> None:
        """Poll until a new leader has compacted its log past the follower's last entry, proposing
        to hasten it.
        """
        schedule = self.world.schedule
        followed = self.follower.alive and self.leader.alive
        if not self.world.nemesis.active:
            self.is_over = True
            return
        if not followed or schedule.now > self._until:
            self._end()
            return
        leading = [host.up for host in self.others if host.up and host.up.status.role is Role.LEADER]
        if leading and leading[0].raft.log.base_index > self._last_shared:
            self._connect_successor(leading[0])
            schedule.after(2 * self.world.plan.options.election_ms, self._end)
            return
        if leading:
            for _ in range(self.world.plan.snapshot_every):
                self.world.clients.propose(leading[0], 0)
        schedule.after(self.world.plan.options.election_ms // 3, self._poll)

    def _connect_successor(self, successor: Process) -> None:
        """Heal the partition between the follower and the new leader, and make them reconnect."""
        self.successor = successor
        self.world.network.drop(successor, self.follower)
        self.world.network.heal(successor.host, self.follower.host)
        self.world.network.heal(self.follower.host, successor.host)

    def _end(self) -> None:
        self.is_over = True
        if self.world.nemesis.active:
            self.successor = None
            self.world.network.relieve(self.leader.host, self.follower.host)
            for one, other in self._links():
                self.world.network.heal(one, other)

    def _links(self) -> list[tuple[Host, Host]]:
        pair = (self.leader.host, self.follower.host)
        return [way for one in pair for other in self.others for way in ((one, other), (other, one))]
