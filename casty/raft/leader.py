"""Leader behavior: start a term, replicate and commit entries, and step down on losing the quorum."""

from __future__ import annotations

from casty.raft.change import advance_change, replace_lost_servers
from casty.raft.configuration import configurations_in, encode_configuration
from casty.raft.events import LostData, Proposed, Role
from casty.raft.log import size_of
from casty.raft.messages import AppendEntriesRequest, AppendEntriesResponse
from casty.raft.notices import Leading, StepDownReason, SteppedDown
from casty.raft.old_entries import next_old_entries
from casty.raft.out_of_band import (
    needs_out_of_band_heartbeat,
    on_untracked_response,
    send_out_of_band_heartbeat,
)
from casty.raft.progress import InflightRequest, Mode, Progress
from casty.raft.quorum import quorum_of
from casty.raft.read_index import advance_reads
from casty.raft.replication_targets import refresh_followers
from casty.raft.roles import step_down
from casty.raft.snapshot import begin_transfer, on_heartbeat_answered, send_chunk
from casty.raft.state import Leadership, State
from casty.raft.transfer import advance_transfer
from casty.raft.types import (
    ClusterId,
    Configuration,
    Entry,
    EntryKind,
    Index,
    Millis,
    ServerId,
    Term,
)

BUSY_FACTOR = 3
"""A leader is busy if two commits occur within this multiple of `announce_ms`.

A busy leader waits that long before announcing its commit index, since new entries will probably carry it.
"""


def become_leader(state: State) -> None:
    """Become the leader and append a no-op (spec LEADER-2), which is sent immediately (spec LEADER-1).

    A cluster's first leader instead appends the initial configuration: the members that elected it
    (FORM-6).
    """
    state.role = Role.LEADER
    state.leader = state.me
    state.election_deadline = None
    heartbeat = Millis(state.now + state.options.heartbeat_ms)
    if state.configurations is None:
        members = state.hard.lock
        assert members, "only a formation elects a server without a log"
        configuration = Configuration(ClusterId(state.random.randbytes(16)), members)
        first = state.append(EntryKind.MEMBERS, encode_configuration(configuration))
        state.configurations = configurations_in(None, Index(1), state.log.between(Index(1), Index(1)))
    else:
        configuration = state.configurations.in_force
        first = state.append(EntryKind.NOOP, b"")
    quorum = quorum_of(configuration)
    leadership = state.leadership = Leadership(state.term, quorum, {}, heartbeat, first, is_steady=False)
    refresh_followers(state, leadership, first)
    state.notice(Leading(state.term))


def propose(state: State, event: Proposed) -> None:
    """Append a proposed entry to the log, or report that it was rejected."""
    proposal, data, kind = event
    leadership = state.leadership
    if leadership is None or leadership.transfer is not None:
        state.out.refused.append(proposal)
        return
    log = state.log
    first = max(Index(state.commit_index + 1), leadership.first_index)
    if log.size_of(first, log.last_index) > state.options.uncommitted_bytes_max:
        state.out.overloaded.append(proposal)
        return
    index = state.append(kind, data)
    state.proposals[index] = proposal


def on_heartbeat_due(state: State, leadership: Leadership) -> None:
    """Schedule a heartbeat to every follower (spec LEADER-1).

    Step down instead if a majority has stopped responding (spec LEADER-4), or if the local disk is stalled
    or too slow (spec LEADER-9, LEADER-11).
    """
    recent = state.now - 2 * state.options.election_ms
    heard = {server for server, progress in leadership.progress.items() if progress.contact > recent}
    if not leadership.quorum.reached({state.me, *heard}):
        state.notice(SteppedDown(state.term, StepDownReason.NO_MAJORITY))
        step_down(state)
        return
    if state.disk.has_stalled(state.now, state.options.stalled_ms_max):
        state.notice(SteppedDown(state.term, StepDownReason.DISK_STALLED))
        step_down(state)
        return
    if _is_overtaken(state, leadership):
        state.notice(SteppedDown(state.term, StepDownReason.DISK_OVERTAKEN))
        step_down(state)
        return
    leadership.heartbeat_deadline = Millis(state.now + state.options.heartbeat_ms)
    for progress in leadership.progress.values():
        progress.due = True
        progress.is_urgent = True
    refresh_followers(state, leadership, Index(state.log.last_index + 1))
    replace_lost_servers(state, leadership)


