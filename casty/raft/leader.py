"""Leader behavior: start a term, replicate and commit entries, and step down on losing the quorum."""

from casty.raft.change import advance_change, replace_lost_servers
from casty.raft.configuration import configurations_in, encode_configuration
from casty.raft.events import LostData, Proposed, Role
from casty.raft.log import size_of
from casty.raft.messages import AppendEntriesRequest, AppendEntriesResponse
from casty.raft.notices import Leading, StepDownReason, SteppedDown
from casty.raft.old_entries import take_old_entries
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
        # The no-op (paper §8). Entries of earlier terms commit only along with one of this term. Without it,
        # they would stay uncommitted until the next command arrived, and every read would wait for that too.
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
        state.out.refused_not_leader.append(proposal)
        return
    log = state.log
    first = max(Index(state.commit_index + 1), leadership.first_index)
    if log.size_of(first, log.last_index) > state.options.uncommitted_bytes_max:
        state.out.refused_overloaded.append(proposal)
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
    # A leader that can send but not receive commits nothing, yet its heartbeats would keep the followers from
    # electing another. One that is cut off entirely would keep its clients waiting (thesis §6.2).
    if not leadership.quorum.reached({state.me, *heard}):
        state.notice(SteppedDown(state.term, StepDownReason.NO_MAJORITY))
        step_down(state)
        return
    if state.disk.has_stalled(state.now, state.options.stalled_ms_max):
        state.notice(SteppedDown(state.term, StepDownReason.DISK_STALLED))
        step_down(state)
        return
    _measure_disk_lag(state, leadership)
    if _is_overtaken(state, leadership):
        state.notice(SteppedDown(state.term, StepDownReason.DISK_OVERTAKEN))
        step_down(state)
        return
    leadership.heartbeat_deadline = Millis(state.now + state.options.heartbeat_ms)
    for progress in leadership.progress.values():
        progress.is_heartbeat_due = True
        progress.is_urgent = True
    refresh_followers(state, leadership, Index(state.log.last_index + 1))
    replace_lost_servers(state, leadership)


def _measure_disk_lag(state: State, leadership: Leadership) -> None:
    """Measure how long the leader's disk takes to reach an index that a quorum of followers has written.

    A disk that is only a few writes behind soon reaches that index, which starts a new measurement.
    """
    if leadership.overtaken_at is None or state.disk.index >= leadership.overtaken_index:
        followers_index = leadership.quorum.highest_replicated(_matches(leadership))
        leadership.overtaken_index = followers_index
        leadership.overtaken_at = state.now if followers_index > state.disk.index else None


def _is_overtaken(state: State, leadership: Leadership) -> bool:
    """Return whether a quorum of followers has been ahead of the leader's disk for two election timeouts.

    Those followers could commit without this leader, whose disk is delaying every command (spec LEADER-11).
    """
    timeout = 2 * state.options.election_ms
    return leadership.overtaken_at is not None and state.now - leadership.overtaken_at >= timeout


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
    if leadership.queued_reads or leadership.read_round is not None:
        advance_reads(state, leadership)
    last_index = state.log.last_index
    commit_index = state.commit_index
    announces = leadership.announce_at is None or leadership.announce_at <= state.now
    announce_pending = False
    for progress in leadership.progress.values():
        if progress.server not in state.connected or progress.has_lost_data:
            continue
        commit_sent = progress.sent_commit >= commit_index
        is_all_sent = (
            progress.next > last_index and not progress.is_heartbeat_due and progress.mode is not Mode.SNAPSHOT
        )
        if is_all_sent and (commit_sent or not announces):  # after most events, most followers need nothing
            announce_pending = announce_pending or not commit_sent
        else:
            _flush_to(state, progress, announces=announces and not commit_sent)
        if progress.is_urgent:
            progress.is_urgent = False
            if needs_out_of_band_heartbeat(state, progress):
                send_out_of_band_heartbeat(state, progress)
    if not announce_pending:
        leadership.announce_at = None


