"""Compacts the log after a snapshot, and sends snapshots to followers that need one (paper §7)."""

from __future__ import annotations

from casty.raft.events import LoadChunk
from casty.raft.messages import InstallSnapshotRequest, InstallSnapshotResponse
from casty.raft.notices import SendingSnapshot
from casty.raft.progress import Mode, Progress, Transfer
from casty.raft.state import State
from casty.raft.types import Index, Snapshot


def on_snapshot_taken(state: State, snapshot: Snapshot, *, keeps_entries: bool) -> None:
    """The application has saved its state after some entry: discards most of the log up to it (paper §7).

    A second snapshot of the same state replaces the first one, whose data was damaged.
    """
    index = snapshot.last_included_index
    if index < state.snapshot_index or index > state.delivered_index or snapshot == state.snapshot:
        return
    state.snapshot = snapshot
    sent = dict.fromkeys(transfer.snapshot for transfer in _transfers(state))
    state.disk.snapshot_changed(snapshot, kept=tuple(sent))
    state.log.compact(Index(_first_kept(state, snapshot, keeps_entries) - 1))
    if state.configurations is not None:
        state.configurations.compact(index)


def on_erasure_requested(state: State, index: Index) -> None:
    """Writes the latest snapshot again, without the entries behind it. The store then removes its older files.

    Transfers of a snapshot from before `index` begin again, because a follower that is away would keep it.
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
    state.disk.snapshot_changed(snapshot, kept=tuple(sent))
    state.log.compact(Index(_first_kept(state, snapshot, keeps_entries=False) - 1))


def _first_kept(state: State, snapshot: Snapshot, keeps_entries: bool) -> Index:
    """The first entry that stays in the log.

    The last entries that the snapshot covers stay, so that a follower that lacks only these needs no snapshot:
    `kept_entries`, or as many as take no more bytes than the snapshot. The entries after a snapshot in transfer
    stay, too. Otherwise the follower would need the next snapshot at once, and never catch up. Beyond twice the
    size of that snapshot they are discarded, because a link that is so slow would never catch up anyway.
    """
    options, log, end = state.options, state.log, snapshot.last_included_index
    first = Index(end + 1)
    if options.kept_entries and keeps_entries:
        few = max(Index(end - options.kept_entries + 1), log.begin_of_last(options.kept_bytes_max, end))
        first = min(few, log.begin_of_last(snapshot.size, end))
    for transfer in _transfers(state):
        following = Index(transfer.snapshot.last_included_index + 1)
        most = max(options.kept_bytes_max, 2 * transfer.snapshot.size)
        if following >= log.begin_of_last(most, end):
            first = min(first, following)
    return first


def _transfers(state: State) -> list[Transfer]:
    progress = state.leadership.progress.values() if state.leadership is not None else ()
    return [each.transfer for each in progress if each.transfer is not None]


def begin_transfer(state: State, progress: Progress) -> None:
    """Begins to send a snapshot, because the follower's next entry is discarded (spec SNAP-8).

    Continues an earlier transfer if the log still has all entries after that snapshot.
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
    """Loads the next chunk, to be sent, and repeats it if there is no answer for two election timeouts.

    If the snapshot needs several chunks, the first request is empty: it asks which part the follower already
    has (spec SNAP-12).
    """
    transfer = progress.transfer
    assert transfer is not None, "a follower in mode SNAPSHOT has a transfer"
    timeout = 2 * state.options.election_ms
    if transfer.loading or (transfer.sent_at is not None and state.now - transfer.sent_at < timeout):
        return
    snapshot, offset, most = transfer.snapshot, transfer.offset or 0, state.options.chunk_bytes_max
    left = snapshot.size - offset
    if not left or (transfer.offset is None and left > most):
        _send(state, progress, transfer, offset, b"")
    else:
        transfer.loading = LoadChunk(progress.server, snapshot, offset, min(left, most))
        state.out.loads.append(transfer.loading)


def on_chunk_loaded(state: State, load: LoadChunk, data: bytes | None) -> None:
    """Sends the chunk, unless the follower needs another one by now.

    The store keeps a snapshot as long as it is sent (see `on_snapshot_taken`). If it is missing anyway, the
    transfer begins again with the latest one.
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
    snapshot, seq = transfer.snapshot, state.next_seq()
    transfer.sent_at = state.now
    transfer.seqs.add(seq)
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
    """Continues with the next chunk, or with the entries after the snapshot."""
    transfer = progress.transfer
    if transfer is None or response.seq not in transfer.seqs:
        return
    if response.last_included_index != transfer.snapshot.last_included_index:
        return
    progress.contact = state.now
    if response.installed:
        _continue_after(progress, transfer.snapshot.last_included_index)
    elif response.offset > transfer.snapshot.size:
        return
    elif transfer.offset is None or response.offset > transfer.offset:
        transfer.offset, transfer.sent_at = response.offset, None
    elif response.offset < transfer.offset:
        # It lost a part. Sends again only after the timeout, so that repeated losses cause no busy loop.
        transfer.offset = response.offset


def _continue_after(progress: Progress, index: Index) -> None:
    progress.acked(index)
    progress.probe(Index(progress.match + 1))
    progress.transfer = None
    progress.mode = Mode.REPLICATE
    progress.due = True
