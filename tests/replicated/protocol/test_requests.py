"""The frames of requests and responses, as a hostile client may send them."""

import asyncio
import tracemalloc
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from casty import Client, CommitUncertainError, NotExecutedError, OverloadedError, SerializationError
from casty.errors import ProtocolError
from casty.replicated.protocol.requests import (
    FAILED,
    FEED,
    ITEMS_MAX,
    MESSAGE,
    OBSERVE,
    OK,
    QUERY,
    RENEW,
    RequestFrame,
    decode_answers,
    outcome_of,
)
from casty.replicated.scheduling import request_queues
from casty.serialization.packing import pack
from casty.testing import Cluster
from tests.network.inside import mesh_of
from tests.replicated.inside import RawClient, calls_of, hold_commits
from tests.replicated.scripts import ADD, COUNT, Scripted, setup
from tests.support import for_each, logged

SESSION = bytes(16)
ITEMS: dict[str, list[Any]] = {
    "open": [1],
    "close": [1],
    "message": [1, 1, 1, "a", b"", b"", "a"],
    "renew": [1, "a", 1],
    "query": [1, "a", b"", b""],
    "forward": [1, "a", b"", b""],
    "observe": [1, "a", b"", b"", b""],
    "changes": [1, "a", b"", b"", b"", True],
}
VALUES: list[Any] = [None, True, 1, -1, 1 << 63, 1.0, "a", b"", [], {}]


def frame_of(kind: str, *items: object) -> list[Any]:
    return [kind, SESSION if kind in ("message", "close") else b"", 1, list(items)]


def is_taken(frame: object) -> bool:
    try:
        RequestFrame.decode(pack(frame))
    except ProtocolError as error:
        return "SESSION-8" not in str(error)
    return True


@for_each("kind", ITEMS)
def test_each_field_of_a_request_has_one_type(kind: str) -> None:
    """SESSION-8: Only context, key, known and cursor may be nil. A token only has to be an integer."""
    item = ITEMS[kind]
    optional = {"message": (5, 6), "query": (3,), "forward": (3,), "observe": (3, 4), "changes": (3, 4)}
    for place, right in enumerate(item):
        for value in VALUES:
            is_right = pack(value) == pack(right) or (value is None and place in optional.get(kind, ()))
            is_right |= (kind, place) == ("renew", 2) and type(value) is int
            changed = [*item[:place], value, *item[place + 1 :]]
            assert is_taken(frame_of(kind, item, changed)) == is_right, changed
    assert not any(is_taken(frame_of(kind, wrong)) for wrong in (item[:-1], [*item, None], *VALUES))


@for_each("kind", ITEMS)
def test_request_frame_needs_valid_kind_session_and_item_count(kind: str) -> None:
    """SESSION-8."""
    frame = frame_of(kind, ITEMS[kind])
    for place, value in [(0, "other"), (1, b"x"), (1, b"" if frame[1] else SESSION), (2, -1), (2, 1 << 63)]:
        assert not is_taken([*frame[:place], value, *frame[place + 1 :]])
    assert not any(map(is_taken, (frame[:-1], [*frame, None], *VALUES)))
    assert is_taken(frame_of(kind, *[ITEMS[kind]] * ITEMS_MAX))
    assert not is_taken(frame_of(kind, *[ITEMS[kind]] * (ITEMS_MAX + 1)))


@pytest.mark.extended
@given(st.sampled_from(list(ITEMS)), st.integers(0, 40), st.integers(0, 3), st.binary(max_size=4))
def test_damaged_bytes_raise_only_a_protocol_error(kind: str, start: int, size: int, other: bytes) -> None:
    """SESSION-8."""
    data = pack(frame_of(kind, ITEMS[kind]))
    data = data[:start] + other + data[start + size :]
    try:
        frame = RequestFrame.decode(data)
    except ProtocolError:
        return
    assert RequestFrame.decode(frame.encode()) == frame


@for_each(
    "answers", [None, {}, [1], [[1, "ok"]], [[1, b"ok", b""]], [[1, "ok", b""]] * (ITEMS_MAX + 1)], ids=type
)
def test_malformed_responses_are_refused(answers: object) -> None:
    """SESSION-8: A response with an unknown status is refused too."""
    with pytest.raises(ProtocolError, match=r"RESPONSES\.responses"):
        decode_answers(pack(answers))
    assert isinstance(outcome_of("new", b""), ProtocolError)


@pytest.mark.parametrize(
    "items", [[[]] * 1_000_000, [[[]] * 1000] * 1000, [{}] * 4000 + [[{}] * 4000] * 90], ids=len
)
def test_a_malformed_frame_is_refused_before_it_becomes_many_objects(items: list[Any]) -> None:
    data = pack(frame_of("open", *items))
    tracemalloc.start()
    try:
        with pytest.raises(ProtocolError):
            RequestFrame.decode(data)
        assert tracemalloc.get_traced_memory()[1] < 10 * len(data)
    finally:
        tracemalloc.stop()


