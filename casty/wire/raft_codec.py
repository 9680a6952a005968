"""Convert Raft messages to and from frame payloads.

Decoding performs all stateless validation: field types, the member list, and the order of terms and entries.
Checks against the local log are left to `casty.raft`.
"""

from collections.abc import Iterator, Mapping
from itertools import pairwise
from typing import Any, Final, assert_never

from casty.base import _protocol as p
from casty.base.node_ids import NODE_ID_FORM, is_node_id
from casty.base.text import shown
from casty.errors import ProtocolError
from casty.raft.configuration import decode_configuration, encode_configuration
from casty.raft.messages import (
    AppendEntriesRequest,
    AppendEntriesResponse,
    InstallSnapshotRequest,
    InstallSnapshotResponse,
    Message,
    PreVoteRequest,
    PreVoteResponse,
    TimeoutNow,
    VoteRequest,
    VoteResponse,
)
from casty.raft.types import Configuration, Entry, EntryKind, Members, NodeId, ServerId, StoreId
from casty.serialization.packing import is_array, is_map, pack
from casty.wire.schema import (
    Shape,
    acceptor,
    bad_payload,
    check_depth,
    check_whole,
    is_u63,
    mistyped,
)


def encode_raft(message: Message) -> tuple[int, bytes]:
    """Return the frame type and payload for a Raft message."""
    match message:
        case AppendEntriesRequest():
            return p.APPEND_ENTRIES_REQ, _append_entries_payload(message)
        case AppendEntriesResponse():
            return p.APPEND_ENTRIES_RES, _append_entries_response_payload(message)
        case VoteRequest():
            return p.VOTE_REQUEST, _vote_request_payload(message)
        case VoteResponse():
            return p.VOTE_RESPONSE, _vote_response_payload(message)
        case PreVoteRequest():
            return p.PRE_VOTE_REQUEST, _vote_request_payload(message)
        case PreVoteResponse():
            return p.PRE_VOTE_RESPONSE, _vote_response_payload(message)
        case InstallSnapshotRequest():
            return p.INSTALL_SNAPSHOT_REQ, _chunk_payload(message)
        case InstallSnapshotResponse():
            return p.INSTALL_SNAPSHOT_RES, _chunk_response_payload(message)
        case TimeoutNow(term):
            return p.TIMEOUT_NOW, pack({"term": term})
        case _:
            assert_never(message)


def decode_raft(kind: int, data: bytes) -> Message | None:
    """Decode a Raft message, or return None if `kind` is not a Raft frame type.

    Raises `ProtocolError` with the code BAD_PAYLOAD if the payload is invalid.
    """
    match kind:
        case p.APPEND_ENTRIES_REQ:
            return _append_entries(data)
        case p.APPEND_ENTRIES_RES:
            return AppendEntriesResponse(*_APPEND_ENTRIES_RES.read(data))
        case p.VOTE_REQUEST:
            fields = _VOTE_REQUEST.read(data)
            fields[5] = _members("VOTE_REQUEST.members", fields[5])
            return VoteRequest(*fields)
        case p.VOTE_RESPONSE:
            return VoteResponse(*_VOTE_RESPONSE.read(data))
        case p.PRE_VOTE_REQUEST:
            fields = _PRE_VOTE_REQUEST.read(data)
            fields[5] = _members("PRE_VOTE_REQUEST.members", fields[5])
            return PreVoteRequest(*fields)
        case p.PRE_VOTE_RESPONSE:
            return PreVoteResponse(*_PRE_VOTE_RESPONSE.read(data))
        case p.INSTALL_SNAPSHOT_REQ:
            return _chunk(data)
        case p.INSTALL_SNAPSHOT_RES:
            return InstallSnapshotResponse(*_INSTALL_SNAPSHOT_RES.read(data))
        case p.TIMEOUT_NOW:
            return TimeoutNow(*_TIMEOUT_NOW.read(data))
        case _:
            return None


# The classes of `casty.raft.messages` have the same fields in the same order as these tables, except
# AppendEntries.
_VOTE_REQUEST: Final = Shape("VOTE_REQUEST")
_VOTE_RESPONSE: Final = Shape("VOTE_RESPONSE")
_PRE_VOTE_REQUEST: Final = Shape("PRE_VOTE_REQUEST")
_PRE_VOTE_RESPONSE: Final = Shape("PRE_VOTE_RESPONSE")
_APPEND_ENTRIES_REQ: Final = Shape("APPEND_ENTRIES_REQ")
_APPEND_ENTRIES_RES: Final = Shape("APPEND_ENTRIES_RES")
_INSTALL_SNAPSHOT_REQ: Final = Shape("INSTALL_SNAPSHOT_REQ")
_INSTALL_SNAPSHOT_RES: Final = Shape("INSTALL_SNAPSHOT_RES")
_TIMEOUT_NOW: Final = Shape("TIMEOUT_NOW")


