"""Log compaction, and sending snapshots to followers (paper §7)."""

from casty.raft.events import LoadChunk
from casty.raft.messages import InstallSnapshotRequest, InstallSnapshotResponse
from casty.raft.notices import SendingSnapshot
from casty.raft.progress import LargeChunk, Mode, Progress, Transfer
from casty.raft.state import State
from casty.raft.types import Index, Snapshot


def on_snapshot_taken(
    state: State, snapshot: Snapshot, *, keeps_entries: bool, needed_from: Index | None
) -> None:
    """Adopt a snapshot that the application has saved, and compact the log (paper §7).

    A different snapshot at the same index replaces the current one. This is how a corrupt one is repaired.
    """
    index = snapshot.last_included_index
    if index < state.snapshot_index or index > state.delivered_index or snapshot == state.snapshot:
        return
    state.snapshot = snapshot
    sent = dict.fromkeys(transfer.snapshot for transfer in _transfers(state))
    state.disk.queue_snapshot(snapshot, kept=tuple(sent))
    state.log.compact(Index(_first_kept(state, snapshot, keeps_entries, needed_from) - 1))
    if state.configurations is not None:
        state.configurations.compact(index)


def on_erasure_requested(state: State, index: Index) -> None:
    """Make storage delete old files, by recording the latest snapshot again with no log entries before it.

    Transfers of snapshots older than `index` are restarted. Otherwise an unreachable follower would keep
    the old snapshot on the leader's disk indefinitely.
    """
    snapshot = state.snapshot
    if snapshot is None or snapshot.last_included_index < index:
        return
    for progress in state.leadership.progress.values() if state.leadership is not None else ():
        if progress.transfer is not None and progress.transfer.snapshot.last_included_index < index:
            progress.transfer = None
            progress.probe(progress.next)
    if state.incoming is not None and state.incoming.snapshot.last_included_index < index:
        state.drop_incoming()
    sent = dict.fromkeys(transfer.snapshot for transfer in _transfers(state))
    state.disk.queue_snapshot(snapshot, kept=tuple(sent))
    state.log.compact(Index(_first_kept(state, snapshot, keeps_entries=False, needed_from=None) - 1))


def _first_kept(state: State, snapshot: Snapshot, keeps_entries: bool, needed_from: Index | None) -> Index:
    """Return the first index to retain when compacting the log.

    Some entries covered by the snapshot are retained, so that a slightly lagging follower needs no
    snapshot: `kept_entries` of them. A longer log slows down every start, so further entries are retained only
    if a follower lacks them or `needed_from` asks for them, and only as many as fit in the snapshot's size.

    Entries that follow a snapshot being transferred are also retained, or its receiver would immediately
    need another snapshot and never catch up. They are discarded once they exceed both `kept_bytes_max` and
    twice that snapshot's size, because such a slow follower would never catch up anyway.
    """
    options = state.options
    log = state.log
    end = snapshot.last_included_index
    first = Index(end + 1)
    if options.kept_entries and keeps_entries:
        first = max(Index(end - options.kept_entries + 1), log.suffix_start(options.kept_bytes_max, end))
        needed = _needed_by_followers(state)
        if needed_from is not None:
            needed.append(needed_from)
        cheaper_than_snapshot = log.suffix_start(snapshot.size, end)
        first = min(first, max(min(needed, default=first), cheaper_than_snapshot))
    for transfer in _transfers(state):
        following = Index(transfer.snapshot.last_included_index + 1)
        bytes_max = max(options.kept_bytes_max, 2 * transfer.snapshot.size)
        if following >= log.suffix_start(bytes_max, end):
            first = min(first, following)
    return first


def _needed_by_followers(state: State) -> list[Index]:
    """Return the first index that each follower may lack, which is 1 until it responds in this term."""
    if state.leadership is None or state.configurations is None:
        return []
    members = state.configurations.in_force.servers
    followers = state.leadership.progress.values()
    return [Index(each.acknowledged + 1) for each in followers if each.server in members]


def _transfers(state: State) -> list[Transfer]:
    if state.leadership is None:
        return []
    return [each.transfer for each in state.leadership.progress.values() if each.transfer is not None]


def begin_transfer(state: State, progress: Progress) -> None:
    """Start sending a snapshot to a follower whose next entry has been compacted (spec SNAP-8).

    An interrupted transfer is resumed if the log still has every entry after its snapshot.
    """
    assert state.snapshot is not None, f"entry {progress.next} is neither in the log nor in a snapshot"
    earlier = progress.transfer
    usable = earlier is not None and earlier.snapshot.last_included_index >= state.log.base_index
    snapshot = earlier.snapshot if earlier is not None and usable else state.snapshot
    progress.probe(progress.next)
    progress.mode = Mode.SNAPSHOT
    progress.transfer = Transfer(snapshot)
    state.notice(SendingSnapshot(progress.server, snapshot.last_included_index))


