"""Membership changes by joint consensus, one at a time (paper §6; spec MEMBERS-7 to MEMBERS-9).

Each step is a configuration entry, which the leader appends once the previous one is committed:

1. Add the new servers as non-voting "newcomers" so that they can catch up. Skipped if there are none.
2. Enter the joint configuration (C_old,new), which requires majorities of both the old and the new voters.
3. Switch to the new voters alone (C_new).

A later leader that finds an unfinished change rolls it back from step 1, or completes it from step 2.
"""

from __future__ import annotations

import math

from casty.raft.configuration import MEMBERS_MAX, encode_configuration, sorted_members
from casty.raft.events import ChangeRequested, Outcome, Result
from casty.raft.notices import ChangeBegun, ChangeUndone
from casty.raft.quorum import quorum_of
from casty.raft.replication_targets import answered_after, refresh_followers
from casty.raft.state import Change, Leadership, Round, State
from casty.raft.types import Configuration, EntryKind, Members, Millis, ServerId

ABSENT_TIMEOUTS = 5
"""The number of election timeouts after which a server is considered lost.

The time counts from when a different server connected with the same node id, even if that was before this
leader's election. Otherwise, frequent elections could postpone the replacement forever.
"""


def on_change_requested(state: State, request: ChangeRequested) -> None:
    """Start a membership change, or reject it with a reason (spec MEMBERS-7)."""
    target = _check_busy(state) or _target(state, request)
    if isinstance(target, Outcome):
        state.out.outcomes.append(target._replace(key=request.key))
    else:
        _begin(state, Change(request.key, *target, Millis(state.now + request.timeout), request.timeout))


def _check_busy(state: State) -> Outcome | None:
    leadership = state.leadership
    configurations = state.configurations
    if leadership is None or configurations is None:
        reason = "this server is not the leader"
    elif leadership.change is not None or configurations.in_force.outgoing:
        reason = "another membership change is in progress"
    elif leadership.transfer is not None:
        reason = "a leadership transfer is in progress"
    elif not _is_settled(state, leadership):
        reason = "the leader has just been elected"
    else:
        return None
    return Outcome(None, Result.BUSY, reason)


def _is_settled(state: State, leadership: Leadership) -> bool:
    """Return whether both the latest configuration and an entry of this leader's term are committed."""
    assert state.configurations is not None, "a leader has a log"
    return (
        state.configurations.index <= state.commit_index
        and state.log.term_at(state.commit_index) == leadership.term
    )


def _target(state: State, request: ChangeRequested) -> tuple[Members, Members] | Outcome:
    """Return the voters and learners after the requested change, or an `Outcome` if it is rejected."""
    assert state.configuration is not None, "a leader has a log"
    voters = {server.node_id: server for server in state.configuration.voters}
    learners = {server.node_id: server for server in state.configuration.learners}
    reachable = {server.node_id: server for server in (*state.connected, state.me)}
    for node_id in request.remove:
        voters.pop(node_id, None)
        learners.pop(node_id, None)
    for wanted, others, node_ids in ((voters, learners, request.add), (learners, voters, request.learn)):
        for node_id in sorted(node_ids):
            server = reachable.get(node_id)
            if server is None:  # even a listed server may be about to return with new storage
                reason = f"{node_id} is not connected to the leader, {state.me.node_id}"
                return Outcome(None, Result.BUSY, reason)
            wanted[node_id] = server
            others.pop(node_id, None)
    if not 1 <= len(voters) <= MEMBERS_MAX or len(learners) > MEMBERS_MAX:
        reason = f"the cluster would have {len(voters)} voters and {len(learners)} learners"
        return Outcome(None, Result.REFUSED, reason)
    return sorted_members(voters.values()), sorted_members(learners.values())


def _begin(state: State, change: Change) -> None:
    leadership = state.leadership
    now = state.configuration
    assert leadership is not None, "only a leader changes the members"
    assert now is not None, "a leader has a log"
    leadership.change = change
    if (change.voters, change.learners) == (now.voters, now.learners):
        # Nothing to change, unless this leader has been deposed. Committing an entry proves that it has not.
        append_configuration(state, leadership, now._replace(newcomers=()))
        return
    added = set(change.voters) - set(now.voters)
    removed = set(now.voters) - set(change.voters)
    state.notice(ChangeBegun(sorted_members(added), sorted_members(removed)))
    newcomers = sorted_members(added - set(now.learners))
    if newcomers:
        append_configuration(state, leadership, now._replace(newcomers=newcomers))


def append_configuration(state: State, leadership: Leadership, configuration: Configuration) -> None:
    """Append a configuration entry, which takes effect immediately (spec MEMBERS-2)."""
    assert state.configurations is not None, "a leader has a log"
    index = state.append(EntryKind.MEMBERS, encode_configuration(configuration))
    state.configurations.add(index, (state.log.entry(index),))
    leadership.quorum = quorum_of(configuration)
    leadership.is_steady = False
    refresh_followers(state, leadership, index)


