"""Payloads for the snapshots that tests create, since a `Snapshot` holds only metadata."""

from zlib import crc32

from casty.raft.types import Snapshot
from casty.storage.api import Storage

DATA: dict[Snapshot, bytes] = {}


def with_data(snapshot: Snapshot, data: bytes) -> Snapshot:
    """Return a copy of `snapshot` with the size and checksum of `data`, and remember `data` as its payload."""
    made = snapshot._replace(size=len(data), checksum=crc32(data))
    DATA[made] = data
    return made


def save(store: Storage, snapshot: Snapshot) -> None:
    """Save a snapshot created by `with_data`, and check that the storage computes the same size and
    checksum.
    """
    assert store.save_snapshot(snapshot._replace(size=0, checksum=0), [DATA[snapshot]]) == snapshot
