"""Command and snapshot encodings, and the user-supplied functions involved."""

from collections.abc import Callable
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from casty.raft.types import Entry, EntryKind, Index, Term
from casty.raft_host.apply import snapshot_format
from casty.raft_host.apply.callback_monitor import CallbackMonitor
from casty.raft_host.apply.callbacks import Callbacks
from casty.raft_host.apply.snapshot_format import SnapshotData, read_contents
from casty.raft_host.entries import STRICT, as_recovered, is_batch, value_of
from tests.raft_host.appliers import batch, entry_of

CHUNKS = st.lists(st.sampled_from([b"", b"\xc1", b"\1"]) | st.binary(max_size=12), max_size=4)


@given(st.none() | CHUNKS, st.none() | CHUNKS, st.sampled_from(["bytes", "iterator", "function"]))
def test_a_snapshot_has_the_specified_bytes_for_all_states(
    store: list[bytes] | None, callback: list[bytes] | None, form: str
) -> None:
    """REQUEST-5, KV-5: Without a store, the snapshot is just the callback's state, unless that could be
    mistaken for a header.
    """
    of_store = b"".join(store or [])
    of_callback = b"".join(callback or [])
    forms: dict[str, Any] = {"bytes": of_callback, "iterator": iter(callback or [])}
    forms["function"] = lambda: forms["iterator"]
    made = SnapshotData(None if store is None else iter(store), None if callback is None else forms[form])
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(snapshot_format, "CHUNK_BYTES", 5)
        data = made.whole()
    header = b"\xc1" + len(of_store).to_bytes(8) + bytes([callback is not None])
    is_plain = store is None and callback is not None and not of_callback.startswith(b"\xc1")
    assert data == (of_callback if is_plain else header + of_store + of_callback)
    assert made.size == len(data)

    def read(offset: int, size: int) -> bytes:
        return data[offset : offset + size]

    contents = read_contents(read, len(data))
    assert read(*contents.store) == of_store
    assert (contents.callback and read(*contents.callback)) == (None if callback is None else of_callback)


@pytest.mark.parametrize(
    "text",
    [
        "c1",
        "c1 0000000000000000",
        "c1 0000000000000000 02",
        "c1 0000000000000000 00 61",
        "c1 0000000000000002 01 61",
    ],
)
def test_unknown_snapshot_header_is_an_error(text: str) -> None:
    """REQUEST-5."""
    data = bytes.fromhex(text)
    with pytest.raises(ValueError, match="the snapshot header is c1"):
        read_contents(lambda offset, size: data[offset : offset + size], len(data))


def test_command_keeps_its_original_index_across_repeated_recoveries() -> None:
    """RESTORE-2: Recovery leaves batches unchanged, and turns old membership entries into no-ops."""
    value = Entry(Term(1), EntryKind.COMMAND, b"\x01")
    twice = as_recovered(Index(900), as_recovered(Index(7), value))
    assert twice.data == bytes.fromhex("c1c1 0000000000000007 01")
    assert value_of(Index(5000), twice) == value_of(Index(7), value) == (7, b"\x01", False)
    strict = value._replace(data=STRICT + value.data)
    assert value_of(Index(9), as_recovered(Index(8), as_recovered(Index(7), strict))) == (7, b"\x01", True)
    writes = entry_of(batch(0, 1))
    assert as_recovered(Index(7), writes) == writes
    assert [is_batch(entry) for entry in (value, twice, writes)] == [False, False, True]
    assert as_recovered(Index(7), Entry(Term(1), EntryKind.MEMBERS, b"\x80")) == entry_of(None)


def test_callback_with_a_wrong_signature_is_refused_when_it_is_set() -> None:
    """[ACTOR-36] Setting an apply or snapshot callback with the wrong parameters raises TypeError
    immediately.
    """

    def create() -> bytes:
        return b""

    async def restore(data: object) -> None: ...

    callbacks = Callbacks(CallbackMonitor(lambda: 0.0))
    wrong: Any
    for wrong in lambda: None, lambda command, at, more: None, lambda *, command: None:
        with pytest.raises(TypeError, match=r"cannot be called with \(command"):
            callbacks.set_apply(wrong)
    for wrong in (restore, restore), (create, create):
        with pytest.raises(TypeError, match=r"cannot be called with \((data)?\)"):
            callbacks.set_snapshots(*wrong, takes_chunks=False)
    with pytest.raises(TypeError, match="is async; with chunks=True"):
        callbacks.set_snapshots(create, restore, takes_chunks=True)
    callbacks.set_apply(lambda command, at=None: None)
    callbacks.set_snapshots(create, restore, takes_chunks=False)


@pytest.mark.parametrize(
    ("callback", "gets_position"),
    [
        (lambda command: (command,), False),
        (lambda command, at: (command, at), True),
        (lambda command, option=1: (command,), False),
        (lambda *commands: commands, False),
        (lambda command, *, option=1: (command,), False),
    ],
)
def test_a_callback_gets_the_position_if_it_has_a_second_parameter(
    callback: Callable[..., Any], gets_position: bool
) -> None:
    """An apply callback receives the log position in its second parameter, unless that parameter has a
    default.
    """
    callbacks = Callbacks(CallbackMonitor(lambda: 0.0))
    callbacks.set_apply(callback)
    assert callbacks.apply is not None
    assert callbacks.takes_position == gets_position
