"""TCP streams are reassembled from segments in any order, and gaps are reported."""

import random

import pytest

from conformance.wire.describe import details
from conformance.wire.message import decode
from tests.tools.wire_dump.packets import (
    RST,
    SYN,
    Packet,
    TcpBuilder,
    all_frames,
    bad_regions,
    events,
    frame_events,
    frames,
    ipv4,
    pcap,
    segment,
)
from tests.tools.wire_dump.samples import answer, golden, heartbeat, hello
from wire_dump.read import connections, reassembly
from wire_dump.read.frame_search import FrameSearch
from wire_dump.read.packet import Segment
from wire_dump.read.reassembly import Gap, Stream

BEATS = [heartbeat("n1", number) for number in range(40)]
SENT = hello("n1") + b"".join(BEATS)


@pytest.mark.parametrize("seed", range(30))
def test_any_cut_order_and_repetition_gives_the_same_frames(seed: int) -> None:
    """Segments may be split anywhere, reordered and resent with new boundaries, and sequence
    numbers may wrap.
    """
    rng = random.Random(seed)
    start = rng.choice([1, 1000, 1 << 31, (1 << 32) - 200, (1 << 32) - 1])
    tcp = TcpBuilder(start).open()
    base = tcp.next[False]
    at = 0
    parts = []
    while at < len(SENT):
        size = rng.randint(1, 90)
        parts.append((max(0, at - rng.randint(0, 20)), at + size))
        at += size
    parts += [(begin, end + rng.choice((0, 200))) for begin, end in rng.choices(parts, k=8)]
    order = sorted(range(len(parts)), key=lambda index: index % (len(parts) - 8) + rng.uniform(0, 6))
    for index in order:
        begin, end = parts[index]
        tcp.send_at(SENT[begin:end], base + begin)
    tcp.skip(len(SENT))
    assert all_frames(tcp.end().file()) == [hello("n1"), *BEATS]


def test_both_directions_are_separate_and_in_the_order_of_time() -> None:
    """Each frame's offset is counted within its own direction of the connection."""
    tcp = TcpBuilder().greet().send(BEATS[0]).send(answer("n2", 0), back=True)
    found = frame_events(tcp.file())
    assert [(event.source, event.target, event.offset) for event in found] == [
        ("n1", "n2", 0),
        ("n2", "n1", 0),
        ("n1", "n2", len(hello("n1"))),
        ("n2", "n1", len(hello("n2"))),
    ]


def test_client_is_distinguished_from_a_member_with_the_same_node_id() -> None:
    """[CLIENT-3]"""
    light = golden("HELLO-LIGHT")
    tcp = TcpBuilder().open().send(light).send(hello("web"), back=True).send(heartbeat("web", 0))
    found = frame_events(tcp.file())
    assert [event.source for event in found] == ["web/light", "web", "web/light"]
    assert "light client" in details(decode(found[0].frame))


def test_a_gap_loses_only_frames_in_its_direction() -> None:
    """After a gap, reading resumes at three plausible headers, and the opposite direction is unaffected."""
    tcp = TcpBuilder().greet().skip(1000).send(BEATS[0])
    tcp.later(2).send(answer("n2", 0), back=True).send(BEATS[1]).send(answer("n2", 1), back=True).send(BEATS[2])
    found = events(tcp.file())
    expected = [hello("n1"), hello("n2"), BEATS[0], answer("n2", 0), BEATS[1], answer("n2", 1), BEATS[2]]
    assert frames(found) == expected
    [gap] = bad_regions(found)
    assert (gap.offset, gap.got) == (len(hello("n1")), "a gap of 1,000 bytes in the capture")
    assert gap.next == "searching for 3 plausible headers in a row"


def test_a_gap_within_a_frame_loses_only_that_frame() -> None:
    """No search is needed after a gap inside a frame, because its header locates the next frame."""
    tcp = TcpBuilder().open().send(hello("n1")).send(BEATS[0][:20]).skip(len(BEATS[0]) - 30)
    found = events(tcp.send(BEATS[0][-10:] + BEATS[1]).end().file())
    assert frames(found) == [hello("n1"), BEATS[1]]
    assert bad_regions(found)[0].next.startswith("this frame is skipped")


def test_resync_continues_after_a_gap() -> None:
    """The partial frame that follows a gap is skipped and reported as informational."""
    tcp = TcpBuilder().open().send(hello("n1")).skip(1000).send(BEATS[0][7:] + b"".join(BEATS[1:6])).end()
    found = events(tcp.file(), resync=True)
    assert frames(found) == [hello("n1"), *BEATS[1:6]]
    assert [(bad_region.serious, bad_region.next) for bad_region in bad_regions(found)][1][0] is False


@pytest.mark.parametrize("cut", [0, 1, 7, 40, 75])
def test_a_capture_that_starts_mid_stream_can_be_read(cut: int) -> None:
    """A capture that starts inside a frame loses only that frame."""
    data = b"".join(BEATS[:5])[cut:]
    capture = pcap([Packet(ipv4(segment(data, 5000)))])
    for resync in (False, True):
        found = events(capture, resync=resync)
        assert frames(found) == BEATS[bool(cut) : 5]
        assert [(bad_region.serious, bad_region.offset) for bad_region in bad_regions(found)] == [
            (False, 0)
        ] * bool(cut)


