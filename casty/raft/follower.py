"""How a follower handles its leader's requests, and AppendEntries in particular (paper §5.3, Figure 2)."""

from __future__ import annotations

from collections.abc import Sequence

from casty.raft.barrier import record_leader_commit
from casty.raft.configuration import configurations_in, decode_configuration
from casty.raft.install_snapshot import check_snapshot_request, on_snapshot_request
from casty.raft.membership import MembershipState, membership_state, sender_refusal, why_incompatible
from casty.raft.messages import AppendEntriesRequest, AppendEntriesResponse, InstallSnapshotRequest
from casty.raft.roles import accept_leader, adopt_term, restart_election_timer
from casty.raft.state import State
from casty.raft.types import Entry, EntryKind, Index, ServerId


def on_leader_request(
    state: State, sender: ServerId, request: AppendEntriesRequest | InstallSnapshotRequest, via: object
) -> None:
    """Validate a leader's request and dispatch it.

    The order matters: check the sender first (spec FORM-7, FORM-12), then the content, and then the term
    (TERM-1).
    """
    refusal = sender_refusal(state, sender)
    if refusal is not None:
        state.refuse(sender, via, "NOT_A_MEMBER", *refusal)
        return
    flaw = (
        _check_append_request(request)
        if isinstance(request, AppendEntriesRequest)
        else check_snapshot_request(request)
    )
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
    """Handle an AppendEntries RPC (Figure 2, receiver steps 1 to 5)."""
    if request.term < state.term or not accept_leader(state, sender, request, via):
        _reject(state, sender, request, via)
        return
    if not _has_previous(state, request):
        _reject_with_hint(state, sender, request, via)
    else:
        _append_entries(state, sender, request, via)
    if state.configurations is not None:  # a server without a log may still join a different cluster
        record_leader_commit(state, request, via)


def _check_append_request(request: AppendEntriesRequest) -> tuple[str, str] | None:
    """Validate an AppendEntries request (spec APPEND-9, FORM-8).

    Return the violated rule and a description of the problem, or None if the request is valid.
    """
    term = request.prev_log_term
    index = request.prev_log_index
    if index == 0 and term != 0:
        return "APPEND-9", f"index 0 with term {term}"
    for entry in request.entries:
        index = Index(index + 1)
        if not term <= entry.term <= request.term:
            return (
                "APPEND-9",
                f"entry {index} has term {entry.term}, but must have one from {term} to {request.term}",
            )
        is_later_command = entry.kind is EntryKind.COMMAND and index > 1
        wrong = None if is_later_command else _check_entry_data(index, entry)
        if wrong is not None:
            return "FORM-8", f"entry {index}: {wrong}"
        term = entry.term
    return None


def _check_entry_data(index: Index, entry: Entry) -> str | None:
    if entry.kind is EntryKind.NOOP and entry.data:
        return f"a no-op with {len(entry.data)} bytes of data"
    if index == 1 and entry.kind is not EntryKind.MEMBERS:
        return f"the first entry must be of kind members, not {entry.kind}"
    if entry.kind is EntryKind.MEMBERS:
        try:
            configuration = decode_configuration(entry.data)
        except ValueError as error:
            return str(error)
        if index == 1 and configuration.servers != frozenset(configuration.voters):
            return "the initial configuration must contain only voters"
    return None


def _has_previous(state: State, request: AppendEntriesRequest) -> bool:
    """Return whether the log matches the request's previous entry (Figure 2, step 2).

    Compacted entries always match: they are committed, so every leader has them (spec APPEND-2).
    """
    prev = request.prev_log_index
    if prev < state.log.base_index:
        return True
    return state.log.term_at(prev) == request.prev_log_term if prev > 0 else request.prev_log_term == 0


def _append_entries(state: State, sender: ServerId, request: AppendEntriesRequest, via: object) -> None:
    """Delete conflicting entries, append new ones and advance the commit index (Figure 2, steps 3 to 5)."""
    log = state.log
    end = Index(request.prev_log_index + len(request.entries))
    skip = max(0, log.base_index - request.prev_log_index)
    entries = request.entries[skip:]
    first = Index(request.prev_log_index + skip + 1)
    have = log.first_difference(first, entries)
    fresh = entries[have:]
    at = Index(first + have)
    if fresh:
        rejection = _check_new_entries(state, sender, request, at, fresh)
        if rejection is not None:
            state.refuse(sender, via, *rejection)
            _reject(state, sender, request, via)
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


def _check_new_entries(
    state: State, sender: ServerId, request: AppendEntriesRequest, at: Index, entries: Sequence[Entry]
) -> tuple[str, str, str] | None:
    """Check whether `entries` may be written to the log, starting at index `at`.

    Return None if so. Otherwise, return an error code, the violated rule and a reason.
    """
    if at <= state.commit_index:
        text = (
            f"entry {at} from the leader of term {request.term} differs from the one committed here "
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
                why = "its cluster has committed nothing, so it may never finish forming"
            if why is not None:
                return "BAD_FORMATION", "FORM-8", f"entry {index} is incompatible with {state.me}: {why}"
    return None


def _adopt_configurations(state: State, first: Index, entries: Sequence[Entry]) -> None:
    """Update the configurations after the log was replaced from index `first` on (spec MEMBERS-2)."""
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
    """Acknowledge the entries up to index `match` once they are durable (spec APPEND-8).

    With `at_once`, a follower whose disk is busy also sends an early response for the prefix that is
    already durable. It does so even if that prefix is the whole log, because an unrelated write such as a
    snapshot could delay the full response for a long time.

    The early response carries the durable term, which may be older than the request's. A request that
    introduced a new term gets no early response, because that term has yet to be written.
    """
    seq = request.seq
    if at_once and not state.disk.idle and state.disk.dirty_hard is None:
        part = min(match, state.disk.index)
        early = AppendEntriesResponse(state.disk.term, request.term, seq, True, part)
        state.send_at_once(sender, early, via)
    whole = AppendEntriesResponse(state.term, request.term, seq, True, match)
    state.send_gated(sender, whole, via)


def _reject(state: State, sender: ServerId, request: AppendEntriesRequest, via: object) -> None:
    no = AppendEntriesResponse(state.term, request.term, request.seq, False, Index(0))
    state.send_gated(sender, no, via)


def _reject_with_hint(state: State, sender: ServerId, request: AppendEntriesRequest, via: object) -> None:
    """Reject a request that failed the consistency check, with a hint for where to retry (paper §5.3).

    The hint is the first index of the conflicting term or, if the log is too short, the index after its
    end.
    """
    prev = request.prev_log_index
    term = state.log.term_at(prev)
    if prev <= state.commit_index:
        text = f"entry {prev} is committed here with term {term}, not {request.prev_log_term}"
        state.refuse(sender, via, "COMMITTED_CONFLICT", "APPEND-6", text)
        _reject(state, sender, request, via)
        return
    index = state.log.first_index_of_term_at(prev) if term is not None else Index(state.log.last_index + 1)
    no = AppendEntriesResponse(state.term, request.term, request.seq, False, Index(0), index, term)
    state.send_gated(sender, no, via)
