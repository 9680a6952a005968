"""Makes a directory of a new cluster from what is left of an old one, or from a backup (spec RESTORE-1).

The new log continues above every index that the old cluster can have reached. So fencing tokens rise, and no
stamp repeats.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import chain
from pathlib import Path

from casty.base import platform
from casty.log.apply.snapshot_format import SnapshotData
from casty.log.entries import as_recovered
from casty.raft.configuration import decode_configuration
from casty.raft.types import (
    ClusterId,
    Configuration,
    Entry,
    HardState,
    Index,
    NodeId,
    ServerId,
    Snapshot,
    Term,
    Write,
)
from casty.storage.files import FileStorage

ANCESTORS_BYTES_MAX = 32 * 16
"""A cluster remembers 32 ancestors, which fit a hello."""

INDEXES_PER_SECOND = 1_000_000
"""No cluster appends entries faster. So the clock, in microseconds since 1970, is above every index."""


def begin_new_cluster(
    place: Path,
    node_id: NodeId,
    term: Term,
    snapshot: Snapshot | None,
    chunks: Iterable[bytes],
    log: Iterable[Sequence[Entry]],
) -> ClusterId:
    """Writes a directory whose node is the only voter of a new cluster, with this state and log.

    `chunks` are the data of the snapshot. `log` yields the entries after it, or all without one, in parts that
    fit into memory. They are committed as soon as the node starts, because it is the only voter. The directory
    must be empty or missing. Returns the id of the new cluster. Raises UnusableStorageError and StorageError.
    """
    if snapshot is None:
        log = iter(log)
        head = next(log)
        log = chain([head], log)
        chunks = SnapshotData(None, None)  # the state before the first command
        snapshot = Snapshot(Index(0), head[0].term, (), decode_configuration(head[0].data))
    old, old_index = snapshot.configuration, snapshot.last_included_index
    index = Index(max(int(platform.current().time() * INDEXES_PER_SECOND), old_index + 1))
    cluster_id = ClusterId(platform.current().random.randbytes(16))
    store = FileStorage.open(place, node_id)
    try:
        me = (ServerId(node_id, store.load().store_id),)
        new = Configuration(cluster_id, me, ancestors=(old.cluster_id + old.ancestors)[:ANCESTORS_BYTES_MAX])
        moved = snapshot._replace(last_included_index=index, origin=me, configuration=new)
        store.write([Write(1, HardState(term), store.save_snapshot(moved, chunks))])
        count = 1
        for part in log:
            entries = tuple(as_recovered(Index(at), entry) for at, entry in enumerate(part, old_index + count))
            store.write([Write(1, first_index=Index(index + count), entries=entries)])
            count += len(part)
    finally:
        store.close()
    return cluster_id
