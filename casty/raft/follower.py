"""How a follower handles its leader's requests, and AppendEntries in particular (paper §5.3, Figure 2)."""

from __future__ import annotations

from collections.abc import Sequence

from casty.raft.barrier import hear_commit
from casty.raft.configuration import configurations_in, decode_configuration
from casty.raft.install_snapshot import flaw_in_snapshot_request, on_snapshot_request
from casty.raft.membership import MembershipState, membership_state, why_incompatible, why_unread
from casty.raft.messages import AppendEntriesRequest, AppendEntriesResponse, InstallSnapshotRequest
from casty.raft.roles import accept_leader, adopt_term, restart_election_timer
from casty.raft.state import State
from casty.raft.types import Entry, EntryKind, Index, ServerId


def on_leader_request(
    state: State, sender: ServerId, request: AppendEntriesRequest | InstallSnapshotRequest, via: object
) -> None:
    """Checks the sender (spec FORM-7, FORM-12), then the content, then the term (TERM-1)."""
    unread = why_unread(state, sender)
    if unread is not None:
        state.refuse(sender, via, "NOT_A_MEMBER", *unread)
        return
    flaw = _flaw(request) if isinstance(request, AppendEntriesRequest) else flaw_in_snapshot_request(request)
    if flaw is not None:
        state.refuse(sender, via, "BAD_PAYLOAD", *flaw)
        return
    if request.term > state.term:
        adopt_term(state, request.term)
    if isinstance(request, AppendEntriesRequest):
        _on_append_request(state, sender, request, via)
    else:
        on_snapshot_request(state, sender, request, via)


def _on_append_request(state: State, sender: ServerId, request: AppendEntriesRequest, via: object) -> None:
    """Figure 2, AppendEntries RPC, steps 1 to 5."""
    if request.term < state.term or not accept_leader(state, sender, request, via):
        _answer_no(state, sender, request, via)
        return
    if not _has_previous(state, request):
        _answer_conflict(state, sender, request, via)
    else:
        _take(state, sender, request, via)
    if state.configurations is not None:  # otherwise this may be another cluster than the one it will join
        hear_commit(state, request, via)


def _flaw(request: AppendEntriesRequest) -> tuple[str, str] | None:
    """The rule that the request breaks, and how; None if a leader may send it (spec APPEND-9, FORM-8)."""
    term, index = request.prev_log_term, request.prev_log_index
    if index == 0 and term != 0:
        return "APPEND-9", f"index 0 with term {term}"
    for entry in request.entries:
        index = Index(index + 1)
        if not term <= entry.term <= request.term:
            return (
                "APPEND-9",
                f"entry {index} has term {entry.term}, after {term} in a request of {request.term}",
            )
        is_later_command = entry.kind is EntryKind.COMMAND and index > 1
        wrong = None if is_later_command else _flaw_in_data(index, entry)
        if wrong is not None:
            return "FORM-8", f"entry {index}: {wrong}"
        term = entry.term
    return None


def _flaw_in_data(index: Index, entry: Entry) -> str | None:
    if entry.kind is EntryKind.NOOP and entry.data:
        return f"a no-op with {len(entry.data)} bytes of data"
    if index == 1 and entry.kind is not EntryKind.MEMBERS:
        return f"it is of kind {entry.kind}, but the first entry names the members"
    if entry.kind is EntryKind.MEMBERS:
        try:
            configuration = decode_configuration(entry.data)
        except ValueError as error:
            return str(error)
        if index == 1 and configuration.servers != frozenset(configuration.voters):
            return "the first members all vote"
    return None


def _has_previous(state: State, request: AppendEntriesRequest) -> bool:
    """Step 2. What the snapshot covers is committed, so every leader has it (spec APPEND-2)."""
    prev = request.prev_log_index
    if prev < state.log.base_index:
        return True
    return state.log.term_at(prev) == request.prev_log_term if prev > 0 else request.prev_log_term == 0


