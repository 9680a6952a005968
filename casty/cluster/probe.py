"""`Probe` says whether one node is live and ready. It never judges the other nodes."""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass
from typing import Final

from casty.log.host import RaftHost
from casty.raft.types import Index
from casty.replicated.upgrades.compatibility_check import CompatibilityCheck
from casty.runtime.host import running_loop

BEHIND_TICKS: Final = 3
"""A member catches up if it has not applied what the leader had committed so many ticks ago."""


@dataclass(frozen=True, slots=True)
class NodeHealth:
    """The answer of `DistributedActorSystem.health`."""

    is_live: bool
    """False if only a restart helps: Raft has ended on this node, or the node has shut down."""
    is_ready: bool
    """Whether it should get requests. Losing other nodes, or the leader, does not change this."""
    reason: str = ""
    """Why it is not ready; empty if it is."""


class Probe:
    """Compares what this member has applied with the latest commit indexes of the leader."""

    def __init__(self, host: RaftHost, check: CompatibilityCheck) -> None:
        self._check = check
        self._host = host
        self._commits: deque[Index] = deque(maxlen=BEHIND_TICKS)
        """One for each tick with a leader. Empty until this member has committed an entry of a leader's
        term."""
        host.node.on_tick(self._note_commit)

    def _note_commit(self) -> None:
        raft = self._host.raft
        if raft is None or raft.leader is None:
            return
        if self._commits or raft.log.term_at(raft.commit_index) == raft.term:
            self._commits.append(raft.leader_commit)

    def health(self) -> NodeHealth:
        """Any thread may call this."""
        node = self._host.node
        if node.failure.error is not None:
            return NodeHealth(False, False, f"Raft has ended on it: {node.failure.error}")
        if node.registry.is_closed:
            return NodeHealth(not node.is_ending, False, "it shuts down")
        if not node.start_finished.is_set():
            return NodeHealth(True, False, "it has not started yet")
        if not self._commits and running_loop() is node.loop:
            self._note_commit()  # so that it is ready as soon as `wait_ready` has returned
        reason = self._obstacle()
        return NodeHealth(True, reason is None, reason or "")

    def _obstacle(self) -> str | None:
        host, raft = self._host, self._host.raft
        if raft is None:
            return None  # it takes no part in Raft
        if raft.configuration is None or raft.me not in raft.configuration.servers:
            return "it is no member of a cluster"
        if host.health.blocked_reason:
            return f"it is impaired: {host.health.blocked_reason}"
        if not self._commits:
            return "it has not caught up with a leader since its start"
        applied = host.applier.last_applied if host.applier.is_active else host.applier.in_store.value
        if applied < self._commits[0]:
            return f"it catches up: {raft.leader_commit - applied:,} entries are not applied yet"
        return self._check.not_ready_reason or None