def _is_overtaken(state: State, leadership: Leadership) -> bool:
    """Return whether the leader's disk is persistently slower than its followers' disks (spec LEADER-11).

    This is the case when a quorum of followers has stayed ahead of the leader for two election timeouts.

    Those followers could commit without this leader, whose disk is delaying every command. A disk that is
    only a few writes behind soon reaches the recorded index, which restarts the measurement.
    """
    theirs = leadership.quorum.committed(_matches(leadership))
    if leadership.overtaken_at is None or state.disk.index >= leadership.overtaken_index:
        leadership.overtaken_index = theirs
        leadership.overtaken_at = state.now if theirs > state.disk.index else None
        return False
    timeout = 2 * state.options.election_ms
    return state.now - leadership.overtaken_at >= timeout


def flush(state: State, leadership: Leadership) -> None:
    """Send pending requests to the followers, with at most one batch of new entries for each.

    The commit index is normally sent along with new entries. If there are none to send in time, the
    follower gets the commit index in an empty request (spec COMMIT-7).
    """
    if not leadership.is_steady or leadership.change is not None or leadership.transfer is not None:
        advance_change(state, leadership)
        advance_transfer(state, leadership)
        if state.leadership is None:
            return  # this server is no longer a voter, and stepped down when its transfer failed
        members = state.configuration
        assert members is not None, "a leader has a log"
        leadership.is_steady = members.has_vote(state.me) and not members.outgoing and not members.newcomers
    if leadership.reads or leadership.read_round is not None:
        advance_reads(state, leadership)
    last_index = state.log.last_index
    commit_index = state.commit_index
    announces = leadership.announce_at is None or leadership.announce_at <= state.now
    announce_pending = False
    for progress in leadership.progress.values():
        if progress.server not in state.connected or progress.has_lost_data:
            continue
        commit_sent = progress.sent_commit >= commit_index
        has_all = progress.next > last_index and not progress.due and progress.mode is not Mode.SNAPSHOT
        if has_all and (commit_sent or not announces):  # after most events, most followers need nothing
            announce_pending = announce_pending or not commit_sent
        else:
            _flush_to(state, progress, announces=announces and not commit_sent)
        if progress.is_urgent:
            progress.is_urgent = False
            if needs_out_of_band_heartbeat(state, progress):
                send_out_of_band_heartbeat(state, progress)
    if not announce_pending:
        leadership.announce_at = None


def _may_send(state: State, progress: Progress) -> bool:
    """Return whether flow control allows sending the follower a request other than a heartbeat."""
    return not progress.probing and len(progress.inflight) < state.options.inflight_requests_max


def _flush_to(state: State, progress: Progress, *, announces: bool) -> None:
    log = state.log
    if progress.mode is not Mode.SNAPSHOT and progress.next <= log.base_index:
        begin_transfer(state, progress)
    if progress.mode is Mode.SNAPSHOT:
        send_chunk(state, progress)
        if progress.due:  # use previous index 0, because the follower's log ends before ours begins
            _send(state, progress, Index(0), ())
        return
    end = progress.sent if progress.is_leaving else log.last_index
    may_send = _may_send(state, progress)
    entries = _batch(state, progress) if progress.next <= end and may_send else ()
    if entries or progress.due or (announces and may_send):
        _send(state, progress, Index(progress.next - 1), entries)
        if entries and progress.next <= end and not progress.probing:
            state.out.has_more = True


def _batch(state: State, progress: Progress) -> tuple[Entry, ...]:
    """Return the follower's next entries, or none if too many bytes are in flight (LEADER-12).

    An entry that exceeds the limit is sent on its own.
    """
    log = state.log
    first = progress.next
    inflight_bytes = progress.inflight.size
    room = state.options.inflight_bytes_max - inflight_bytes
    if room <= 0:
        return ()
    if progress.loaded or first <= log.memory_base:
        return next_old_entries(state, progress, room)
    if inflight_bytes and log.size_of(first, first) > room:
        return ()
    return log.batch(first, min(room, state.options.batch_bytes_max))


def _send(state: State, progress: Progress, prev: Index, entries: tuple[Entry, ...]) -> None:
    prev_term = Term(0) if prev == 0 else state.log.term_at(prev)
    assert prev_term is not None, f"entry {prev} lies outside the log"
    seq = state.next_seq()
    last = Index(prev + len(entries))
    if not entries:
        size = 0
    elif prev >= state.log.memory_base:
        size = state.log.size_of(Index(prev + 1), last)
    else:
        size = sum(map(size_of, entries))
    progress.inflight.add(seq, InflightRequest(prev, last, size, progress.has(prev), state.commit_index))
    progress.due = False
    progress.sent_commit = state.commit_index
    if last > progress.sent:
        progress.sent = last
    if progress.mode is Mode.PROBE:
        progress.probing = True
    elif progress.mode is Mode.REPLICATE:
        progress.next = Index(last + 1)
    request = AppendEntriesRequest(state.hard.term, seq, prev, prev_term, state.commit_index, entries)
    state.send(progress.server, request)


