"""Barriers: a caller waits until this server has caught up with its leader.

A leader has every committed entry, but a new leader does not know which entries are committed: its commit index
may be too low until an entry of its own term is committed. A follower knows only what its leader tells it. So a
barrier is passed

- on a leader, when an entry of its term is committed;
- on a follower, when the leader has told its commit index in a request that it sent after the call, this
  server's commit index has reached that, and an entry of that leader's term, or of a later one, is committed.

Then everything that was committed before the call is committed here, too. There is one exception: a leader that
was deposed may not know that for about two election timeouts (spec LEADER-4). Until then it does not know what
its successor has committed.

A server that is to replace a lost one also waits for that (spec MEMBERS-12). Until then the lost server counts,
and one more restart could cost the majority.
"""

from __future__ import annotations

from collections.abc import Hashable

from casty.raft.events import Passed
from casty.raft.messages import AppendEntriesRequest
from casty.raft.state import Barrier, State
from casty.raft.types import Term


def set_barrier(state: State, key: Hashable, via: Hashable | None) -> None:
    """Notes a caller, or another connection on which all requests were sent after the call."""
    barrier = state.barriers.setdefault(key, Barrier())
    if via is not None:
        barrier.vias.add(via)


def lift_barrier(state: State, key: Hashable) -> None:
    """Forgets a caller that no longer waits."""
    state.barriers.pop(key, None)


def hear_commit(state: State, request: AppendEntriesRequest, via: object) -> None:
    """Notes the commit index that the leader of the current term has told."""
    state.leader_commit = max(state.leader_commit, request.leader_commit)
    for barrier in state.barriers.values():
        if barrier.told is None and via in barrier.vias:
            barrier.told = request.leader_commit, request.term


def pass_barriers(state: State) -> None:
    """Reports and removes the barriers that this server has passed."""
    passed = [key for key, barrier in state.barriers.items() if _is_passed(state, barrier)]
    for key in passed:
        del state.barriers[key]
        state.out.passed.append(Passed(key, state.commit_index))


def would_pass(state: State) -> bool:
    """Whether a barrier would be passed at once: this server leads, and has committed in its term."""
    return state.leadership is not None and _has_committed_since(state, state.leadership.term)


def awaits_its_place(state: State) -> bool:
    """Whether the committed configuration has this node with a lost store, which the leader will replace."""
    if not state.options.replace_lost_disks or state.configurations is None or not state.commit_index:
        return False
    named = state.configurations.at(state.commit_index).servers
    return any(server.node_id == state.me.node_id and server != state.me for server in named)


def _is_passed(state: State, barrier: Barrier) -> bool:
    if state.leadership is not None:
        return would_pass(state)
    if barrier.told is None or awaits_its_place(state):
        return False
    index, term = barrier.told
    return state.commit_index >= index and _has_committed_since(state, term)


def _has_committed_since(state: State, term: Term) -> bool:
    """Whether an entry of that term, or of a later one, is committed here."""
    committed = state.log.term_at(state.commit_index)
    return committed is not None and committed >= term
