"""The frames of a capture appear in the order of time, and a reset hides none of them."""

import gzip
import io

import pytest

from conformance.trace.record import Closed
from tests.tools.wire_dump.packets import (
    RST,
    Packet,
    TcpBuilder,
    bad_regions,
    events,
    frames,
    ipv4,
    pcap,
    read_with_skips,
    segment,
)
from tests.tools.wire_dump.running import Tool
from tests.tools.wire_dump.samples import DATA, answer, heartbeat, hello
from wire_dump.read import input, ordering
from wire_dump.read.events import FrameEvent
from wire_dump.read.sources import source_of

BEATS = [heartbeat("n1", seq) for seq in range(4)]


@pytest.mark.parametrize("name", ["forwarded.pcap.gz", "slow.pcap.gz"])
def test_capture_of_a_running_cluster_is_in_time_order(name: str) -> None:
    times = [event.time for event in events(gzip.decompress((DATA / name).read_bytes()))]
    assert len(times) > 100
    assert times == sorted(times)


def test_note_on_skipped_bytes_does_not_delay_the_frames_after_it() -> None:
    tcp = TcpBuilder().send(BEATS[0][20:])
    sent = [frame for seq in range(1, 4) for frame in (BEATS[seq], answer("n2", seq))]
    for number, frame in enumerate(sent):
        tcp.send(frame, back=number % 2 == 1)
    found = events(tcp.file())
    assert frames(found) == sent
    assert [event.time for event in found] == sorted(event.time for event in found)


def test_retransmitted_frame_keeps_its_place_in_its_stream() -> None:
    tcp = TcpBuilder().greet()
    lost = tcp.next[False]
    tcp.skip(len(BEATS[0])).send(BEATS[1]).send_at(BEATS[0], lost)
    assert frames(events(tcp.file()))[2:] == BEATS[:2]


@pytest.mark.parametrize(("limit", "value"), [("QUEUED_MAX", 10), ("QUEUED_BYTES_MAX", 1000)])
@pytest.mark.parametrize("quiet", [answer("n2", 1), answer("n2", 1)[:-1]], ids=["a frame", "part of one"])
def test_quiet_stream_holds_back_a_limited_number_of_frames(
    limit: str, value: int, quiet: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ordering, limit, value)
    monkeypatch.setattr(input, "CHUNK_BYTES", 100)
    tcp = TcpBuilder().later(1).greet()
    for seq in range(200):
        tcp.send(heartbeat("n1", seq))
    other = Packet(ipv4(segment(quiet, ports=(8001, 50001)), back=True))
    data = input.Input(io.BytesIO(pcap([other, *tcp.packets])))
    names = {"10.0.0.1:50001": "n1", "8001": "n2"}
    found = (event for event in source_of(data, names=names).events if isinstance(event, FrameEvent))
    assert next(found).frame.encode() == (quiet if quiet == answer("n2", 1) else hello("n1"))
    assert data.offset < 3000


@pytest.mark.parametrize("has_start", [True, False])
def test_data_that_a_reset_has_overtaken_is_shown(has_start: bool, tool: Tool) -> None:
    tcp = TcpBuilder().greet() if has_start else TcpBuilder().send(answer("n2", 0), back=True)
    before = len(tcp.packets)
    tcp.send(BEATS[0][:30]).send(BEATS[0][30:] + BEATS[1]).end(flags=RST).send(answer("n2", 1), back=True)
    first, second, reset, opposite = tcp.packets[before:]
    for order in ([reset, first, second, opposite], [first, reset, opposite, second]):
        capture = pcap([*tcp.packets[:before], *order])
        found, unread = read_with_skips(capture)
        assert {*BEATS[:2], answer("n2", 1)} <= set(frames(found))
        assert (bad_regions(found), unread) == ([], "")
        assert sum(isinstance(event, Closed) for event in found) == 1
        assert tool("check", capture).status == 0


def test_frame_that_a_reset_cuts_short_is_reported_before_the_capture_ends() -> None:
    tcp = TcpBuilder().greet().send(BEATS[0][:30]).end(flags=RST)
    others = [Packet(b"?", seconds * 1_000_000_000) for seconds in (2, 60)]
    [region] = bad_regions(events(pcap([*tcp.packets, *others])))
    assert (region.got, region.time) == ("30, then the end", pytest.approx(2, abs=0.01))