_KINDS: Final[Mapping[str, EntryKind]] = {kind.value: kind for kind in EntryKind}


def _append_entries_payload(message: AppendEntriesRequest) -> bytes:
    return pack(
        {
            "term": message.term,
            "seq": message.seq,
            "prev_log_index": message.prev_log_index,
            "prev_log_term": message.prev_log_term,
            "entries": [{"term": term, "kind": kind, "data": data} for term, kind, data in message.entries],
            "leader_commit": message.leader_commit,
        }
    )


def _append_entries(data: bytes) -> AppendEntriesRequest:
    term, seq, prev_log_index, prev_log_term, rows, leader_commit = _APPEND_ENTRIES_REQ.read(data)
    if not prev_log_index and prev_log_term:
        text = (
            f"APPEND_ENTRIES_REQ.prev_log_term is {prev_log_term}, but prev_log_index is 0; expected "
            "term 0 at index 0"
        )
        raise bad_payload("APPEND-9", text)
    entries = _entries(rows, data)
    for entry in entries:
        # Usually all entries are commands from the current term, which need no further checks.
        if not prev_log_index or not prev_log_term == entry.term == term or entry.kind is not EntryKind.COMMAND:
            _check_order(entries, prev_log_index, prev_log_term, term)
            _check_contents(entries, has_first=prev_log_index == 0)
            break
    return AppendEntriesRequest(term, seq, prev_log_index, prev_log_term, leader_commit, entries)


def _entries(rows: list[Any], data: bytes) -> tuple[Entry, ...]:
    """Convert the rows of the payload `data` to log entries. Raise `ProtocolError` for an invalid one."""
    entries: list[Entry] = []
    has_unknown_fields = False
    for row in rows:
        try:
            entry = Entry(row["term"], _KINDS[row["kind"]], row["data"])
        except KeyError, TypeError:  # the row is not a map, a key is missing, or the kind is unknown
            raise next(_faults(rows)) from None
        if not is_u63(entry.term) or type(entry.data) is not bytes:
            raise next(_faults(rows))
        has_unknown_fields |= len(row) > len(entry)
        entries.append(entry)
    if has_unknown_fields:
        if not all(type(key) is str for row in rows for key in row):
            raise bad_payload("PAYLOAD-1", "APPEND_ENTRIES_REQ.entries has a key that is not a str")
        check_depth("APPEND_ENTRIES_REQ", data)
    return tuple(entries)


def _faults(rows: list[Any]) -> Iterator[ProtocolError]:
    """Yield an error for each defect in the log entries. This slow path runs only after validation fails."""
    for at, row in enumerate(rows):
        path = f"APPEND_ENTRIES_REQ.entries[{at}]"
        if not is_map(row):
            yield bad_payload("PAYLOAD-2", f"{path} is {shown(row)}; expected a map of an entry's fields")
            continue
        for field in p.STRUCTS["entry"]:
            if field.name not in row:
                yield bad_payload("PAYLOAD-2", f"{path}.{field.name} is missing")
            elif not acceptor(field)(row[field.name]):
                yield mistyped(f"{path}.{field.name}", row[field.name], field)


def _check_order(entries: tuple[Entry, ...], prev_log_index: int, prev_log_term: int, term: int) -> None:
    """Raise `ProtocolError` if no valid Raft log could contain this sequence of entries."""
    in_order = [prev_log_term, *(entry.term for entry in entries), term]
    if in_order != sorted(in_order):
        at = next(at for at, (one, other) in enumerate(pairwise(in_order)) if one > other)
        text = f"term {in_order[at]} at index {prev_log_index + at} is followed by term {in_order[at + 1]}"
        raise bad_payload("APPEND-9", f"APPEND_ENTRIES_REQ.entries: {text}; expected terms that never decrease")
    if prev_log_index == 0 and (kind := entries[0].kind) is not EntryKind.MEMBERS:
        text = f"APPEND_ENTRIES_REQ.entries[0].kind is {kind}; expected a 'members' entry at index 1"
        raise bad_payload("FORM-8", text)


def _check_contents(entries: tuple[Entry, ...], *, has_first: bool) -> None:
    """Raise `ProtocolError` for an invalid configuration entry, or a no-op entry that carries data."""
    for at, (_, kind, data) in enumerate(entries):
        if kind is EntryKind.MEMBERS:
            path = f"APPEND_ENTRIES_REQ.entries[{at}].data"
            _, _, *others = _configuration(path, data)
            if has_first and at == 0 and any(others):
                raise bad_payload("FORM-8", f"{path} of entry 1 has non-voting servers; expected only voters")
        elif kind is EntryKind.NOOP and data:
            text = f"APPEND_ENTRIES_REQ.entries[{at}] is a noop with {len(data):,} bytes of data; expected none"
            raise bad_payload("FORM-8", text)