def on_commit_awaited(state: State, server: ServerId) -> None:
    """Let the next flush send the commit index to one follower, if it lacks it and flow control allows that."""
    progress = state.leadership.progress.get(server) if state.leadership is not None else None
    if progress is not None and progress.sent_commit < state.commit_index and _may_send(state, progress):
        progress.is_heartbeat_due = True


def _may_send(state: State, progress: Progress) -> bool:
    """Return whether flow control allows sending the follower a request other than a heartbeat."""
    return not progress.probing and len(progress.inflight) < state.options.inflight_requests_max


def _flush_to(state: State, progress: Progress, *, announces: bool) -> None:
    log = state.log
    if progress.mode is not Mode.SNAPSHOT and progress.next <= log.base_index:
        begin_transfer(state, progress)
    if progress.mode is Mode.SNAPSHOT:
        send_chunk(state, progress)
        if progress.is_heartbeat_due:
            # Use previous index 0, which matches every log. The entries that the follower needs are compacted.
            _send(state, progress, Index(0), ())
        return
    end = progress.sent if progress.is_leaving else log.last_index
    may_send = _may_send(state, progress)
    entries = _take_batch(state, progress) if progress.next <= end and may_send else ()
    if entries or progress.is_heartbeat_due or (announces and may_send):
        _send(state, progress, Index(progress.next - 1), entries)
        if entries and progress.next <= end and not progress.probing:
            state.out.has_more = True


def _take_batch(state: State, progress: Progress) -> tuple[Entry, ...]:
    """Take the follower's next entries for sending, or none if too many bytes are in flight (LEADER-12).

    An entry that exceeds the limit is sent on its own. Entries that are only on disk must be loaded first.
    """
    log = state.log
    first = progress.next
    inflight_bytes = progress.inflight.size
    bytes_allowed = state.options.inflight_bytes_max - inflight_bytes
    if bytes_allowed <= 0:
        return ()
    if progress.loaded or first <= log.memory_base:
        return take_old_entries(state, progress, bytes_allowed)
    if inflight_bytes and log.size_of(first, first) > bytes_allowed:
        return ()
    return log.batch(first, min(bytes_allowed, state.options.batch_bytes_max))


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
    inflight = InflightRequest(prev, last, size, progress.has_acknowledged(prev), state.commit_index)
    progress.inflight.add(seq, inflight)
    progress.is_heartbeat_due = False
    progress.sent_commit = state.commit_index
    if last > progress.sent:
        progress.sent = last
    if progress.mode is Mode.PROBE:
        progress.probing = True
    elif progress.mode is Mode.REPLICATE:
        progress.next = Index(last + 1)  # `match` waits for the response, because the request may be lost
    request = AppendEntriesRequest(state.hard.term, seq, prev, prev_term, state.commit_index, entries)
    state.send(progress.server, request)


def on_append_response(state: State, sender: ServerId, response: AppendEntriesResponse) -> None:
    """Update the follower's progress from an AppendEntries response, and advance the commit index."""
    progress = responder_progress(state, sender, response.request_term)
    if progress is None:
        return
    progress.answered_seq = max(progress.answered_seq, response.seq)
    request = progress.inflight.get(response.seq)
    if request is None:
        on_untracked_response(state, progress, response)
        return
    if response.match_index > request.last:
        return  # the request cannot have verified later entries, so they must not count toward a commit
    if progress.transfer is not None:
        on_heartbeat_answered(state, progress.transfer, response.seq)
    if not response.success:
        if request.prev_was_acked and _is_conflict(response, request.prev):
            _report_lost_data(state, progress)
            return
        progress.contact = state.now
        _back_up(state, progress, request, response)
        return
    progress.contact = state.now
    if response.term < state.term:
        # This early response (spec APPEND-8) shows only that the follower is alive. It has not synced this
        # term, so after a crash it could rightly let an older leader overwrite the entries. If they counted as
        # acknowledged, this leader would then accuse it of having lost data.
        return
    if progress.mode is Mode.PROBE:
        progress.replicate(response.seq, request)
    if response.match_index >= request.last:
        progress.inflight.remove(response.seq)
    if response.match_index > progress.match or response.match_index == state.log.last_index:
        progress.record_advance(state.now)
    # Count what the follower reports, not what was sent: an early response covers only the durable part.
    progress.record_acknowledgment(response.match_index)
    progress.known_commit = max(progress.known_commit, min(request.commit, response.match_index))
    if response.match_index > state.commit_index:
        advance_leader_commit(state)


