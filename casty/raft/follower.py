"""How a follower handles its leader's requests, and AppendEntries in particular (paper §5.3, Figure 2)."""

from collections.abc import Sequence

from casty.raft.barrier import record_leader_commit
from casty.raft.configuration import configurations_in, decode_configuration
from casty.raft.install_snapshot import check_snapshot_request, on_snapshot_request
from casty.raft.membership import MembershipState, membership_state, sender_refusal, why_incompatible
from casty.raft.messages import AppendEntriesRequest, AppendEntriesResponse, InstallSnapshotRequest
from casty.raft.roles import adopt_term, on_leader_claim, restart_election_timer
from casty.raft.state import State
from casty.raft.types import ConnectionHandle, Entry, EntryKind, Index, ServerId, Term


def on_leader_request(
    state: State,
    sender: ServerId,
    request: AppendEntriesRequest | InstallSnapshotRequest,
    via: ConnectionHandle,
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


def on_commit_reported(state: State, index: Index, term: Term) -> None:
    """Commit the log up to `index`, if it holds the entry that the leader of `term` has committed there."""
    # Having an entry at that index is not enough: it may come from a deposed leader. If its term matches, so
    # does the whole log before it (paper §5.3; spec COMMIT-13).
    if index > state.commit_index and state.log.term_at(index) == term:
        state.commit_index = index


def _on_append_request(
    state: State, sender: ServerId, request: AppendEntriesRequest, via: ConnectionHandle
) -> None:
    """Handle an AppendEntries RPC (Figure 2, receiver steps 1 to 5)."""
    # A deposed leader may not know of its successor yet. Its entries could overwrite ones that the successor
    # has committed. The rejection carries our term, which makes it step down (paper §5.1).
    if request.term < state.term:
        _reject(state, sender, request, via)
        return
    on_leader_claim(state, sender, via)
    if state.leader != sender:
        _reject(state, sender, request, via)
        return
    if not _passes_consistency_check(state, request):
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
        problem = None if is_later_command else _check_entry_data(index, entry)
        if problem is not None:
            return "FORM-8", f"entry {index}: {problem}"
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


def _passes_consistency_check(state: State, request: AppendEntriesRequest) -> bool:
    """Return whether the log matches the request's previous entry (Figure 2, step 2).

    This is the consistency check (paper §5.3; spec APPEND-2). If that entry matches, so does the whole log
    before it, because every earlier append passed the same check.
    """
    prev = request.prev_log_index
    if prev < state.log.base_index:
        return True  # compacted entries are committed, so the leader has the same ones
    # Having an entry at that index is not enough: it may come from a deposed leader. We would then append
    # behind it, and later apply it as if the current leader had committed it.
    return state.log.term_at(prev) == request.prev_log_term if prev > 0 else request.prev_log_term == 0


def _append_entries(
    state: State, sender: ServerId, request: AppendEntriesRequest, via: ConnectionHandle
) -> None:
    """Delete conflicting entries, append new ones and advance the commit index (Figure 2, steps 3 to 5)."""
    log = state.log
    last_verified = Index(request.prev_log_index + len(request.entries))
    compacted_count = max(0, log.base_index - request.prev_log_index)
    entries = request.entries[compacted_count:]
    first = Index(request.prev_log_index + compacted_count + 1)
    # Truncate only at a conflict (paper §5.3). A delayed or duplicated request may hold only entries that we
    # already have. Cutting the log after them would delete later entries that we have acknowledged, and that
    # the leader may have committed because of that.
    matching_count = log.count_matching(first, entries)
    new_entries = entries[matching_count:]
    first_new = Index(first + matching_count)
    if new_entries:
        rejection = _check_new_entries(state, sender, request, first_new, new_entries)
        if rejection is not None:
            state.refuse(sender, via, *rejection)
            _reject(state, sender, request, via)
            return
        if first_new <= log.last_index:
            state.retract_acknowledgments(first_new)
        log.replace_from(first_new, new_entries)
        state.disk.queue_log_from(first_new)
        _adopt_configurations(state, first_new, new_entries)
    # This request proves that our log matches the leader's only up to `last_verified`. Later entries may be
    # left over from a deposed leader. Committing them would apply commands that the cluster never chose, and
    # acknowledging them would claim copies of the leader's entries that we do not have (Figure 2, step 5).
    verified_commit = min(request.leader_commit, last_verified)
    # A delayed request, or a new leader, can report less than we already know to be committed.
    state.commit_index = max(state.commit_index, verified_commit)
    if state.incoming is not None and state.incoming.snapshot.last_included_index <= state.commit_index:
        state.drop_incoming()  # the entries have arrived, so the snapshot is not needed
    _acknowledge(state, sender, request, via, last_verified, at_once=not new_entries)


def _check_new_entries(
    state: State, sender: ServerId, request: AppendEntriesRequest, first: Index, entries: Sequence[Entry]
) -> tuple[str, str, str] | None:
    """Check whether `entries` may be written to the log, starting at index `first`.

    Return None if so. Otherwise, return an error code, the violated rule and a reason.
    """
    # Every leader has all committed entries (paper §5.4.3), so this one is broken or has lost data. Obeying it
    # would replace an entry that may already have been applied.
    if first <= state.commit_index:
        text = (
            f"entry {first} from the leader of term {request.term} differs from the one committed here "
            f"(commit index {state.commit_index})"
        )
        return "COMMITTED_CONFLICT", "APPEND-6", text
    origin = state.configurations.origin if state.configurations is not None else ()
    for index, entry in enumerate(entries, first):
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
        # A configuration goes with its entry. Otherwise this server could campaign with a quorum that the
        # cluster never adopted (thesis §4.1).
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
    via: ConnectionHandle,
    match: Index,
    *,
    at_once: bool,
) -> None:
    """Acknowledge the entries up to index `match` once they are durable (spec APPEND-8).

    With `at_once`, a follower whose disk is busy also sends an early response for the prefix that is
    already durable, or the leader would take it for dead. The write that delays the full response need not
    be an entry: it can be a snapshot that takes a long time.

    The early response carries the durable term, which may be older than the request's. A request that
    introduced a new term gets no early response, because that term has yet to be written.
    """
    seq = request.seq
    if at_once and not state.disk.idle and state.disk.dirty_hard is None:
        durable_match = min(match, state.disk.index)
        early = AppendEntriesResponse(state.disk.term, request.term, seq, True, durable_match)
        state.send_at_once(sender, early, via)
    response = AppendEntriesResponse(state.term, request.term, seq, True, match)
    # Sync before answering (paper, Figure 2). The leader counts this response toward a commit. If we crashed
    # and lost the entries, they would be on too few servers, and a candidate without them could win.
    state.send_when_durable(sender, response, via)


def _reject(state: State, sender: ServerId, request: AppendEntriesRequest, via: ConnectionHandle) -> None:
    rejection = AppendEntriesResponse(state.term, request.term, request.seq, False, Index(0))
    state.send_when_durable(sender, rejection, via)


def _reject_with_hint(
    state: State, sender: ServerId, request: AppendEntriesRequest, via: ConnectionHandle
) -> None:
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
    rejection = AppendEntriesResponse(state.term, request.term, request.seq, False, Index(0), index, term)
    state.send_when_durable(sender, rejection, via)