def _configuration(path: str, data: bytes) -> Configuration:
    """Decode a cluster configuration, or raise a `ProtocolError` that names the field `path`."""
    check_whole(path, data)
    try:
        configuration = decode_configuration(data)
    except ValueError as error:
        raise bad_payload("FORM-8", f"{path}: {error}") from None
    for server in configuration.servers:
        if not is_node_id(server.node_id):
            text = f"{path} has the node_id {shown(server.node_id)}; expected {NODE_ID_FORM}"
            raise bad_payload("HELLO-5", text)
    return configuration


def _append_entries_response_payload(message: AppendEntriesResponse) -> bytes:
    fields: dict[str, object] = {
        "term": message.term,
        "request_term": message.request_term,
        "seq": message.seq,
        "success": message.success,
        "match_index": message.match_index,
    }
    if message.conflict_index is not None:
        fields["conflict_index"] = message.conflict_index
    if message.conflict_term is not None:
        fields["conflict_term"] = message.conflict_term
    return pack(fields)


def _vote_request_payload(message: VoteRequest | PreVoteRequest) -> bytes:
    return pack(
        {
            "term": message.term,
            "seq": message.seq,
            "last_log_index": message.last_log_index,
            "last_log_term": message.last_log_term,
            "formation": message.formation,
            "members": message.members,
        }
    )


def _vote_response_payload(message: VoteResponse | PreVoteResponse) -> bytes:
    return pack(
        {
            "term": message.term,
            "request_term": message.request_term,
            "seq": message.seq,
            "vote_granted": message.vote_granted,
        }
    )


def _chunk_payload(message: InstallSnapshotRequest) -> bytes:
    return pack(
        {
            "term": message.term,
            "seq": message.seq,
            "last_included_index": message.last_included_index,
            "last_included_term": message.last_included_term,
            "members": message.members,
            "configuration": encode_configuration(message.configuration),
            "size": message.size,
            "checksum": message.checksum,
            "offset": message.offset,
            "data": message.data,
            "done": message.done,
        }
    )


def _chunk(data: bytes) -> InstallSnapshotRequest:
    fields = _INSTALL_SNAPSHOT_REQ.read(data)
    fields[4] = _members("INSTALL_SNAPSHOT_REQ.members", fields[4])
    fields[5] = _configuration("INSTALL_SNAPSHOT_REQ.configuration", fields[5])
    message = InstallSnapshotRequest(*fields)
    if message.last_included_index == 0:
        text = "INSTALL_SNAPSHOT_REQ.last_included_index is 0; expected the index of an entry"
        raise bad_payload("SNAP-11", text)
    if message.last_included_term > message.term:
        text = f"INSTALL_SNAPSHOT_REQ.last_included_term is {message.last_included_term} in term {message.term}"
        raise bad_payload("SNAP-10", text)
    if len(message.data) > p.CHUNK_BYTES_MAX:
        text = f"INSTALL_SNAPSHOT_REQ.data is {len(message.data):,} bytes; the limit is {p.CHUNK_BYTES_MAX:,}"
        raise bad_payload("SNAP-11", text)
    return message


def _chunk_response_payload(message: InstallSnapshotResponse) -> bytes:
    return pack(
        {
            "term": message.term,
            "request_term": message.request_term,
            "seq": message.seq,
            "last_included_index": message.last_included_index,
            "offset": message.offset,
            "installed": message.installed,
        }
    )


def _members(path: str, rows: list[Any]) -> Members:
    """Parse a member list, which must hold 1 to `members_max` servers with unique, sorted node ids."""
    store_field = p.STRUCTS["server"][1]
    for at, row in enumerate(rows):
        if not is_array(row) or len(row) != 2:
            raise bad_payload("PAYLOAD-2", f"{path}[{at}] is {shown(row)}; expected [node_id, store_id]")
        if not is_node_id(row[0]):
            raise bad_payload("HELLO-5", f"{path}[{at}].node_id is {shown(row[0])}; expected {NODE_ID_FORM}")
        if not acceptor(store_field)(row[1]):
            raise mistyped(f"{path}[{at}].store_id", row[1], store_field)
    if not 1 <= len(rows) <= p.MEMBERS_MAX:
        raise bad_payload("PAYLOAD-2", f"{path} has {len(rows)} servers; expected 1 to {p.MEMBERS_MAX}")
    members = tuple(ServerId(NodeId(node_id), StoreId(store_id)) for node_id, store_id in rows)
    for one, other in pairwise(members):
        if one.node_id >= other.node_id:  # ids are ASCII, so strs sort like their bytes
            text = f"{path} has {one.node_id!r} before {other.node_id!r}"
            raise bad_payload("PAYLOAD-2", f"{text}; expected distinct ids, sorted")
    return members