def _take(state: State, sender: ServerId, request: AppendEntriesRequest, via: object) -> None:
    """Steps 3 to 5, once the logs agree at the entry before the new ones."""
    log = state.log
    end = Index(request.prev_log_index + len(request.entries))
    skip = max(0, log.base_index - request.prev_log_index)
    entries = request.entries[skip:]
    first = Index(request.prev_log_index + skip + 1)
    have = log.first_difference(first, entries)
    fresh, at = entries[have:], Index(first + have)
    if fresh:
        rejection = _objection(state, sender, request, at, fresh)
        if rejection is not None:
            state.refuse(sender, via, *rejection)
            _answer_no(state, sender, request, via)
            return
        if at <= log.last_index:
            state.retract(at)
        log.replace_from(at, fresh)
        state.disk.log_changed_from(at)
        _adopt_configurations(state, at, fresh)
    state.commit_index = max(state.commit_index, min(request.leader_commit, end))
    if state.incoming is not None and state.incoming.snapshot.last_included_index <= state.commit_index:
        state.drop_incoming()  # the entries have arrived, so the snapshot is not needed
    _acknowledge(state, sender, request, via, end, at_once=not fresh)


def _objection(
    state: State, sender: ServerId, request: AppendEntriesRequest, at: Index, entries: Sequence[Entry]
) -> tuple[str, str, str] | None:
    """Code, rule and reason if the new entries, from `at` on, must be refused; None if not."""
    if at <= state.commit_index:
        text = (
            f"entry {at} of term {request.term}'s leader differs from the one committed here "
            f"(commit index {state.commit_index})"
        )
        return "COMMITTED_CONFLICT", "APPEND-6", text
    origin = state.configurations.origin if state.configurations is not None else ()
    for index, entry in enumerate(entries, at):
        if entry.kind is EntryKind.MEMBERS:
            configuration = decode_configuration(entry.data)
            origin = configuration.voters if index == 1 else origin
            why = why_incompatible(state, sender, origin, configuration)
            if why is None and membership_state(state) is MembershipState.FRESH and not request.leader_commit:
                why = "its cluster has committed nothing, so it may never exist"
            if why is not None:
                return "BAD_FORMATION", "FORM-8", f"entry {index} does not fit {state.me}: {why}"
    return None


def _adopt_configurations(state: State, first: Index, entries: Sequence[Entry]) -> None:
    """Replaces the configurations from `first` on, as the log was (spec MEMBERS-2)."""
    if first > 1 and state.configurations is not None:
        state.configurations.truncate(first)
        state.configurations.add(first, entries)
        return
    state.configurations = configurations_in(None, first, entries)
    if state.election_deadline is None:
        restart_election_timer(state)


def _acknowledge(
    state: State,
    sender: ServerId,
    request: AppendEntriesRequest,
    via: object,
    match: Index,
    *,
    at_once: bool,
) -> None:
    """Acknowledges up to `match` once that is durable, and at once what is durable already (spec APPEND-8).

    The early response is sent even if everything is durable, because the disk may be busy with something else
    for long, such as a snapshot. It carries the durable term, which may be older than the request's. There is
    no early response to a request that brought a new term, because the write of that term has only begun.
    """
    seq = request.seq
    if at_once and not state.disk.idle and state.disk.dirty_hard is None:
        part = min(match, state.disk.index)
        early = AppendEntriesResponse(state.disk.term, request.term, seq, True, part)
        state.send_at_once(sender, early, via)
    whole = AppendEntriesResponse(state.term, request.term, seq, True, match)
    state.send_gated(sender, whole, via)


def _answer_no(state: State, sender: ServerId, request: AppendEntriesRequest, via: object) -> None:
    no = AppendEntriesResponse(state.term, request.term, request.seq, False, Index(0))
    state.send_gated(sender, no, via)


def _answer_conflict(state: State, sender: ServerId, request: AppendEntriesRequest, via: object) -> None:
    """Refuses, with hints: the first index of the conflicting term, or the index after a log too short."""
    prev = request.prev_log_index
    term = state.log.term_at(prev)
    if prev <= state.commit_index:
        text = f"entry {prev} is committed here with term {term}, not {request.prev_log_term}"
        state.refuse(sender, via, "COMMITTED_CONFLICT", "APPEND-6", text)
        _answer_no(state, sender, request, via)
        return
    index = state.log.first_index_of_term_at(prev) if term is not None else Index(state.log.last_index + 1)
    no = AppendEntriesResponse(state.term, request.term, request.seq, False, Index(0), index, term)
    state.send_gated(sender, no, via)
