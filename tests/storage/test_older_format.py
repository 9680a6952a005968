"""A store of format 2, from a cluster of protocol version 1, is opened and continued (STORE-21)."""

from __future__ import annotations

from pathlib import Path
from typing import Any
from zlib import crc32

import msgpack

from casty.raft.configuration import encode_configuration
from casty.raft.types import Configuration, Entry, EntryKind, HardState, Index, Recovered, Snapshot, Term
from casty.storage.files import FileStore
from casty.storage.records import Chain, RecordType
from tests.storage.histories import CONFIGURATION, ME, ORIGIN, append, command

CLUSTER, MEMBERS = CONFIGURATION.cluster_id, [list(server) for server in ORIGIN]
NOW = Configuration(CLUSTER, ORIGIN)
"""What the older configuration means today."""


def write_older(place: Path, *, entries: list[Any], first: int, snapshot: list[Any] | None = None) -> None:
    """Writes a segment as the older version did: its header, and one record of changes."""
    place.mkdir()
    header = [2, ME, ORIGIN[0].store_id, 1, 0, [0, None, None], None, [0, 0], 0, 0, [], []]
    changes = [[[3, MEMBERS[1], None], snapshot, first, entries, None, None, None]]
    chain = Chain()
    records = ((RecordType.SEGMENT, header), (RecordType.CHANGES, changes))
    content = b"".join(chain.append(kind, msgpack.packb(value)) for kind, value in records)
    (place / "0000000001.open").write_bytes(content)


def opened_twice(place: Path) -> Recovered:
    """What the store holds after it was continued and opened again."""
    store = FileStore.open(place, None)
    found = store.load()
    end = (found.snapshot.last_included_index if found.snapshot else 0) + len(found.entries)
    store.write([append(end + 1, command(b"new"))])
    store.close()
    store = FileStore.open(place, None)
    again = store.load()
    store.close()
    assert (again.snapshot, again.entries) == (found.snapshot, (*found.entries, command(b"new")))
    return found


def test_the_members_get_the_present_form(tmp_path: Path) -> None:
    """On every node the same, so that the logs stay equal."""
    older = msgpack.packb({"cluster_id": CLUSTER, "members": MEMBERS})
    write_older(tmp_path / "store", entries=[[1, "members", older], [1, "command", b"x"]], first=1)
    found = opened_twice(tmp_path / "store")
    assert found.hard_state == HardState(Term(3), ORIGIN[1])
    assert found.entries == (Entry(Term(1), EntryKind.MEMBERS, encode_configuration(NOW)), command())


def test_a_snapshot_is_saved_in_the_present_form(tmp_path: Path) -> None:
    """Before the older file is removed."""
    place, data = tmp_path / "store", b"state"
    reference = [7, 2, [CLUSTER, MEMBERS], len(data), crc32(data)]
    write_older(place, entries=[[3, "command", b"x"]], first=8, snapshot=reference)
    header = msgpack.packb([2, reference])
    file = place / f"{7:020}-{crc32(header):08x}.snap"
    file.write_bytes(Chain().append(RecordType.SNAPSHOT, header) + data)
    found = opened_twice(place)
    assert found.snapshot == Snapshot(Index(7), Term(2), ORIGIN, NOW, len(data), crc32(data))
    assert not file.exists()