def advance_change(state: State, leadership: Leadership) -> None:
    """Advance a membership change once its previous step is committed (spec MEMBERS-7 to MEMBERS-9).

    The change pauses during a leadership transfer, because the target must catch up with the whole log.
    """
    configurations = state.configurations
    change = leadership.change
    assert configurations is not None, "a leader has a log"
    now = configurations.in_force
    is_idle = change is None and not now.outgoing and not now.newcomers
    if is_idle or leadership.transfer is not None or not _is_settled(state, leadership):
        return
    if now.outgoing:
        append_configuration(state, leadership, now._replace(outgoing=()))
    elif change is None:  # started by an earlier leader
        _undo(state, leadership, now)
    elif (change.voters, change.learners, ()) == (now.voters, now.learners, now.newcomers):
        leadership.change = None
        state.out.outcomes.append(Outcome(change.key, Result.DONE))
    elif (reason := _why_wait(state, leadership, change)) is None:
        outgoing = now.voters if change.voters != now.voters else ()
        append_configuration(
            state,
            leadership,
            now._replace(voters=change.voters, outgoing=outgoing, learners=change.learners, newcomers=()),
        )
    elif state.now >= change.deadline or _is_replaced(state, now.newcomers):
        leadership.change = None
        state.out.outcomes.append(Outcome(change.key, Result.REFUSED, reason))
        if now.newcomers:
            _undo(state, leadership, now)


def _is_replaced(state: State, newcomers: Members) -> bool:
    """Return whether a node that is being added has reconnected with a different storage id.

    The storage that was being brought up to date is then gone, so the change can never complete.
    """
    node_ids = {server.node_id for server in newcomers}
    return any(server.node_id in node_ids and server not in newcomers for server in state.connected)


def _undo(state: State, leadership: Leadership, now: Configuration) -> None:
    state.notice(ChangeUndone(now.newcomers))
    append_configuration(state, leadership, now._replace(newcomers=()))


def _why_wait(state: State, leadership: Leadership, change: Change) -> str | None:
    """Return why the joint configuration cannot be entered yet, or None if it can (spec MEMBERS-9).

    That step cannot be rolled back, so the added servers must have caught up, and both they and a majority
    of the new voters must be responding.
    """
    assert state.configuration is not None, "a leader has a log"
    added = set(change.voters) - {*state.configuration.voters, state.me}
    behind = [server for server in sorted(added) if not _has_caught_up(state, leadership, change, server)]
    for server in behind:
        if _record_progress(state, leadership, change, server):
            change.deadline = Millis(state.now + change.timeout)
    if behind:
        change.asked_at_seq = None
        return f"{', '.join(server.node_id for server in behind)} did not catch up in time"
    if change.asked_at_seq is None:
        change.asked_at_seq = state.seq
    recent = state.now - state.options.election_ms
    answering = {
        each.server
        for each in answered_after(state, leadership, change.asked_at_seq)
        if each.match and each.contact > recent and each.server in state.connected
    }
    quorum = quorum_of(Configuration(state.configuration.cluster_id, change.voters))
    if quorum.reached({state.me, *answering}) and added <= answering:
        return None
    silent = (server.node_id for server in change.voters if server not in answering and server != state.me)
    return f"too few of the new voters are reachable: no response from {', '.join(silent)}"


def _record_progress(state: State, leadership: Leadership, change: Change, server: ServerId) -> bool:
    """Record what a new server still lacks, and return whether that is less than ever before.

    Merely receiving data is not progress: a server that is slower than the log grows would never time out.
    """
    progress = leadership.progress.get(server)
    if progress is None:
        return False
    transfer = progress.transfer
    if transfer is not None and transfer.offset:
        left = transfer.snapshot.size - transfer.offset
        if left < change.bytes_left.get(server, math.inf):
            change.bytes_left[server] = left
            change.entries_left.pop(server, None)
            return True
    elif progress.match:
        left = state.log.last_index - progress.match
        if left < change.entries_left.get(server, math.inf):
            change.entries_left[server] = left
            return True
    return False


def _has_caught_up(state: State, leadership: Leadership, change: Change, server: ServerId) -> bool:
    """Return whether the server finished its latest catch-up round within an election timeout."""
    progress = leadership.progress.get(server)
    latest = change.rounds.get(server)
    if progress is None:
        return False
    oldest = state.now - state.options.election_ms
    if latest is None or (progress.match >= latest.end and latest.begin <= oldest):
        latest = change.rounds[server] = Round(state.now, state.log.last_index)
    return progress.match >= latest.end


def replace_lost_servers(state: State, leadership: Leadership) -> None:
    """Replace members that lost their storage and reconnected with a new storage id (spec MEMBERS-12)."""
    if not state.options.replace_lost_disks or leadership.change or not _is_settled(state, leadership):
        return
    now = state.configuration
    assert now is not None, "a leader has a log"
    if now.outgoing or now.newcomers or leadership.transfer is not None:
        return
    since = state.now - ABSENT_TIMEOUTS * state.options.election_ms
    present = {
        server.node_id: server
        for server in leadership.progress
        if server in state.connected and state.connected_at[server.node_id] <= since
    }
    voters, learners = (
        tuple(present.get(server.node_id, server) for server in servers)
        for servers in (now.voters, now.learners)
    )
    if (voters, learners) != (now.voters, now.learners):
        timeout = Millis(10 * ABSENT_TIMEOUTS * state.options.election_ms)
        _begin(state, Change(None, voters, learners, Millis(state.now + timeout), timeout))