def send_chunk(state: State, progress: Progress) -> None:
    """Load the next chunk to send, or resend the current one after two election timeouts without a response.

    A large chunk may take longer than that to arrive, and a copy would only delay the next one. Its timeout
    therefore begins in `on_heartbeat_answered` (spec SNAP-16).

    If the snapshot needs several chunks, the first request is empty and just asks how much of it the
    follower already has (spec SNAP-12).
    """
    transfer = progress.transfer
    assert transfer is not None, "a follower in mode SNAPSHOT has a transfer"
    if transfer.loading or transfer.large_chunk is not None:
        return
    timeout = 2 * state.options.election_ms
    if transfer.sent_at is not None and state.now - transfer.sent_at < timeout:
        return
    snapshot = transfer.snapshot
    offset = transfer.offset or 0
    bytes_max = state.options.chunk_bytes_max
    bytes_left = snapshot.size - offset
    if not bytes_left or (transfer.offset is None and bytes_left > bytes_max):
        _send(state, progress, transfer, offset, b"")
    else:
        transfer.loading = LoadChunk(progress.server, snapshot, offset, min(bytes_left, bytes_max))
        state.out.storage_reads.append(transfer.loading)


def on_chunk_loaded(state: State, load: LoadChunk, data: bytes | None) -> None:
    """Send a loaded chunk, unless the follower now needs a different one.

    Storage retains a snapshot while it is being sent (see `on_snapshot_taken`). If it is missing anyway,
    the transfer restarts with the latest snapshot.
    """
    progress = state.leadership.progress.get(load.to) if state.leadership is not None else None
    transfer = progress.transfer if progress is not None else None
    if progress is None or transfer is None or transfer.loading != load:
        return
    transfer.loading = None
    if data is None:
        progress.transfer = None
        progress.probe(progress.next)
    elif progress.mode is Mode.SNAPSHOT and load.offset == (transfer.offset or 0):
        _send(state, progress, transfer, load.offset, data)


def _send(state: State, progress: Progress, transfer: Transfer, offset: int, data: bytes) -> None:
    snapshot = transfer.snapshot
    seq = state.next_seq()
    transfer.sent_at = state.now
    transfer.seqs.add(seq)
    if len(data) > state.options.blocking_bytes:
        transfer.large_chunk = LargeChunk(seq, len(data))
    request = InstallSnapshotRequest(
        term=state.term,
        seq=seq,
        last_included_index=snapshot.last_included_index,
        last_included_term=snapshot.last_included_term,
        members=snapshot.origin,
        configuration=snapshot.configuration,
        size=snapshot.size,
        checksum=snapshot.checksum,
        offset=offset,
        data=data,
        done=offset + len(data) == snapshot.size,
    )
    state.send(progress.server, request)


def on_snapshot_response(state: State, progress: Progress, response: InstallSnapshotResponse) -> None:
    """Move on to the next chunk, or resume log replication if the snapshot is installed."""
    transfer = progress.transfer
    if transfer is None or response.seq not in transfer.seqs:
        return
    if response.last_included_index != transfer.snapshot.last_included_index:
        return
    progress.contact = state.now
    if response.installed:
        progress.record_advance(state.now)
        _continue_after(progress, transfer.snapshot.last_included_index)
    elif response.offset > transfer.snapshot.size:
        return
    elif transfer.offset is None or response.offset > transfer.offset:
        if transfer.offset is not None:  # the first response only says where to begin
            progress.record_advance(state.now)
        transfer.offset = response.offset
        transfer.sent_at = None
        transfer.large_chunk = None
    elif response.offset < transfer.offset:
        # The follower lost some chunks. Resend only after the timeout, so repeated losses cannot busy-loop.
        transfer.offset = response.offset


def on_heartbeat_answered(state: State, transfer: Transfer, seq: int) -> None:
    """Start the timeout of a large chunk if the heartbeat `seq` followed it on the same connection.

    The chunk is then no longer on its way (spec SNAP-16). It need not be lost, however: its own response may
    still be waiting for the follower's disk (APPEND-8).
    """
    if transfer.large_chunk is not None and transfer.large_chunk.seq < seq:
        transfer.large_chunk = None
        transfer.sent_at = state.now


def _continue_after(progress: Progress, index: Index) -> None:
    progress.record_acknowledgment(index)
    progress.probe(Index(progress.match + 1))
    progress.transfer = None
    progress.mode = Mode.REPLICATE
    progress.is_heartbeat_due = True
