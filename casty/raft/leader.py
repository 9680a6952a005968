"""What a leader does: begins its term, replicates and commits entries, steps down without a majority."""

from __future__ import annotations

from casty.raft.change import advance_change, replace_lost_servers
from casty.raft.configuration import configurations_in, encode_configuration
from casty.raft.events import LostData, Proposed, Role
from casty.raft.followers import refresh_followers
from casty.raft.log import size_of
from casty.raft.messages import AppendEntriesRequest, AppendEntriesResponse
from casty.raft.notices import Leading, StepDownReason, SteppedDown
from casty.raft.old_entries import next_old_entries
from casty.raft.progress import InflightRequest, Mode, Progress
from casty.raft.quorum import quorum_of
from casty.raft.read_index import advance_reads
from casty.raft.roles import step_down
from casty.raft.snapshot import begin_transfer, send_chunk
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
"""A leader is busy if two commits lie within so many times `announce_ms`. Its commit index then waits as long,
because the next entries are likely to come."""


def become_leader(state: State) -> None:
    """Begins to lead: appends the term's no-op (spec LEADER-2), to be sent at once (spec LEADER-1).

    The first leader of a cluster appends the configuration instead, with the members that elected it (FORM-6).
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
    """Appends a command, or reports that it was not appended."""
    proposal, data, kind = event
    leadership = state.leadership
    if leadership is None or leadership.transfer is not None:
        state.out.refused.append(proposal)
        return
    log, first = state.log, max(Index(state.commit_index + 1), leadership.first_index)
    if log.size_of(first, log.last_index) > state.options.uncommitted_bytes_max:
        state.out.overloaded.append(proposal)
        return
    index = state.append(kind, data)
    state.proposals[index] = proposal


def on_heartbeat_due(state: State, leadership: Leadership) -> None:
    """Makes a heartbeat to every follower due (spec LEADER-1).

    Steps down instead if no majority answers (spec LEADER-4), or if this server's disk hangs or is too slow
    (spec LEADER-9, LEADER-11).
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
    refresh_followers(state, leadership, Index(state.log.last_index + 1))
    replace_lost_servers(state, leadership)


def _is_overtaken(state: State, leadership: Leadership) -> bool:
    """Whether a majority of the others has been ahead of this disk for two election timeouts (LEADER-11).

    They could commit without this server, which delays every command. A disk that is only a few writes behind
    reaches the index that is noted here, and the measurement starts again.
    """
    theirs = leadership.quorum.committed(_matches(leadership))
    if leadership.overtaken_at is None or state.disk.index >= leadership.overtaken_index:
        leadership.overtaken_index = theirs
        leadership.overtaken_at = state.now if theirs > state.disk.index else None
        return False
    timeout = 2 * state.options.election_ms
    return state.now - leadership.overtaken_at >= timeout


def flush(state: State, leadership: Leadership) -> None:
    """Sends each follower what it needs now: at most one request with new entries per call.

    If no entries carry the commit index to a follower in time, it gets a request for that alone (COMMIT-7).
    """
    if not leadership.is_steady or leadership.change is not None or leadership.transfer is not None:
        advance_change(state, leadership)
        advance_transfer(state, leadership)
        if state.leadership is None:
            return  # it no longer votes, and has given up to hand over
        members = state.configuration
        assert members is not None, "a leader has a log"
        leadership.is_steady = members.has_vote(state.me) and not members.outgoing and not members.newcomers
    if leadership.reads or leadership.read_round is not None:
        advance_reads(state, leadership)
    last_index, commit_index = state.log.last_index, state.commit_index
    announces = leadership.announce_at is None or leadership.announce_at <= state.now
    some_wait = False
    for progress in leadership.progress.values():
        if progress.server not in state.connected or progress.has_lost_data:
            continue
        is_told = progress.sent_commit >= commit_index
        has_all = progress.next > last_index and not progress.due and progress.mode is not Mode.SNAPSHOT
        if has_all and (is_told or not announces):  # after most events, most followers need nothing
            some_wait = some_wait or not is_told
        else:
            _flush_to(state, progress, announces=announces and not is_told)
    if not some_wait:
        leadership.announce_at = None


def _may_send(state: State, progress: Progress) -> bool:
    """Whether a request may be sent to it that is no heartbeat."""
    return not progress.probing and len(progress.inflight) < state.options.inflight_requests_max


