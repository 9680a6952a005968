"""Encodes and decodes the payloads of records as msgpack: changes, segment headers and snapshot headers. Pure.

storage.md lists the fields. A tuple becomes an array with the fields in the order of its class.
"""

from __future__ import annotations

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
from casty.storage.refusals import UnsupportedFormatError
from casty.storage.replayed_state import Change

FORMAT = 5
"""The version of the files. Raise it if two versions of Casty would misread each other's records, commands or
snapshots."""


class SegmentHeader(NamedTuple):
    """The first record of a segment: its owner, and the store's metadata after all earlier segments."""

    format: int
    node_id: NodeId
    store_id: StoreId
    number: int
    previous_checksum: int
    """The checksum of the last record in the segment before; 0 in the first segment."""
    hard_state: HardState
    snapshot: Snapshot | None
    base: LogBase
    last_index: Index
    revision: int
    """How many records of changes all earlier segments had."""
    peers: Sequence[PeerRevision]
    boots: Sequence[Boot]
    """The latest boots, newest first."""


class SnapshotHeader(NamedTuple):
    """The first record of a snapshot file. The snapshot's data follows it."""

    format: int
    snapshot: Snapshot


def pack(value: Sequence[Change] | SegmentHeader | SnapshotHeader) -> bytes:
    """The payload of a record."""
    return msgpack.packb(value, default=_fields_of)


def pack_snapshot_header(header: SnapshotHeader) -> bytes:
    """The payload of the first record of a snapshot file, with size and checksum in 9 and 5 bytes.

    Its length is then known before them, so that the data can be written first.
    """
    *fields, size, checksum = header.snapshot
    start = msgpack.packb([header.format, [*fields, 0, 0]])[:-2]
    return start + b"\xcf" + size.to_bytes(8) + b"\xce" + checksum.to_bytes(4)


def unpack_changes(payload: memoryview) -> list[Change]:
    """The changes in one record. Raises ValueError for any other payload."""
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
        raise ValueError(f"not the changes of a write: {error}") from error


def unpack_segment_header(payload: memoryview) -> SegmentHeader:
    """The header of a segment. Raises UnsupportedFormatError, and ValueError for another payload."""
    try:
        version, *fields = _unpack(payload)
        _check_format(version)
        node_id, store_id, number, previous_checksum, hard_state, snapshot, base, last_index, *rest = fields
        state, log_base = _hard_state(hard_state), LogBase(*base)
        ref = None if snapshot is None else _snapshot_ref(snapshot)
        revision, peers, boots = rest
        known, starts = _peers(peers), tuple(Boot(*boot) for boot in boots)
    except TypeError as error:
        raise ValueError(f"not the header of a segment: {error}") from error
    sums = previous_checksum, state, ref, log_base, last_index, revision, known, starts
    return SegmentHeader(version, node_id, StoreId(store_id), number, *sums)


def unpack_snapshot_header(payload: memoryview) -> SnapshotHeader:
    """The header of a snapshot file. Raises UnsupportedFormatError, and ValueError for another payload."""
    try:
        version, *fields = _unpack(payload)
        _check_format(version)
        (ref,) = fields
        return SnapshotHeader(version, _snapshot_ref(ref))
    except TypeError as error:
        raise ValueError(f"not the header of a snapshot: {error}") from error


_KINDS = {kind.value: kind for kind in EntryKind}


def _unpack(payload: memoryview) -> Any:
    """The decoded payload. The callers check its content. Errors of msgpack are ValueErrors."""
    return msgpack.unpackb(payload, use_list=False)


def _check_format(version: object) -> None:
    if not isinstance(version, int):
        raise TypeError(f"format is {version!r:.100}; expected a number")
    if version != FORMAT:
        raise UnsupportedFormatError(version, FORMAT)


def _fields_of(value: object) -> tuple[object, ...]:
    match value:
        case LogBase(index, term):
            return index, term
        case _:
            raise TypeError(f"{value!r:.100} cannot be stored")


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
