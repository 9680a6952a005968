"""Liveness and readiness of the local node, independent of the health of other nodes."""

from collections import deque
from dataclasses import dataclass
from typing import Final

from casty.raft.types import Index
from casty.raft_host.host import RaftHost
from casty.remote.read_pauses import ReadPauses
from casty.replicated.upgrades.compatibility_check import CompatibilityCheck
from casty.runtime.host import running_loop

BEHIND_TICKS: Final = 3
"""A member is lagging if it has not applied what the leader had committed this many ticks ago."""


@dataclass(frozen=True, slots=True)
class NodeHealth:
    """A node's liveness and readiness, as returned by `DistributedActorSystem.health`."""

    is_live: bool
    """`False` if the node needs a restart, because Raft has failed on it or it has shut down."""
    is_ready: bool
    """Whether the node should receive traffic. Losing the leader or other nodes does not affect this."""
    reason: str = ""
    """Why the node is not ready, or an empty string if it is ready."""


class Probe:
    """Determines a member's health by comparing its last applied index with the leader's commit index."""

    def __init__(self, host: RaftHost, check: CompatibilityCheck, pauses: ReadPauses) -> None:
        self.is_shutting_down = False
        self._check = check
        self._host = host
        self._pauses = pauses
        self._commits: deque[Index] = deque(maxlen=BEHIND_TICKS)
        """The leader's commit index at recent ticks. Empty until an entry of a leader's term is committed."""
        host.node.on_tick(self._record_commit)

    def _record_commit(self) -> None:
        raft = self._host.raft
        if raft is None or raft.leader is None:
            return
        has_caught_up = raft.knows_leader_commit and raft.log.term_at(raft.commit_index) == raft.term
        if self._commits or has_caught_up:
            self._commits.append(raft.leader_commit)

    def health(self) -> NodeHealth:
        """Return the node's current health. Thread-safe.

        A reason may quote an error only after a colon, because the HTTP port hides that part.
        """
        node = self._host.node
        if node.failure.error is not None:
            return NodeHealth(False, False, f"Raft has stopped on this node: {node.failure.error}")
        if self.is_shutting_down:
            return NodeHealth(not node.is_ending, False, "it is shutting down")
        if self._host.is_applier_cancelled:
            return NodeHealth(False, False, "the task that runs the apply callback was canceled")
        if not node.start_finished.is_set():
            return NodeHealth(True, False, "it has not started yet")
        if not self._commits and running_loop() is node.loop:
            self._record_commit()  # so that it is ready as soon as `wait_ready` has returned
        reason = self._not_ready_reason() or self._pause_reason()
        return NodeHealth(True, reason is None, reason or "")

    def _pause_reason(self) -> str | None:
        """Explain why this node's calls do not reach the leader, if a full mailbox there holds them up.

        The leader itself stays ready, so one stuck actor cannot take every node out of service.
        """
        leader = self._host.leader_id
        actor = self._pauses.delays.get(leader or "")
        if actor is None:
            return None
        return f"the leader has paused reading its calls: the mailbox of actor {actor} on node {leader} is full"

    def _not_ready_reason(self) -> str | None:
        host = self._host
        raft = self._host.raft
        if raft is None:
            return None  # A non-member node has no log to catch up with.
        if raft.is_formation_held:
            return "it may not form a new cluster until it has seen that its archive is empty"
        if raft.configuration is None or raft.me not in raft.configuration.servers:
            return "it is not a member of a cluster"
        if host.health.blocked_reason:
            return f"it cannot apply the log: {host.health.blocked_reason}"
        if not self._commits:
            return "it has not caught up with a leader since it started"
        if host.applier.is_active:
            applied = host.applier.last_applied
        else:
            applied = host.applier.in_store.value
        if applied < self._commits[0]:
            if applied < raft.snapshot_index and host.applier.unrestored:
                return "it is catching up: it is restoring a snapshot"
            return f"it is catching up: {raft.leader_commit - applied:,} entries are not applied yet"
        return self._check.not_ready_reason or None
