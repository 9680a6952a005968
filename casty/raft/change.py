"""Membership changes by joint consensus, one at a time (paper §6; spec MEMBERS-7 to MEMBERS-9).

Each step is a configuration entry, which the leader appends once the previous one is committed:

1. Add the new servers as non-voting "newcomers" so that they can catch up. Skipped if there are none.
2. Enter the joint configuration (C_old,new), which requires majorities of both the old and the new voters.
3. Switch to the new voters alone (C_new).

A later leader that finds an unfinished change rolls it back from step 1, or completes it from step 2.
"""

import math

from casty.raft.configuration import MEMBERS_MAX, encode_configuration, sorted_members
from casty.raft.events import ChangeRequested, Outcome, Result
from casty.raft.notices import ChangeBegun, ChangeUndone
from casty.raft.quorum import quorum_of
from casty.raft.replication_targets import answered_after, refresh_followers, request_heartbeats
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
        # One step at a time (paper §6). Until the joint configuration is committed, the old voters can still
        # elect a leader by themselves. If we went on to the new configuration, so could the new voters.
        state.configurations.index <= state.commit_index
        # An earlier leader may have left an uncommitted change on other servers, which would compete with ours.
        # Once an entry of this term is committed, only logs with that entry can win, and they lack that change.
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
    current = state.configuration
    assert leadership is not None, "only a leader changes the members"
    assert current is not None, "a leader has a log"
    leadership.change = change
    if (change.voters, change.learners) == (current.voters, current.learners):
        # Nothing to change, unless this leader has been deposed. Committing an entry proves that it has not.
        append_configuration(state, leadership, current._replace(newcomers=()))
        return
    added = set(change.voters) - set(current.voters)
    removed = set(current.voters) - set(change.voters)
    state.notice(ChangeBegun(sorted_members(added), sorted_members(removed)))
    newcomers = sorted_members(added - set(current.learners))
    if newcomers:
        append_configuration(state, leadership, current._replace(newcomers=newcomers))


def append_configuration(state: State, leadership: Leadership, configuration: Configuration) -> None:
    """Append a configuration entry, which takes effect immediately (spec MEMBERS-2)."""
    assert state.configurations is not None, "a leader has a log"
    index = state.append(EntryKind.MEMBERS, encode_configuration(configuration))
    state.configurations.add(index, (state.log.entry(index),))
    # A configuration is in force as soon as it is in the log, so its own quorum commits it (paper §6).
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
    current = configurations.in_force
    is_idle = change is None and not current.outgoing and not current.newcomers
    if is_idle or leadership.transfer is not None or not _is_settled(state, leadership):
        return
    if current.outgoing:
        append_configuration(state, leadership, current._replace(outgoing=()))
    elif change is None:  # started by an earlier leader
        _undo(state, leadership, current)
    elif (change.voters, change.learners, ()) == (current.voters, current.learners, current.newcomers):
        leadership.change = None
        state.out.outcomes.append(Outcome(change.key, Result.DONE))
    else:
        _enter_joint_consensus_when_ready(state, leadership, change, current)


def _enter_joint_consensus_when_ready(
    state: State, leadership: Leadership, change: Change, current: Configuration
) -> None:
    """Append the joint configuration if the new voters are ready, or roll back if they take too long."""
    _monitor_new_voters(state, leadership, change)
    reason = _why_wait(state, leadership, change)
    if reason is None:
        # The old voters stay for one step. A direct switch would let an old and a new majority with no server
        # in common each elect a leader (paper §6, Figure 10).
        outgoing = current.voters if change.voters != current.voters else ()
        joint = current._replace(
            voters=change.voters, outgoing=outgoing, learners=change.learners, newcomers=()
        )
        append_configuration(state, leadership, joint)
    elif state.now >= change.deadline or _is_replaced(state, current.newcomers):
        leadership.change = None
        state.out.outcomes.append(Outcome(change.key, Result.REFUSED, reason))
        if current.newcomers:
            _undo(state, leadership, current)


def _is_replaced(state: State, newcomers: Members) -> bool:
    """Return whether a node that is being added has reconnected with a different storage id.

    The storage that was being brought up to date is then gone, so the change can never complete.
    """
    node_ids = {server.node_id for server in newcomers}
    return any(server.node_id in node_ids and server not in newcomers for server in state.connected)


def _undo(state: State, leadership: Leadership, current: Configuration) -> None:
    state.notice(ChangeUndone(current.newcomers))
    append_configuration(state, leadership, current._replace(newcomers=()))


