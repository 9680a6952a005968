"""The golden vectors of client requests, on the state machine of `casty node`."""

from __future__ import annotations

import asyncio
import json
from typing import Any, cast

import pytest

from casty.cli.node.services import Replica
from casty.errors import StorageError
from casty.log.applier import Applier
from casty.log.snapshot_data import SnapshotData
from casty.raft.events import Committed, Restored
from casty.raft.types import ClusterId, Configuration, Entry, EntryKind, Index, Snapshot, Term
from casty.replicated.sessions import Applied
from tests.wire.nodes import value_codec
from tests.wire.vectors import SPEC, Vector, id_of, plain

VECTORS: list[Vector] = json.loads((SPEC / "vectors" / "requests.json").read_text())["vectors"]
VALID = [vector for vector in VECTORS if vector["result"] == "valid"]
INVALID = [vector for vector in VECTORS if vector["result"] == "invalid"]


async def run(index: int, command: bytes | None, before: bytes | None = None) -> tuple[Applied | None, bytes]:
    """What a new member makes of a snapshot and the command after it, and its own snapshot then.

    Raises StorageError if it cannot read one of them.
    """
    saved: list[bytes] = []
    failed: asyncio.Future[Any] = asyncio.get_running_loop().create_future()

    async def read(first: Index, bytes_max: int) -> tuple[Entry, ...]:
        raise AssertionError(f"all entries are in memory, also {first}")

    async def save(_: Index, data: SnapshotData) -> bool:
        saved.append(data.whole())
        return True

    def fail(error: StorageError) -> None:
        failed.set_exception(error)

    def read_chunk(_: Snapshot, offset: int, size: int) -> bytes:
        return (before or b"")[offset : offset + size]

    codec = value_codec()
    runner = Applier(codec.decode, codec.encode, read, save, read_chunk, fail)
    Replica(cast("Any", runner))  # sets its callbacks
    if before is not None:
        members = Configuration(ClusterId(bytes(16)), ())
        runner.submit(Restored(Snapshot(Index(index - 1), Term(1), members.voters, members, len(before))))
    applied: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
    if command is not None:
        entry = Entry(Term(1), EntryKind.COMMAND, command)
        runner.submit(Committed(Index(index), (entry,), {Index(index): applied}))
    else:
        applied.set_result(None)
    working = asyncio.create_task(runner.run())
    try:
        await asyncio.wait([applied, failed], return_when=asyncio.FIRST_COMPLETED)
        if command is None or failed.done():
            return await failed, b""
        await runner.snapshotter.create()
        return applied.result(), saved[-1]
    finally:
        working.cancel()
        await asyncio.gather(working, return_exceptions=True)


def test_the_vectors_have_each_kind_of_expectation() -> None:
    """REQUEST-1 to REQUEST-5: the next test compares a field only if the entry has it."""
    assert {"status", "value", "error"} <= {key for each in VALID for entry in each["entries"] for key in entry}


@pytest.mark.parametrize("vector", VALID, ids=id_of)
async def test_each_entry_of_the_vectors_has_its_response(vector: Vector) -> None:
    """REQUEST-1 to REQUEST-5, SESSION-1 to SESSION-6: with a snapshot restored between any two entries."""
    state: bytes | None = None
    for entry in vector["entries"]:
        applied, state = await run(entry["index"], bytes.fromhex(entry["data"]), state)
        assert applied is not None
        if "status" in entry:
            assert applied.response.status == entry["status"], entry
        if "value" in entry:
            assert value_codec().decode(applied.response.data) == plain(entry["value"]), entry
        if "error" in entry:
            assert cast("Any", value_codec().decode(applied.response.data))["code"] == entry["error"]
    assert state is not None
    assert state.hex() == vector["snapshot"]


@pytest.mark.parametrize("vector", INVALID, ids=id_of)
async def test_a_member_ends_at_invalid_data(vector: Vector) -> None:
    """REQUEST-1, REQUEST-2, REQUEST-5, SESSION-6, COMMIT-5."""
    command, snapshot = (
        bytes.fromhex(vector[key]) if key in vector else None for key in ("command", "snapshot")
    )
    with pytest.raises(StorageError, match="cannot be"):
        await run(2, command, snapshot)
