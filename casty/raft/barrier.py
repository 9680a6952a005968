"""Catch-up barriers, which let a caller wait until this server has caught up with its leader.

A new leader has every committed entry, but its commit index may lag until it commits an entry of its own
term. A follower knows only the commit index that its leader reports. A barrier therefore passes:

- on a leader, once an entry of its term is committed;
- on a follower, once its commit index has reached the one in a request that the leader sent after the call,
  and it has committed an entry from that leader's term or a later one.

At that point, everything committed before the call is also committed locally, with one exception. A deposed
leader can take about two election timeouts to notice (spec LEADER-4), and until then it misses what its
successor commits.

A server that replaces a lost one also waits for that membership change (spec MEMBERS-12). Until it completes,
the lost server still counts as a voter, so restarting one more server could cost the cluster its quorum.
"""

from collections.abc import Hashable

from casty.raft.events import Passed
from casty.raft.messages import AppendEntriesRequest
from casty.raft.state import Barrier, State
from casty.raft.types import ConnectionHandle, Term


def set_barrier(state: State, key: Hashable, via: ConnectionHandle) -> None:
    """Register the catch-up barrier identified by `key`, unless it already exists.

    `via`, if given, is a connection on which all further requests were sent after the caller began to wait.
    The barrier can therefore trust the commit index in those requests.
    """
    barrier = state.barriers.setdefault(key, Barrier())
    if via is not None:
        barrier.connections.add(via)


def lift_barrier(state: State, key: Hashable) -> None:
    """Remove a catch-up barrier because its caller has stopped waiting."""
    state.barriers.pop(key, None)


def record_leader_commit(state: State, request: AppendEntriesRequest, via: ConnectionHandle) -> None:
    """Record the commit index reported by the leader of the current term."""
    state.leader_commit = max(state.leader_commit, request.leader_commit)
    state.leader_commit_term = request.term
    for barrier in state.barriers.values():
        # A request that was sent before the call could report a commit index that was outdated by then.
        if barrier.target is None and via in barrier.connections:
            barrier.target = request.leader_commit, request.term


def pass_barriers(state: State) -> None:
    """Report and remove each catch-up barrier whose required entries are now committed locally."""
    passed = [key for key, barrier in state.barriers.items() if _is_passed(state, barrier)]
    for key in passed:
        del state.barriers[key]
        state.out.passed_barriers.append(Passed(key, state.commit_index))


def has_committed_as_leader(state: State) -> bool:
    """Return whether this server is the leader, and has committed an entry of its own term.

    Only then does its commit index cover everything that earlier leaders have committed (paper §8).
    """
    return state.leadership is not None and _has_committed_since(state, state.leadership.term)


def awaits_replacement(state: State) -> bool:
    """Return whether this server is waiting to replace a member that lost its storage.

    In that case, the committed configuration still lists this node under its old storage id.
    """
    if not state.options.replace_lost_disks or state.configurations is None or not state.commit_index:
        return False
    named = state.configurations.at(state.commit_index).servers
    return any(server.node_id == state.me.node_id and server != state.me for server in named)


def _is_passed(state: State, barrier: Barrier) -> bool:
    if state.leadership is not None:
        return has_committed_as_leader(state)
    if barrier.target is None or awaits_replacement(state):
        return False
    index, term = barrier.target
    return state.commit_index >= index and _has_committed_since(state, term)


def _has_committed_since(state: State, term: Term) -> bool:
    """Return whether this server has committed an entry from `term` or later."""
    committed = state.log.term_at(state.commit_index)
    return committed is not None and committed >= term
