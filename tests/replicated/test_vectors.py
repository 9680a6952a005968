"""The golden vectors of replicated actors, on the store and the dictionary of `casty node`."""

from __future__ import annotations

import json
from collections.abc import Callable

import pytest

from casty.cli.node.kv import KeyValue, checked
from casty.errors import ProtocolError, SerializationError
from casty.log.entries import is_batch, value_of
from casty.log.snapshot_data import SnapshotData, read_chunks, read_contents
from casty.raft.types import Entry, EntryKind, Index, Term
from casty.replicated import layout
from casty.replicated.requests import RequestFrame, decode_answers
from casty.replicated.store import Batch, Store, Writes
from casty.replicated.table import sort_key
from casty.values.packing import pack
from tests.wire.nodes import value_codec
from tests.wire.vectors import SPEC, VALID, Vector, id_of, plain

VECTORS: list[Vector] = json.loads((SPEC / "vectors" / "replicas.json").read_text())["vectors"]


def having(key: str, result: str) -> list[Vector]:
    found = [vector for vector in VECTORS if key in vector and vector["result"] == result]
    assert found
    return found


class Member:
    """Both states of a member that begins with this snapshot."""

    def __init__(self, snapshot: bytes | None = None) -> None:
        self.store = Store()
        self.dictionary: KeyValue | None = None
        if snapshot is None:
            return

        def read(offset: int, size: int) -> bytes:
            return snapshot[offset : offset + size]

        contents = read_contents(read, len(snapshot))
        self.store.load(read_chunks(read, *contents.store))()
        if contents.callback is not None:
            self.dictionary = KeyValue()
            self.dictionary.restore(read(*contents.callback))

    def apply(self, data: bytes) -> None:
        entry = Entry(Term(1), EntryKind.COMMAND, data)
        if is_batch(entry):
            self.store.apply(data)
            return
        if self.dictionary is None:
            self.dictionary = KeyValue()
        _, value = value_of(Index(2), entry)
        self.dictionary.apply(checked(value_codec().decode(value)))

    def snapshot(self) -> bytes:
        callback = None if self.dictionary is None else self.dictionary.snapshot
        return SnapshotData(self.store.snapshot(), callback).whole()


@pytest.mark.parametrize("vector", having("entries", "valid"), ids=id_of)
def test_each_log_has_its_snapshot(vector: Vector) -> None:
    """REQUEST-1, REQUEST-3, REQUEST-5, RESTORE-2, REPLICA-2, REPLICA-3, REPLICA-5: with a snapshot restored
    after each entry."""
    member = Member()
    for entry in vector["entries"]:
        data = bytes.fromhex(entry["data"])
        if "batch" in entry:
            assert Batch.decode(data).encode() == data
        member.apply(data)
        member = Member(member.snapshot())
    assert member.snapshot().hex() == vector["snapshot"]


def test_timers_and_stored_messages_have_their_bytes() -> None:
    """REPLICA-6: the library reads them, and writes the same keys again. Cases check the other kinds."""
    [vector] = [each for each in VECTORS if each["id"] == "STORE-KINDS"]
    data = Member(bytes.fromhex(vector["snapshot"])).store.data
    writes = Writes()
    for key, value in data.with_prefix(layout.TIMERS):
        layout.Timer.decode(key, value).write_to(writes)
    for space, kind in ((layout.OUTBOX, layout.OutboxMessage), (layout.DEAD, layout.DeadLetter)):
        for key, value in data.with_prefix(space):
            writes.keys[layout.Channel.of(key).prefix(space) + key[-16:]] = kind.decode(value).encode()
    assert writes.keys == {key: value for space in b"diotx" for key, value in data.with_prefix(bytes([space]))}
    assert len(writes.keys) == 7


@pytest.mark.parametrize("vector", having("keys", "valid"), ids=id_of)
def test_table_keys_have_their_bytes(vector: Vector) -> None:
    """REPLICA-7."""
    keys = [sort_key(value_codec().decode(bytes.fromhex(row["data"]))).hex() for row in vector["keys"]]
    assert keys == [row["key"] for row in vector["keys"]] == sorted(keys)


@pytest.mark.parametrize("vector", [each for each in VALID if "SESSION-8" in each["rules"]], ids=id_of)
def test_requests_and_responses_keep_their_bytes(vector: Vector) -> None:
    """SESSION-8."""
    [(field, data)] = plain(vector["frame"]["payload"]).items()
    assert (RequestFrame.decode(data).encode() if field == "requests" else pack(decode_answers(data))) == data


READERS: dict[str, Callable[[bytes], object]] = {
    "command": lambda data: Member().apply(data),
    "snapshot": Member,
    "requests": RequestFrame.decode,
    "responses": decode_answers,
}


@pytest.mark.parametrize("vector", [vector for key in READERS for vector in having(key, "invalid")], ids=id_of)
def test_invalid_data_is_refused(vector: Vector) -> None:
    """REQUEST-1, REQUEST-5, RESTORE-2, REPLICA-2, REPLICA-5, SESSION-8."""
    [key] = READERS.keys() & vector.keys()
    with pytest.raises((ValueError, SerializationError, ProtocolError)):
        READERS[key](bytes.fromhex(vector[key]))
