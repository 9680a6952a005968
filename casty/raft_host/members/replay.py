"""Tracks whether this member is still applying the log entries that it has to catch up on (spec REQUEST-11).

A member that is replaying could not serve calls if it became the leader. A replay begins when the member starts
or receives a snapshot, and finishes the first time that its state catches up with the log. A member that later
falls behind under load does not count as replaying, however far it lags.
"""

from collections.abc import Callable

from casty.raft.node import Raft
from casty.raft_host.apply.applier import Applier
from casty.raft_host.loop import RaftLoop


class Replay:
    """Tracks whether this member is still catching up on its log after a start or a received snapshot.

    `on_change` is called whenever `is_active` changes.
    """

    def __init__(self, loop: RaftLoop, applier: Applier, on_change: Callable[[], None]) -> None:
        self.is_active = True
        self._loop = loop
        self._applier = applier
        self._on_change = on_change
        applier.on_restore.append(self._begin)
        applier.on_idle.append(self.end_if_caught_up)

    def _begin(self) -> None:
        if not self.is_active:
            self.is_active = True
            self._on_change()

    def end_if_caught_up(self) -> None:
        """Mark the log replay as finished, and call `on_change`, if the store has caught up with the log.

        Call this when Raft or the store makes progress.
        """
        raft = self._loop.raft
        if self.is_active and raft is not None and self._has_caught_up(raft):
            self.is_active = False
            self._on_change()

    def _has_caught_up(self, raft: Raft) -> bool:
        applied = self._applier.in_store.value
        first_index = raft.first_index_of_term
        if first_index is not None:
            return applied >= first_index  # a leader serves calls from this point on

        # The commit index is not stored. Until a leader supplies it, the store may be idle with its whole
        # log still to apply.
        has_committed_in_term = raft.leader is not None and raft.log.term_at(raft.commit_index) == raft.term
        if not has_committed_in_term or raft.commit_index < raft.leader_commit:
            return False
        return self._applier.is_idle and applied >= raft.snapshot_index