def _flush_to(state: State, progress: Progress, *, announces: bool) -> None:
    log = state.log
    if progress.mode is not Mode.SNAPSHOT and progress.next <= log.base_index:
        begin_transfer(state, progress)
    if progress.mode is Mode.SNAPSHOT:
        send_chunk(state, progress)
        if progress.due:  # a heartbeat after index 0, because the follower's log ends before ours begins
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
    """The next entries to send; none if too many bytes are on their way already (LEADER-12).

    An entry larger than the limit is sent alone.
    """
    log, first, on_the_way = state.log, progress.next, progress.inflight.size
    room = state.options.inflight_bytes_max - on_the_way
    if room <= 0:
        return ()
    if progress.loaded or first <= log.memory_base:
        return next_old_entries(state, progress, room)
    if on_the_way and log.size_of(first, first) > room:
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
    progress.due, progress.sent_commit = False, state.commit_index
    if last > progress.sent:
        progress.sent = last
    if progress.mode is Mode.PROBE:
        progress.probing = True
    elif progress.mode is Mode.REPLICATE:
        progress.next = Index(last + 1)
    request = AppendEntriesRequest(state.hard.term, seq, prev, prev_term, state.commit_index, entries)
    state.send(progress.server, request)


def on_append_response(state: State, sender: ServerId, response: AppendEntriesResponse) -> None:
    """Notes how far the follower's log matches, and commits what a majority has."""
    progress = answering(state, sender, response.request_term)
    if progress is None:
        return
    progress.answered = max(progress.answered, response.seq)
    flight = progress.inflight.get(response.seq)
    if flight is None or response.match_index > flight.last:
        return
    if not response.success:
        if flight.is_sure and _is_conflict(response, flight.prev):
            _lose(state, progress)
            return
        progress.contact = state.now
        _back_up(state, progress, flight, response)
        return
    progress.contact = state.now
    if progress.mode is Mode.PROBE:
        progress.replicate(response.seq, flight)
    if response.match_index >= flight.last:
        progress.inflight.remove(response.seq)
    progress.acked(response.match_index)
    progress.told = max(progress.told, min(flight.commit, response.match_index))
    if response.match_index > state.commit_index:
        advance_leader_commit(state)


def answering(state: State, sender: ServerId, request_term: Term) -> Progress | None:
    """The progress of the follower that answered; None if the response is outdated (spec TERM-3, LEADER-7)."""
    leadership = state.leadership
    if leadership is None or request_term != leadership.term:
        return None
    progress = leadership.progress.get(sender)
    return None if progress is None or progress.has_lost_data else progress


def _is_conflict(response: AppendEntriesResponse, prev: Index) -> bool:
    """Whether the follower's log has another entry at `prev`, or none."""
    return response.conflict_index is not None and response.conflict_index <= prev


def _lose(state: State, progress: Progress) -> None:
    """Reports a follower that refused an entry although it had acknowledged it before (spec LEADER-10).

    Delayed messages cannot cause this. In this term only this leader changes the follower's log, and the entry
    was on the follower's disk; so it now has an older copy of its data.
    """
    progress.lose()
    state.out.lost_data.append(LostData(progress.server, progress.boot_id, progress.acknowledged, state.term))


def _back_up(
    state: State, progress: Progress, flight: InflightRequest, response: AppendEntriesResponse
) -> None:
    """Tries an earlier entry next (spec LEADER-5). Ignores the refusal of an entry that is known to match."""
    progress.inflight.remove(response.seq)
    if flight.prev <= progress.match:
        return
    guess = _guess(state, flight.prev, response)
    progress.probe(Index(max(progress.match + 1, min(guess, flight.prev))))


def _guess(state: State, prev: Index, response: AppendEntriesResponse) -> Index:
    """The next entry to try: with hints one term is skipped at a time, without them one entry."""
    if response.conflict_index is None:
        return prev
    if response.conflict_term is None:
        return response.conflict_index
    shared = state.log.last_index_up_to_term(response.conflict_term)
    if state.log.term_at(shared) == response.conflict_term:
        return Index(shared + 1)
    return response.conflict_index


def advance_leader_commit(state: State) -> None:
    """Commits what a majority has durably, if the last such entry is of this term (spec COMMIT-1, COMMIT-2)."""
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
    """How far each follower has this leader's log, durably."""
    return {progress.server: progress.match for progress in leadership.progress.values()}