def responder_progress(state: State, sender: ServerId, request_term: Term) -> Progress | None:
    """Return the responding follower's progress, or None if the response is stale (spec TERM-3, LEADER-7)."""
    leadership = state.leadership
    # A stale response must not count (paper §5.1). This server may have led an earlier term too, and the logs
    # may have been overwritten since. An acknowledgment from that term is about other entries at the same
    # indexes, so counting it could commit entries that the follower does not have. The caller also checks
    # `seq`, but that alone would not do, because sequence numbers start over when this server restarts.
    if leadership is None or request_term != leadership.term:
        return None
    progress = leadership.progress.get(sender)
    return None if progress is None or progress.has_lost_data else progress


def _is_conflict(response: AppendEntriesResponse, prev: Index) -> bool:
    """Return whether the follower's entry at `prev` is missing or has a different term."""
    return response.conflict_index is not None and response.conflict_index <= prev


def _report_lost_data(state: State, progress: Progress) -> None:
    """Report a follower that no longer has an entry it acknowledged (spec LEADER-10).

    Delayed messages cannot explain this: the entry and this term were both on the follower's disk, so no
    older leader can have changed that log since. The follower must be running on a stale copy of its data.
    """
    progress.mark_data_lost()
    state.out.stale_members.append(
        LostData(progress.server, progress.boot_id, progress.acknowledged, state.term)
    )


def _back_up(
    state: State, progress: Progress, request: InflightRequest, response: AppendEntriesResponse
) -> None:
    """Lower a follower's next index after it rejects an AppendEntries request (spec LEADER-5).

    The index is not lowered if the entry preceding the request's entries is already known to match.
    """
    progress.inflight.remove(response.seq)
    if request.prev <= progress.match:
        return
    guess = _next_probe_index(state, request.prev, response)
    progress.probe(Index(max(progress.match + 1, min(guess, request.prev))))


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
    """Commit the highest entry durable on a quorum, if it is from this term (spec COMMIT-1, COMMIT-2)."""
    leadership = state.leadership
    if leadership is None or state.commit_index == state.log.last_index:
        return
    # The leader counts its disk, not its log in memory (thesis §10.2.1). Otherwise a crash could leave a
    # committed entry on too few servers, and a candidate without it could win.
    quorum_index = leadership.quorum.highest_replicated(_matches(leadership) | {state.me: state.disk.index})
    if quorum_index <= state.commit_index:
        return
    # Figure 8 (paper §5.4.2): an entry of an earlier term is not safe just because a majority has it. Suppose
    # that we lead term 4, and have copied an entry of term 2 to a majority. A server whose log ends in term 3
    # looks more up to date to those followers, so it could still win, and overwrite the entry. Once a majority
    # also has an entry of term 4, that server cannot win, and everything up to that entry is committed.
    if state.log.term_at(quorum_index) != leadership.term:
        return
    state.commit_index = quorum_index
    if leadership.announce_at is None:
        wait = state.options.announce_ms * (BUSY_FACTOR if state.now <= leadership.busy_until else 1)
        leadership.announce_at = Millis(state.now + wait)
    leadership.busy_until = Millis(state.now + BUSY_FACTOR * state.options.announce_ms)


def _matches(leadership: Leadership) -> dict[ServerId, Index]:
    """Return each follower's match index."""
    return {progress.server: progress.match for progress in leadership.progress.values()}