def test_a_stream_may_end_before_three_headers() -> None:
    """A lone frame after a partial one is accepted if it ends exactly at the end of the stream."""
    capture = pcap(
        [Packet(ipv4(segment(BEATS[0][9:] + BEATS[1], 5000))), Packet(ipv4(segment(b"", 9999, RST)))]
    )
    assert frames(events(capture, resync=True)) == [BEATS[1]]


def test_frames_inside_payloads_are_not_found() -> None:
    """The search for a frame boundary rejects false candidates in random bytes, and finds the first
    real frame.
    """
    search = FrameSearch()
    noise = random.Random(5).randbytes(3000)
    found = None
    for at in range(0, len(noise), 100):
        found = found or search.feed(noise[at : at + 100])
    found = found or search.feed(b"".join(BEATS[:4]))
    assert found == b"".join(BEATS[:4])
    assert search.skipped == 3000


def test_a_frame_over_the_limit_stops_the_direction_with_its_lengths_marked() -> None:
    """[FRAME-4] An oversized frame is detected from its header alone."""
    large = b"\x0c\0\2n1" + (1 << 30).to_bytes(4) + b"x" * 100
    found = events(TcpBuilder().open().send(hello("n1")).send(large).send(BEATS[0]).file())
    [bad_region] = bad_regions(found)
    assert "16,777,216" in bad_region.expected and "FRAME-4" in bad_region.expected
    assert (bad_region.start, bad_region.end) == (5, 9)
    resumed = events(
        TcpBuilder().open().send(hello("n1")).send(large + b"".join(BEATS[:3])).file(), resync=True
    )
    assert frames(resumed) == [hello("n1"), *BEATS[:3]]


def test_other_protocols_are_not_read() -> None:
    """HTTP traffic in a capture is reported once per direction as not being a frame."""
    found = events(
        TcpBuilder().open().send(b"GET / HTTP/1.1\r\n\r\n").send(b"HTTP/1.1 200 OK\r\n", back=True).file()
    )
    assert [bad_region.got for bad_region in bad_regions(found)] == [
        "47 45 54 20 2f 20 48 54 ('GET / HT')",
        "48 54 54 50 2f 31 2e 31 ('HTTP/1.1')",
    ]


def test_early_segments_are_bounded_in_bytes_and_in_number(monkeypatch: pytest.MonkeyPatch) -> None:
    """When too many out-of-order segments or bytes are buffered, the missing data is reported as a gap."""
    stream = Stream()
    out = list(stream.accept(Segment(b"", b"", 0, 0, 0, b"first", 0), 0))
    for number in range(reassembly.WAITING_SEGMENTS_MAX + 1):
        out += stream.accept(Segment(b"", b"", 1000 + 2 * number, 0, 0, b"x", 0), 0)
    assert out == [b"first", Gap(995), b"x"]
    monkeypatch.setattr(reassembly, "WAITING_BYTES_MAX", 100)
    other = Stream()
    out = list(other.accept(Segment(b"", b"", 0, 0, 0, b"first", 0), 0))
    out += other.accept(Segment(b"", b"", 500, 0, 0, bytes(101), 0), 0)
    assert out == [b"first", Gap(495), bytes(101)]


def test_the_bytes_in_memory_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    """At the memory limit, the direction with a large incomplete frame is abandoned, but the other is still
    read.
    """
    monkeypatch.setattr(connections, "BUFFERED_BYTES_MAX", 20_000)
    large = b"\x01\0\1a" + (1 << 20).to_bytes(4) + bytes(1000)
    greedy = TcpBuilder().open()
    for _ in range(30):
        greedy.send(large if greedy.next[False] == 1001 else bytes(1000))
    found = events(greedy.send(hello("n2"), back=True).file())
    assert "bytes are in memory" in bad_regions(found)[0].next
    assert frames(found) == [hello("n2")]


def test_connections_are_bounded_in_number(monkeypatch: pytest.MonkeyPatch) -> None:
    """At the connection limit, the least recently used connection is treated as closed."""
    monkeypatch.setattr(connections, "CONNECTIONS_MAX", 3)
    packets = [Packet(ipv4(segment(BEATS[0][:20], 1, ports=(50000 + n, 8001)))) for n in range(5)]
    packets += [Packet(ipv4(segment(BEATS[0][20:], 21, ports=(50004, 8001))))]
    found = events(pcap(packets))
    assert frames(found) == [BEATS[0]]
    assert len(bad_regions(found)) == 4


def test_an_evicted_connection_may_be_the_one_that_buffers_the_most(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connections, "CONNECTIONS_MAX", 1)
    monkeypatch.setattr(connections, "BUFFERED_BYTES_MAX", 60)
    old = TcpBuilder().open().send(hello("n1")).skip(5).send(BEATS[0][:70])
    new = Packet(ipv4(segment(BEATS[1], 1, SYN, ports=(50001, 8001))))
    assert frames(events(pcap([*old.packets, new]))) == [hello("n1"), BEATS[1]]


def test_a_gap_before_the_end_is_reported() -> None:
    """The FIN's sequence number reveals bytes that are missing at the end of a stream."""
    found = events(TcpBuilder().open().send(hello("n1")).skip(50).end().file())
    assert [bad_region.got for bad_region in bad_regions(found)] == ["a gap of 50 bytes in the capture"]
