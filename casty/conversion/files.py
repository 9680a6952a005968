"""Reads and verifies the files of formats 1 to 4, without changing them.

Their records are framed as today's are. Each format added fields to the payloads, mostly at the end.
"""

import contextlib
from collections.abc import Generator
from pathlib import Path
from typing import Any, Final, NamedTuple
from zlib import crc32

from casty.base import native
from casty.errors import UnusableStorageError
from casty.raft.types import Configuration, Entry, EntryKind, Index, NodeId, Snapshot, Term
from casty.serialization.packing import unpack
from casty.storage.directory import LOCK
from casty.storage.records import Record, scan, scan_one
from casty.storage.recovery import segments_among

FIRST_WITH_MACHINES: Final = 3
FIRST_WITH_REPLICAS: Final = 4


class OldData(NamedTuple):
    """The contents of an old data directory or backup."""

    term: Term
    snapshot: Snapshot
    """Ends at index 0 if the node never took a snapshot."""
    format: int
    """The file format of the snapshot, or of the log if there is no snapshot."""
    state: bytes | None
    """The snapshot's data."""
    log: list[Entry]
    """The entries after the snapshot."""
    file: Path | None
    """The snapshot's file."""


@contextlib.contextmanager
def reporting_damage(path: Path) -> Generator[None]:
    """Turn the errors that malformed data causes into an UnusableStorageError."""
    try:
        yield
    except (ValueError, TypeError, LookupError) as error:
        raise UnusableStorageError(f"{path}: cannot be converted: {error}; nothing was written") from error


def read_backup(file: Path) -> OldData:
    """Read a backup or a snapshot file, which have the same layout."""
    content = file.read_bytes()
    record, start = scan_one(content)
    version, fields = _fields(record)
    snapshot = _snapshot(fields)
    state = content[start:]
    if (len(state), crc32(state)) != (snapshot.size, snapshot.checksum):
        raise ValueError(f"{file.name} is corrupt: its data does not have the size and checksum in its header")
    return OldData(snapshot.last_included_term, snapshot, version, state, [], file)


def read_directory(path: Path) -> tuple[NodeId, OldData]:
    """Read the directory of a stopped node, and return the node's id too."""
    with _locked(path):
        header, *changes = _log_records(path)
        version, node_id, _, _, _, (term, *_), snapshot, *rest = header
        last_index = rest[0] if version == 1 else rest[1]
        entries: dict[int, Entry] = {}
        for hard_state, new_snapshot, first_index, new_entries, *_ in changes:
            if hard_state is not None:
                term = hard_state[0]
            if new_snapshot is not None:
                snapshot = new_snapshot
                last_index = max(last_index, snapshot[0])
            if first_index is not None:  # this also discards the entries that a new leader has overruled
                last_index = first_index + len(new_entries) - 1
                for index, (entry_term, kind, data) in enumerate(new_entries, first_index):
                    entries[index] = Entry(entry_term, EntryKind(kind), data)
        if not last_index:
            raise ValueError("it has no log, so choose another node's directory")
        indexes = range(1 if snapshot is None else snapshot[0] + 1, last_index + 1)
        if missing := [index for index in indexes if index not in entries]:
            raise ValueError(f"the segment with entry {missing[0]:,} is missing")
        log = [entries[index] for index in indexes]
        if snapshot is not None:
            return node_id, _read_snapshot(path, _snapshot(snapshot))._replace(term=term, log=log)
    members: Any = unpack(log[0].data)
    start = Snapshot(Index(0), log[0].term, (), Configuration(members["cluster_id"], ()))
    return node_id, OldData(term, start, version, None, log, None)


@contextlib.contextmanager
def _locked(path: Path) -> Generator[None]:
    """Lock a directory as the old nodes do, but without writing a process id into the lock file."""
    with contextlib.ExitStack() as stack:
        try:
            native.lock(stack.enter_context((path / LOCK).open("rb")).fileno())
        except FileNotFoundError:
            pass  # a copy may lack the file
        except BlockingIOError:
            raise UnusableStorageError(f"{path}: in use by another process; stop the node first") from None
        yield


def _log_records(path: Path) -> list[Any]:
    """Return the fields of the oldest segment's header, followed by those of each change in the log."""
    names = sorted(segments_among(file.name for file in path.iterdir()))
    if not names[-1].endswith(".open"):
        raise ValueError(f"the segment after {names[-1]} is missing")
    found: list[Any] = []
    checksum = None
    for name in names:
        records, chain, damage, _ = scan((path / name).read_bytes())
        # A crash can tear only the last write, which the node had not acknowledged.
        if damage is not None and not (damage.torn and name == names[-1]):
            raise ValueError(f"{name} is corrupt at offset {damage.offset}: {damage.text}")
        if not records:
            raise ValueError(f"{name} has no header")
        header = _fields(records[0])
        if checksum is None:
            found.append(header)
        elif header[4] != checksum:
            raise ValueError(f"the part of the log before {name} is missing")
        checksum = chain.checksum
        found += (change for record in records[1:] for change in _fields(record))
    return found


def _read_snapshot(path: Path, snapshot: Snapshot) -> OldData:
    for file in sorted(path.glob(f"{snapshot.last_included_index:020}-*.snap")):
        if (found := read_backup(file)).snapshot == snapshot:
            return found
    raise ValueError(f"the snapshot of entry {snapshot.last_included_index:,} is missing")


def _fields(record: Record) -> Any:
    return unpack(bytes(record.payload))


def _snapshot(fields: Any) -> Snapshot:
    """Decode the description of a snapshot. Its members are omitted, because they are not the new cluster's."""
    index, term, *_, (cluster_id, *_, last), size, checksum = fields
    ancestors = last if isinstance(last, bytes) else b""  # only format 4 has them
    return Snapshot(index, term, (), Configuration(cluster_id, (), ancestors=ancestors), size, checksum)
