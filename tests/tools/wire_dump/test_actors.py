"""wire-dump follows actors and jobs through requests, replies and batches.

`shop.pcap.gz` is a capture of the shop example on three nodes. Order a is shipped, and order b's card is
declined.
"""

import json
from random import Random
from typing import Any

import pytest

from conformance.wire.batch import Batch, stamp
from conformance.wire.frame import Frame
from conformance.wire.message import Message, encode, message
from conformance.wire.value import Dataclass, pack
from tests.tools.wire_dump.running import Tool
from tests.tools.wire_dump.samples import DATA
from tests.tools.wire_dump.test_replicas import (
    CALL,
    FRAMES,
    PAY,
    append,
    batch_of,
    queue_request,
    requests,
    responses,
)
from wire_dump.json_frames import frame_of
from wire_dump.output import writer
from wire_dump.read.events import FrameEvent
from wire_dump.read.traces import Clock
from wire_dump.select import actors
from wire_dump.select.actors import ActorTracker
from wire_dump.select.filters import parse
from wire_dump.text import Style

SHOP = DATA / "shop.pcap.gz"


def label(tracker: ActorTracker, sent: Message, route: str = "ab", connection: int = 1) -> FrameEvent:
    event = tracker.label(FrameEvent(0.0, connection, route[0], route[1], encode(sent), 0))
    assert isinstance(event, FrameEvent)
    return event


def test_a_reply_matches_even_if_its_request_is_not_shown(tool: Tool) -> None:
    [reply] = tool(SHOP, "-f", 'actor == "order/a"', "--since", 8.125).lines
    assert "ok shop:Summary(customer='ann', status='shipped'" in reply


def test_a_reply_belongs_to_the_request_with_its_connection_direction_and_type() -> None:
    tracker = ActorTracker()
    label(tracker, requests("query", "it/a", PAY, None))
    label(tracker, requests("query", "it/b", PAY, None), "ba")
    label(tracker, requests("query", "it/c", PAY, None), connection=2)
    label(tracker, message("ASK_REQ", "it/d", id=5, message=1))
    assert label(tracker, responses(PAY), "ba").actors == ("it/a",)
    assert label(tracker, responses(PAY)).actors == ("it/b",)
    assert label(tracker, responses(PAY), "ba", connection=2).actors == ("it/c",)
    assert label(tracker, message("ASK_RES", "", id=5, value=1), "ba").actors == ("it/d",)


def test_the_oldest_unanswered_request_is_forgotten(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(actors, "MAX_REMEMBERED", 1)
    tracker = ActorTracker()
    label(tracker, requests("query", *CALL), connection=1)
    label(tracker, requests("query", *CALL), connection=2)
    assert label(tracker, responses(PAY), "ba", connection=1).actors == ()
    assert label(tracker, responses(PAY), "ba", connection=2).actors == ("it/a",)


def test_progress_belongs_to_the_actor_and_queue_of_its_job() -> None:
    """[JOB-1, JOB-10]"""
    tracker = ActorTracker()
    revision = stamp(2, 6)
    label(tracker, queue_request("take", 9, 1, None, 15))
    label(tracker, responses(pack([[revision, 1, 1, bytes(16), "it/a", PAY, None, 1000]])), "ba")
    batch = Batch(b"", bytes(16), 0, [], {b"h" + revision: revision + PAY})
    for sent in (queue_request("progress", [revision, 1, PAY]), append(batch.encode())):
        assert label(tracker, sent).actors == ("$jobs/shop:Pay", "it/a")


@pytest.mark.parametrize("text", [text for text in FRAMES if "PAY" in text or "rejected" in text])
def test_json_is_decoded_and_still_encodes_the_same_frame(text: str, tool: Tool) -> None:
    frame = encode(FRAMES[text])
    line = tool(frame.encode(), "-o", "json").out
    assert '"card": "4111"' in line
    assert frame_of(json.loads(line)) == frame
    hidden = tool(frame.encode(), "-o", "json", "--redact", "*.card").out
    assert "4111" not in hidden
    assert "it/a" not in hidden


def test_show_payload_expands_what_is_otherwise_abbreviated(tool: Tool) -> None:
    value = [[[[["deep"]]]], [*range(9), "last"], "x" * 200 + "tail"]
    batch = Batch(b"", bytes(16), 0, [], {b"ait/a": bytes(16) + pack({"state": pack(value)})})
    for sent in (requests("query", "it/a", pack(value), None), append(batch.encode())):
        frame = encode(sent).encode()
        assert repr(value) in tool(frame, "--writes", "--show-payload").out
        limited = tool(frame, "--writes", "--show-payload", 50).out
        assert "deep" in limited
        assert "tail" not in limited
        for options in ([], ["--show-payload", "--redact", "*.*"]):
            short = tool(frame, "--writes", *options).out
            assert sent.kind in short
            assert not any(word in short for word in ("deep", "last", "tail"))


def test_deeply_nested_optional_fields_do_not_exhaust_the_stack(tool: Tool) -> None:
    value: Any = None
    for _ in range(1100):
        value = Dataclass("a:B", {"inner?": pack(value)})
    frame = encode(requests("query", "it/a", pack(value), None)).encode()
    for options in (["--show-payload"], ["-o", "json"], ["-f", "message contains nil"]):
        assert len(tool(frame, *options).lines) == 1


@pytest.mark.extended
def test_damaged_requests_responses_and_batches_raise_nothing() -> None:
    random = Random(1)
    tracker = ActorTracker()
    wanted = parse('job == "x" or message contains "zz" or value.a > 1 or requests.address ~ "zz"')
    writers = [writer(form, Style(characters_max=999, writes=True), Clock()) for form in ("json", "text")]
    for sent in (*FRAMES.values(), append(batch_of("STORE-JOBS"))):
        frame = encode(sent)
        for _ in range(100):
            payload = bytearray(frame.payload)
            payload[random.randrange(len(payload))] = random.randrange(256)
            event = tracker.label(
                FrameEvent(0.0, 1, "a", "a", Frame(frame.type, frame.name, bytes(payload)), 0)
            )
            wanted(event)
            assert all(list(each.lines(event)) for each in writers)