@pytest.mark.extended
async def test_invalid_content_fails_only_its_own_request(
    raw: RawClient, caplog: pytest.LogCaptureFixture
) -> None:
    """SESSION-3, SESSION-10, REPLICA-1, REPLICA-11, CHANGES-2, LEASE-4: A refused request consumes no sequence
    number.
    """
    session = await raw.open()
    for address in ("/a", "it/", "it/a\0b", "it/" + "x" * 255):
        with pytest.raises(SerializationError):
            await raw.message(session, 1, address, ADD)
        with pytest.raises(SerializationError):
            await raw.request(QUERY, address, pack(1), None)
        with pytest.raises(SerializationError):
            await raw.request(OBSERVE, address, pack(1), None, None)
        with pytest.raises(SerializationError):  # it does not wait for a change first
            await asyncio.wait_for(raw.request(OBSERVE, address, pack(1), None, b""), 1)
    for name in ("", "it/a", "i\0t"):
        with pytest.raises(SerializationError):
            await raw.request(FEED, name, pack(1), None, None, False)
    for key in ("", "é" * 128):
        with pytest.raises(SerializationError):
            await raw.request(MESSAGE, 1, 0, "it", pack(1), None, key, session=session)
    for address in ("it/a", "$lease", "$lease/", "$lease/\0"):
        with pytest.raises(SerializationError):
            await raw.request(RENEW, address, 1)
    for serial, (address, message) in enumerate([("it", b"\xc1"), ("it", b""), ("$log", b"\1")], 1):
        with pytest.raises(SerializationError, match="context cannot be decoded"):
            await raw.request(MESSAGE, serial, 0, address, message, b"\xc1", "key", session=session)
        with pytest.raises(SerializationError, match="context cannot be decoded"):
            await raw.request(QUERY, address, message, b"\xc1")
        fields = serial, 0, address, message, None, "key"
        assert (await raw.request(MESSAGE, *fields, session=session)).status == FAILED
        assert (await raw.request(QUERY, address, message, None)).status == FAILED
    assert await raw.message(session, 4, "it", ADD) == (OK, pack(1))
    assert not [line for line in logged(caplog) if "bug in Casty" in line]


@pytest.mark.extended
async def test_a_malformed_frame_closes_its_connection_and_reaches_no_log(
    cluster: Cluster, client: Client, raw: RawClient
) -> None:
    """SESSION-8: No member could store this sequence number."""
    session, leader = await raw.open(), cluster.systems[await cluster.leader()]
    index = leader.commit_index
    with pytest.raises(CommitUncertainError, match="no longer connected"):
        await raw.message(session, 1 << 63, "it", ADD)
    assert await client.ref("it", Scripted).ask(COUNT) == 0
    assert leader.commit_index == index


@pytest.mark.extended
async def test_waiting_requests_are_limited_per_client(cluster: Cluster, raw: RawClient) -> None:
    """MSG-10, SESSION-3: Excess requests are refused immediately and can be retried.

    Other clients are unaffected.
    """
    session, calls = await raw.open(), list[asyncio.Task[Any]]()
    for system in cluster.systems.values():
        mesh_of(system).admission._pools[0].limit = 5000
    async with cluster.connect() as other:
        await other.ref("it/b", Scripted).ask(ADD)
        await hold_commits(cluster)
        for serial in range(1, 31):
            calls.append(asyncio.create_task(raw.message(session, serial, "it", ADD, after=serial - 1)))
            await asyncio.sleep(0.005)
        refused = [call.exception() for call in calls if call.done()]
        others = asyncio.create_task(RawClient(other).open())
        await asyncio.sleep(0.01)
        cluster.heal()
        await others
    assert {type(error) for error in refused} == {OverloadedError}
    taken = len(calls) - len(refused)
    assert await asyncio.gather(*calls[:taken]) == [(OK, pack(count)) for count in range(1, taken + 1)]
    assert await raw.message(session, taken + 1, "it", ADD, after=taken) == (OK, pack(taken + 1))


async def test_queued_reads_of_a_closed_connection_are_dropped_silently(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A closed connection may have 250,000 queued reads, and refusing them all would block the loop."""
    await cluster.start(1, setup)
    monkeypatch.setattr(request_queues.RequestQueue, "resume", _stay_queued)
    refused = calls_of(monkeypatch, request_queues.QueuedFrame, "refuse")
    async with cluster.connect() as client:
        with pytest.raises(NotExecutedError):
            await client.ref("it", Scripted).ask(COUNT, timeout=3)
    await asyncio.sleep(1)
    assert not refused


def _stay_queued(queue: request_queues.RequestQueue) -> None:
    """Replace `RequestQueue.resume`, so that requests stay in their queue."""