def _monitor_new_voters(state: State, leadership: Leadership, change: Change) -> None:
    """Track how the added servers catch up. Once they have, ask all followers for a sign of life."""
    added = _added_voters(state, change)
    for server in added:
        _start_round_if_needed(state, leadership, change, server)
    behind = [server for server in added if not _has_caught_up(leadership, change, server)]
    for server in behind:
        _record_progress(state, leadership, change, server)
    if behind:
        change.asked_at_seq = None
        return
    if change.asked_at_seq is None:
        change.asked_at_seq = state.seq
    request_heartbeats(state, leadership, change.asked_at_seq)


def _why_wait(state: State, leadership: Leadership, change: Change) -> str | None:
    """Return why the joint configuration cannot be entered yet, or None if it can (spec MEMBERS-9).

    That step cannot be rolled back, and nothing commits in it without a majority of the new voters. If they
    were dead or far behind, the cluster would stop (thesis §4.2.1). The added servers must therefore have
    caught up, and both they and a majority of the new voters must be responding.
    """
    assert state.configuration is not None, "a leader has a log"
    added = _added_voters(state, change)
    if change.asked_at_seq is None:
        behind = [server for server in added if not _has_caught_up(leadership, change, server)]
        return f"{', '.join(server.node_id for server in behind)} did not catch up in time"
    recent = state.now - state.options.election_ms
    answering = {
        each.server
        for each in answered_after(leadership, change.asked_at_seq)
        if each.match and each.contact > recent and each.server in state.connected
    }
    quorum = quorum_of(Configuration(state.configuration.cluster_id, change.voters))
    if quorum.reached({state.me, *answering}) and answering.issuperset(added):
        return None
    silent = (server.node_id for server in change.voters if server not in answering and server != state.me)
    return f"too few of the new voters are reachable: no response from {', '.join(silent)}"


def _added_voters(state: State, change: Change) -> list[ServerId]:
    """Return the servers, other than the leader, that the change turns into voters."""
    assert state.configuration is not None, "a leader has a log"
    return sorted(set(change.voters) - {*state.configuration.voters, state.me})


def _record_progress(state: State, leadership: Leadership, change: Change, server: ServerId) -> None:
    """Record what a new server still lacks, and extend the change's deadline if that is less than ever before.

    Merely receiving data is not progress: a server that is slower than the log grows would never time out.
    """
    progress = leadership.progress.get(server)
    if progress is None:
        return
    transfer = progress.transfer
    if transfer is not None and transfer.offset:
        remaining = transfer.snapshot.size - transfer.offset
        if remaining < change.bytes_left.get(server, math.inf):
            change.bytes_left[server] = remaining
            change.entries_left.pop(server, None)
            change.deadline = Millis(state.now + change.timeout)
    elif progress.match:
        remaining = state.log.last_index - progress.match
        if remaining < change.entries_left.get(server, math.inf):
            change.entries_left[server] = remaining
            change.deadline = Millis(state.now + change.timeout)


def _start_round_if_needed(state: State, leadership: Leadership, change: Change, server: ServerId) -> None:
    """Start a server's first catch-up round, or its next one (thesis §4.2.1).

    The next one starts if the last is finished, and began at least an election timeout ago.
    """
    progress = leadership.progress.get(server)
    if progress is None:
        return
    latest = change.rounds.get(server)
    oldest = state.now - state.options.election_ms
    if latest is None or (progress.match >= latest.end and latest.begin <= oldest):
        change.rounds[server] = Round(state.now, state.log.last_index)


def _has_caught_up(leadership: Leadership, change: Change, server: ServerId) -> bool:
    """Return whether the server has finished its latest catch-up round."""
    progress = leadership.progress.get(server)
    latest = change.rounds.get(server)
    if progress is None or latest is None:
        return False
    return progress.match >= latest.end


def replace_lost_servers(state: State, leadership: Leadership) -> None:
    """Replace members that lost their storage and reconnected with a new storage id (spec MEMBERS-12)."""
    if not state.options.replace_lost_disks or leadership.change or not _is_settled(state, leadership):
        return
    current = state.configuration
    assert current is not None, "a leader has a log"
    if current.outgoing or current.newcomers or leadership.transfer is not None:
        return
    since = state.now - ABSENT_TIMEOUTS * state.options.election_ms
    present = {
        server.node_id: server
        for server in leadership.progress
        if server in state.connected and state.connected_at[server.node_id] <= since
    }
    voters, learners = (
        tuple(present.get(server.node_id, server) for server in servers)
        for servers in (current.voters, current.learners)
    )
    if (voters, learners) != (current.voters, current.learners):
        timeout = Millis(10 * ABSENT_TIMEOUTS * state.options.election_ms)
        _begin(state, Change(None, voters, learners, Millis(state.now + timeout), timeout))
