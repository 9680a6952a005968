"""How a follower receives a snapshot from its leader, and installs it (paper §7, Figure 13)."""

from casty.raft.configuration import Configurations
from casty.raft.membership import why_incompatible
from casty.raft.messages import InstallSnapshotRequest, InstallSnapshotResponse
from casty.raft.notices import InstallingSnapshot
from casty.raft.roles import on_leader_claim, restart_election_timer
from casty.raft.state import Incoming, State
from casty.raft.types import ConnectionHandle, Index, ServerId, Snapshot, SnapshotChunk


def check_snapshot_request(request: InstallSnapshotRequest) -> tuple[str, str] | None:
    """Validate an InstallSnapshot request (spec SNAP-10, SNAP-11).

    Return the violated rule and a description of the problem, or None if the request is valid.
    """
    if request.last_included_index == 0:
        return "SNAP-11", "a snapshot cannot end at index 0"
    if request.last_included_term > request.term:
        return "SNAP-10", f"snapshot term {request.last_included_term} exceeds request term {request.term}"
    return None


def on_snapshot_request(
    state: State, sender: ServerId, request: InstallSnapshotRequest, via: ConnectionHandle
) -> None:
    """Handle an InstallSnapshot RPC (Figure 13, receiver steps 1 to 8)."""
    if request.term < state.term:
        _answer_snapshot(state, sender, request, via, offset=0, installed=False)
        return
    on_leader_claim(state, sender, via)
    if state.leader != sender:
        _answer_snapshot(state, sender, request, via, offset=0, installed=False)
        return
    why = why_incompatible(state, sender, request.members, request.configuration)
    if why is not None:
        state.refuse(sender, via, "BAD_FORMATION", "FORM-8", f"{state.me} rejects the snapshot: {why}")
        _answer_snapshot(state, sender, request, via, offset=0, installed=False)
        return
    # A delayed snapshot may be older than what we have. Installing it would move the commit index backwards,
    # and could discard the committed entries that follow it (spec SNAP-7).
    if request.last_included_index <= state.commit_index:
        state.drop_incoming()
        _answer_snapshot(state, sender, request, via, offset=request.size, installed=True)
        return
    _assemble(state, sender, request, via)


def _assemble(state: State, sender: ServerId, request: InstallSnapshotRequest, via: ConnectionHandle) -> None:
    """Accept a snapshot's chunks in offset order (Figure 13, steps 2 to 4; spec SNAP-2)."""
    if request.size > state.options.snapshot_bytes_max:
        state.drop_incoming()
        text = (
            f"a snapshot of {request.size:,} bytes is too large; the limit is "
            f"{state.options.snapshot_bytes_max:,}"
        )
        state.refuse(sender, via, "BAD_SNAPSHOT", "SNAP-3", text)
        _answer_snapshot(state, sender, request, via, offset=0, installed=False)
        return
    snapshot = Snapshot(
        request.last_included_index,
        request.last_included_term,
        request.members,
        request.configuration,
        request.size,
        request.checksum,
    )
    incoming = state.incoming
    # The leader may have moved on to another snapshot, whose chunks would not fit those received so far.
    if incoming is None or incoming.snapshot != snapshot:
        incoming = state.incoming = Incoming(snapshot)
    if request.offset != incoming.size:
        _answer_snapshot(state, sender, request, via, offset=incoming.size, installed=False)
        return
    arrived = incoming.size + len(request.data)
    if arrived <= request.size:
        incoming.add(request.data)
    if arrived > request.size or (request.done and not incoming.is_whole):
        state.drop_incoming()
        text = f"the snapshot has the wrong size or checksum: received {arrived} of {request.size} bytes"
        state.refuse(sender, via, "BAD_SNAPSHOT", "SNAP-3", text)
        _answer_snapshot(state, sender, request, via, offset=0, installed=False)
        return
    state.disk.queue_chunk(SnapshotChunk(snapshot, request.offset, request.data))
    if request.done:
        _install(state, snapshot)
        state.incoming = None
    _answer_snapshot(state, sender, request, via, offset=incoming.size, installed=request.done)


def _install(state: State, snapshot: Snapshot) -> None:
    """Install a complete snapshot that extends past the commit index (Figure 13, steps 5 to 8)."""
    index, term, origin, configuration, size, _ = snapshot
    if state.log.term_at(index) == term:
        # The log has every entry that the snapshot covers, and we now know that they are committed. Keep the
        # log (step 6). We may have acknowledged the entries after the snapshot, so the leader counts on them.
        state.commit_index = index
        state.drop_incoming()
        return
    state.notice(InstallingSnapshot(index, size))
    state.retract_acknowledgments(Index(state.commit_index + 1))
    # The log ends before the snapshot, or conflicts with it. Discard all of it (step 7). Any entries after the
    # snapshot's index come from a deposed leader, and follow other entries than those in the snapshot. If we
    # kept them, two logs could share an entry yet differ before it, which the consistency check cannot detect.
    state.log.restart(index, term)
    state.disk.queue_log_replacement(snapshot)
    state.snapshot = state.restoring = snapshot
    state.commit_index = index
    # These proposals may have been committed, but the snapshot does not reveal their outcomes.
    state.out.uncertain_proposals.extend(state.proposals.values())
    state.proposals.clear()
    state.configurations = Configurations(origin, index, configuration)
    if state.election_deadline is None:
        restart_election_timer(state)


def _answer_snapshot(
    state: State,
    sender: ServerId,
    request: InstallSnapshotRequest,
    via: ConnectionHandle,
    *,
    offset: int,
    installed: bool,
) -> None:
    index = request.last_included_index
    answer = InstallSnapshotResponse(state.term, request.term, request.seq, index, offset, installed)
    # The leader takes `installed` as an acknowledgment of every entry up to `index`, so it waits for the disk.
    state.send_when_durable(sender, answer, via)