def on_append_response(state: State, sender: ServerId, response: AppendEntriesResponse) -> None:
    """Update the follower's progress from an AppendEntries response, and advance the commit index."""
    progress = responder_progress(state, sender, response.request_term)
    if progress is None:
        return
    progress.answered = max(progress.answered, response.seq)
    flight = progress.inflight.get(response.seq)
    if flight is None:
        on_untracked_response(state, progress, response)
        return
    if response.match_index > flight.last:
        return
    if progress.transfer is not None:
        on_heartbeat_answered(state, progress.transfer, response.seq)
    if not response.success:
        if flight.prev_was_acked and _is_conflict(response, flight.prev):
            _report_lost_data(state, progress)
            return
        progress.contact = state.now
        _back_up(state, progress, flight, response)
        return
    progress.contact = state.now
    if progress.mode is Mode.PROBE:
        progress.replicate(response.seq, flight)
    if response.match_index >= flight.last:
        progress.inflight.remove(response.seq)
    if response.match_index > progress.match or response.match_index == state.log.last_index:
        progress.record_advance(state.now)
    progress.acked(response.match_index)
    progress.known_commit = max(progress.known_commit, min(flight.commit, response.match_index))
    if response.match_index > state.commit_index:
        advance_leader_commit(state)


def responder_progress(state: State, sender: ServerId, request_term: Term) -> Progress | None:
    """Return the responding follower's progress, or None if the response is stale (spec TERM-3, LEADER-7)."""
    leadership = state.leadership
    if leadership is None or request_term != leadership.term:
        return None
    progress = leadership.progress.get(sender)
    return None if progress is None or progress.has_lost_data else progress


def _is_conflict(response: AppendEntriesResponse, prev: Index) -> bool:
    """Return whether the follower's entry at `prev` is missing or has a different term."""
    return response.conflict_index is not None and response.conflict_index <= prev


def _report_lost_data(state: State, progress: Progress) -> None:
    """Report a follower that no longer has an entry it acknowledged (spec LEADER-10).

    Delayed messages cannot explain this: the entry was on the follower's disk, and only this leader changes
    that log during this term. The follower must be running on a stale copy of its data.
    """
    progress.lose()
    state.out.lost_data.append(LostData(progress.server, progress.boot_id, progress.acknowledged, state.term))


def _back_up(
    state: State, progress: Progress, flight: InflightRequest, response: AppendEntriesResponse
) -> None:
    """Lower a follower's next index after it rejects an AppendEntries request (spec LEADER-5).

    The index is not lowered if the entry preceding the request's entries is already known to match.
    """
    progress.inflight.remove(response.seq)
    if flight.prev <= progress.match:
        return
    guess = _next_probe_index(state, flight.prev, response)
    progress.probe(Index(max(progress.match + 1, min(guess, flight.prev))))


def _next_probe_index(state: State, prev: Index, response: AppendEntriesResponse) -> Index:
    """Return the log index to try next after a follower has rejected a request.

    Go back by a whole term if the response includes conflict hints, and by one entry otherwise.
    """
    if response.conflict_index is None:
        return prev
    if response.conflict_term is None:
        return response.conflict_index
    shared = state.log.last_index_up_to_term(response.conflict_term)
    if state.log.term_at(shared) == response.conflict_term:
        return Index(shared + 1)
    return response.conflict_index


def advance_leader_commit(state: State) -> None:
    """Commit the highest entry durable on a quorum, if it is from this term (spec COMMIT-1, COMMIT-2).

    Entries from earlier terms are never committed by counting replicas (paper §5.4.2, Figure 8).
    """
    leadership = state.leadership
    if leadership is None or state.commit_index == state.log.last_index:
        return
    reached = leadership.quorum.committed(_matches(leadership) | {state.me: state.disk.index})
    if reached <= state.commit_index or state.log.term_at(reached) != leadership.term:
        return
    state.commit_index = reached
    if leadership.announce_at is None:
        wait = state.options.announce_ms * (BUSY_FACTOR if state.now <= leadership.busy_until else 1)
        leadership.announce_at = Millis(state.now + wait)
    leadership.busy_until = Millis(state.now + BUSY_FACTOR * state.options.announce_ms)


def _matches(leadership: Leadership) -> dict[ServerId, Index]:
    """Return each follower's match index."""
    return {progress.server: progress.match for progress in leadership.progress.values()}
