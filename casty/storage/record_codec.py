"""Encodes and decodes the payloads of records as msgpack: changes, segment headers and snapshot headers. Pure.

storage.md lists the fields. A named tuple is encoded as an array of its fields, in declaration order.
"""

from collections.abc import Sequence
from typing import Any, NamedTuple

import msgpack

from casty.raft.types import (
    Boot,
    Configuration,
    Entry,
    EntryKind,
    HardState,
    Index,
    LogBase,
    Members,
    NodeId,
    PeerRevision,
    ServerId,
    Snapshot,
    StoreId,
)
from casty.storage.formats import FORMAT, OLDEST_FORMAT
from casty.storage.refusals import UnsupportedFormatError
from casty.storage.replayed_state import Change


class SegmentHeader(NamedTuple):
    """The first record of a log segment.

    It identifies the node that owns the log, and holds the metadata as of the end of the previous segment.
    """

    format: int
    node_id: NodeId
    store_id: StoreId
    number: int
    previous_checksum: int
    """The checksum of the previous segment's last record, or 0 in the first segment."""
    hard_state: HardState
    snapshot: Snapshot | None
    base: LogBase
    last_index: Index
    revision: int
    """The storage revision: the number of change records in all earlier segments."""
    peers: Sequence[PeerRevision]
    boots: Sequence[Boot]
    """The most recent server runs that used this data directory, newest first."""


class SnapshotHeader(NamedTuple):
    """The first record of a snapshot file. The snapshot's data follows it."""

    format: int
    snapshot: Snapshot


def pack(value: Sequence[Change] | SegmentHeader | SnapshotHeader) -> bytes:
    """Encode changes or a header as a record payload."""
    return msgpack.packb(value, default=_fields_of)


def pack_snapshot_header(header: SnapshotHeader) -> bytes:
    """Encode a snapshot header, using fixed-width integers for the size and checksum.

    The header's length is then known in advance, so the data after it can be written first.
    """
    *fields, size, checksum = header.snapshot
    start = msgpack.packb([header.format, [*fields, 0, 0]])[:-2]
    return start + b"\xcf" + size.to_bytes(8) + b"\xce" + checksum.to_bytes(4)


def unpack_changes(payload: memoryview) -> list[Change]:
    """Decode the changes in a record. Raise ValueError if the payload is malformed."""
    try:
        return [
            Change(
                None if hard_state is None else _hard_state(hard_state),
                None if snapshot is None else _snapshot_ref(snapshot),
                first_index,
                [Entry(term, _KINDS[kind], data) for term, kind, data in entries],
                None if base is None else LogBase(*base),
                None if peers is None else _peers(peers),
                boot_id,
            )
            for hard_state, snapshot, first_index, entries, base, peers, boot_id in _unpack(payload)
        ]
    except (TypeError, LookupError) as error:
        raise ValueError(f"malformed change record: {error}") from error


def unpack_segment_header(payload: memoryview) -> SegmentHeader:
    """Decode a segment header.

    Raise UnsupportedFormatError for an unknown format version, and ValueError for a malformed header.
    """
    try:
        version, *fields = _unpack(payload)
        _check_format(version)
        node_id, store_id, number, previous_checksum, hard_state, snapshot, base, last_index, *rest = fields
        state = _hard_state(hard_state)
        log_base = LogBase(*base)
        ref = None if snapshot is None else _snapshot_ref(snapshot)
        revision, peers, boots = rest
        known = _peers(peers)
        starts = tuple(Boot(*boot) for boot in boots)
    except TypeError as error:
        raise ValueError(f"malformed segment header: {error}") from error
    return SegmentHeader(
        version,
        node_id,
        StoreId(store_id),
        number,
        previous_checksum,
        state,
        ref,
        log_base,
        last_index,
        revision,
        known,
        starts,
    )


def unpack_snapshot_header(payload: memoryview) -> SnapshotHeader:
    """Decode a snapshot header.

    Raise UnsupportedFormatError for an unknown format version, and ValueError for a malformed header.
    """
    try:
        version, *fields = _unpack(payload)
        _check_format(version)
        (ref,) = fields
        return SnapshotHeader(version, _snapshot_ref(ref))
    except TypeError as error:
        raise ValueError(f"malformed snapshot header: {error}") from error


_KINDS = {kind.value: kind for kind in EntryKind}


def _unpack(payload: memoryview) -> Any:
    """Decode msgpack without validating its structure. Raise ValueError for invalid msgpack."""
    return msgpack.unpackb(payload, use_list=False)


def _check_format(version: object) -> None:
    if not isinstance(version, int):
        raise TypeError(f"the storage format version is {version!r:.100}; expected a number")
    if not OLDEST_FORMAT <= version <= FORMAT:
        raise UnsupportedFormatError(version, OLDEST_FORMAT, FORMAT)


def _fields_of(value: object) -> tuple[object, ...]:
    match value:
        case LogBase(index, term):
            return index, term
        case _:
            raise TypeError(f"{value!r:.100} cannot be stored in a log record")


def _hard_state(fields: tuple[Any, Any, Any]) -> HardState:
    term, voted_for, lock = fields
    return HardState(
        term,
        None if voted_for is None else ServerId(*voted_for),
        None if lock is None else _members(lock),
    )


def _peers(rows: tuple[tuple[Any, ...], ...]) -> tuple[PeerRevision, ...]:
    return tuple(PeerRevision(ServerId(*server), *fields) for server, *fields in rows)


def _snapshot_ref(fields: tuple[Any, ...]) -> Snapshot:
    index, term, origin, (cluster_id, *lists, ancestors), size, checksum = fields
    voters, outgoing, learners, newcomers = map(_members, lists)
    configuration = Configuration(cluster_id, voters, outgoing, learners, newcomers, ancestors)
    return Snapshot(index, term, _members(origin), configuration, size, checksum)


def _members(rows: tuple[tuple[NodeId, StoreId], ...]) -> Members:
    return tuple(ServerId(*server) for server in rows)
