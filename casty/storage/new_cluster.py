"""Makes a directory of a new cluster from what is left of an old one, or from a backup (storage.md)."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from pathlib import Path

from casty.base import platform
from casty.raft.configuration import encode_configuration
from casty.raft.types import (
    ClusterId,
    Configuration,
    Entry,
    EntryKind,
    HardState,
    Index,
    NodeId,
    ServerId,
    Snapshot,
    Term,
    Write,
)
from casty.storage.files import FileStore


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
    fit into memory. What they
    contain is committed as soon as the node starts, because it is the only voter. The directory must be empty
    or missing. Returns the id of the new cluster. Raises UnusableStoreError and StorageError.
    """
    cluster_id = ClusterId(platform.current().random.randbytes(16))
    store = FileStore.open(place, node_id)
    try:
        me = (ServerId(node_id, store.load().store_id),)
        configuration = Configuration(cluster_id, me)
        first = Index(1)
        if snapshot is not None:
            first = Index(snapshot.last_included_index + 1)
            snapshot = store.save_snapshot(snapshot._replace(origin=me, configuration=configuration), chunks)
        store.write([Write(1, HardState(term), snapshot)])
        for part in log:
            entries = tuple(
                _of_new_cluster(index, entry, configuration) for index, entry in enumerate(part, first)
            )
            store.write([Write(1, first_index=first, entries=entries)])
            first = Index(first + len(part))
    finally:
        store.close()
    return cluster_id


def _of_new_cluster(index: int, entry: Entry, configuration: Configuration) -> Entry:
    """The same command. Entries about the old cluster's members say nothing about the new one."""
    if index == 1:
        return entry._replace(data=encode_configuration(configuration))
    return Entry(entry.term, EntryKind.NOOP, b"") if entry.kind is EntryKind.MEMBERS else entry
