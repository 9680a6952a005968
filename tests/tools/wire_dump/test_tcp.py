"""Legal TCP behavior and capture artifacts never alter a frame or drop one silently."""

import itertools
import time

import pytest

from conformance.trace.record import Closed, Opened
from tests.tools.wire_dump.packets import (
    ACK,
    FIN,
    RST,
    SYN,
    Packet,
    TcpBuilder,
    all_frames,
    bad_regions,
    enhanced,
    events,
    frames,
    interface,
    ipv4,
    pcap,
    read_with_skips,
    section,
    segment,
)
from tests.tools.wire_dump.samples import answer, heartbeat, hello
from wire_dump.read import reassembly
from wire_dump.read.stream import STOPPED

BEATS = [heartbeat("n1", number) for number in range(12)]
SIZE = len(BEATS[0])
START = 5000


def at(place: int, data: bytes, *, flags: int = ACK, acknowledged: int = 0) -> Packet:
    """Build a client packet that carries `data` at stream offset `place`."""
    return Packet(ipv4(segment(data, START + place, flags, acknowledged=acknowledged)))


def back(place: int = 0, data: bytes = b"", *, flags: int = ACK, acknowledged: int = 0) -> Packet:
    """Build a server packet that carries `data` at stream offset `place`."""
    numbers = segment(data, 900 + place, flags, ports=(8001, 50000), acknowledged=START + acknowledged)
    return Packet(ipv4(numbers, back=True))


def beats(first: int, last: int) -> list[Packet]:
    """Build one client packet for each heartbeat in `BEATS[first:last]`, at its proper stream offset."""
    return [at(SIZE * number, BEATS[number]) for number in range(first, last)]


PROBES = {
    "one byte of nothing": b"\0",
    "one byte of what was before": BEATS[0][-1:],
    "a byte that is a type of frame": b"\x04",
    "the type of the frame that follows": BEATS[0][:1],
    "the type of a frame without a name": b"\x11",
    "no byte": b"",
}


@pytest.mark.parametrize("garbage", PROBES.values(), ids=PROBES)
@pytest.mark.parametrize("probes", [1, 3])
def test_a_capture_may_begin_with_a_keep_alive(garbage: bytes, probes: int) -> None:
    """A keep-alive probe uses the previous sequence number, and may carry a garbage byte (RFC 9293, 3.8.4)."""
    probe = at(-1, garbage)
    sent = back(acknowledged=0)
    assert all_frames(pcap([*[probe, sent] * probes, *beats(0, 3)])) == BEATS[:3]


@pytest.mark.parametrize("garbage", PROBES.values(), ids=PROBES)
def test_keep_alives_change_nothing(garbage: bytes) -> None:
    """Keep-alive probes are ignored at any point in either direction."""
    opening = [at(-1, b"", flags=SYN), back(-1, flags=SYN | ACK)]
    probes = [at(-1, garbage), back(-1, garbage)]
    for first in (opening, []):
        packets = [*first, *(probes if first else []), *beats(0, 3), at(3 * SIZE - 1, garbage), *beats(3, 5)]
        found, unread = read_with_skips(
            pcap([*packets, back(0, answer("n2", 1)), back(-1, garbage), *beats(5, 6)])
        )
        # Without the SYN, the lone answer counts as a frame only once its stream has ended.
        last = [answer("n2", 1), BEATS[5]] if first else [BEATS[5], answer("n2", 1)]
        assert frames(found) == [*BEATS[:5], *last]
        assert (bad_regions(found), unread) == ([], "")


def test_single_bytes_are_not_mistaken_for_keep_alives() -> None:
    """A one-byte segment at the start of a capture counts as data if the following bytes complete a header."""
    data = b"".join(BEATS[:2])
    packets = [at(place, data[place : place + 1]) for place in range(len(data))]
    assert frames(events(pcap(packets))) == BEATS[:2]


def test_a_window_of_zero_is_probed_with_the_next_byte() -> None:
    """A zero-window probe sends one real byte early, which must not be duplicated when it is sent again."""
    packets = [*beats(0, 1), at(SIZE, BEATS[1][:1]), at(SIZE, BEATS[1][:1]), *beats(1, 3)]
    assert all_frames(pcap(packets)) == BEATS[:3]


@pytest.mark.parametrize("accepted", [True, False])
def test_data_on_the_syn_counts_once(accepted: bool) -> None:
    """With TCP Fast Open, the SYN's data is retransmitted if the server did not accept it."""
    again = [] if accepted else [at(0, BEATS[0])]
    packets = [at(-1, BEATS[0], flags=SYN), back(-1, flags=SYN | ACK), *again, *beats(1, 3)]
    assert all_frames(pcap(packets)) == BEATS[:3]


def test_a_simultaneous_open_is_one_connection() -> None:
    """Two crossing SYNs and two SYN-ACKs form a single connection, even if each is captured twice."""
    both = [side for flags in (SYN, SYN | ACK) for side in (at(-1, b"", flags=flags), back(-1, flags=flags))]
    found = events(pcap([*both, *both, *beats(0, 2), back(0, answer("n2", 1))]))
    assert frames(found) == [*BEATS[:2], answer("n2", 1)]
    assert sum(isinstance(event, Opened) for event in found) == 1


def test_a_syn_captured_after_its_data_begins_no_new_connection() -> None:
    """A capture from several interfaces may record a SYN after the data that followed it."""
    for late in (at(-1, b"", flags=SYN), at(-1 - SIZE, b"", flags=SYN)):
        found = events(pcap([*beats(0, 1), late, *beats(1, 3)]))
        assert frames(found) == BEATS[:3]
        assert sum(isinstance(event, Opened) for event in found) == 1


def test_a_stream_captured_on_two_interfaces_counts_once() -> None:
    """Capturing on the `any` device can record every packet twice, either back to back or slightly later."""
    tcp = TcpBuilder().greet()
    for beat in BEATS:
        tcp.send(beat).send(answer("n2", 1), back=True)
    packets = tcp.end().end(back=True).packets
    once = frames(events(pcap(packets)))
    assert len(once) == 2 + 2 * len(BEATS)
    for distance in (1, 5):
        twice = [
            part
            for number in range(0, len(packets), distance)
            for part in packets[number : number + distance] * 2
        ]
        data = section() + interface() + interface()
        data += b"".join(enhanced(packet, number=number % 2) for number, packet in enumerate(twice))
        found, unread = read_with_skips(data)
        assert (frames(found), bad_regions(found), unread) == (once, [], "")
        ends = [type(event) for event in found if isinstance(event, Opened | Closed)]
        assert ends == [Opened, Closed, Closed]


@pytest.mark.parametrize("flags", [FIN | ACK, RST, RST | ACK])
def test_retransmission_after_close_is_not_a_new_connection(flags: int) -> None:
    """Data and closing segments that are retransmitted after a FIN or reset are ignored."""
    tcp = TcpBuilder().greet().send(BEATS[0])
    data = tcp.packets[2:]
    tcp.end(flags=flags)
    if flags & FIN:
        tcp.end(back=True)
    found = events(pcap([*tcp.packets, *data, *tcp.packets[-2:]]))
    assert frames(found) == [hello("n1"), hello("n2"), BEATS[0]]
    assert sum(isinstance(event, Opened) for event in found) == 1


def test_a_fin_may_carry_data_and_arrive_early() -> None:
    """An out-of-order FIN closes the stream only after all the data before it has arrived."""
    packets = [at(-1, b"", flags=SYN), at(SIZE, BEATS[1], flags=FIN | ACK), *beats(0, 1)]
    found = events(pcap(packets))
    assert frames(found) == BEATS[:2]
    assert [event.how for event in found if isinstance(event, Closed)] == ["fin"]


@pytest.mark.parametrize("with_syn", [True, False])
@pytest.mark.parametrize("distance", [-(1 << 31), -(1 << 28), 1 << 31, 3 << 30])
@pytest.mark.parametrize("has_ended", [True, False])
def test_a_reused_port_begins_a_new_connection(with_syn: bool, distance: int, has_ended: bool) -> None:
    """Port reuse is detected even if the capture lacks both the old connection's FIN and the new one's SYN."""
    end = [at(3 * SIZE, b"", flags=FIN | ACK), back(0, flags=FIN | ACK)] if has_ended else []
    syn = [at(distance - 1, b"", flags=SYN)] if with_syn else []
    again = [at(distance + SIZE * number, BEATS[number]) for number in range(4, 8)]
    found = events(pcap([*beats(0, 3), *end, *syn, *again]))
    assert frames(found) == [*BEATS[:3], *BEATS[4:8]]
    assert sum(isinstance(event, Opened) for event in found) == 2


def test_a_connection_without_syn_ends_when_its_port_is_reused() -> None:
    """A SYN starts a new connection even if only the server's side of the previous one was captured."""
    first = [back(0, answer("n2", 1), acknowledged=1 << 30)]
    second = [at(-1, b"", flags=SYN), *beats(0, 1), back(70_000 - 1, flags=SYN | ACK)]
    found = events(pcap([*first, *second, back(70_000, answer("n2", 2))]))
    assert frames(found) == [answer("n2", 1), BEATS[0], answer("n2", 2)]
    assert sum(isinstance(event, Opened) for event in found) == 2


def test_a_reset_of_another_connection_is_ignored() -> None:
    """A reset far outside the window is stale or forged, so it is counted but does not close the connection."""
    found, unread = read_with_skips(pcap([*beats(0, 2), at(1 << 30, b"", flags=RST), *beats(2, 4)]))
    assert (frames(found), unread) == (BEATS[:4], "1 TCP reset of another connection")
    assert not any(isinstance(event, Closed) for event in found)


def test_reading_continues_after_a_gap() -> None:
    """A gap that starts and ends inside frames loses only the frames that it touches."""
    data = b"".join(BEATS)
    parts = [(0, 2 * SIZE - 30), (4 * SIZE + 11, 9 * SIZE), (9 * SIZE, 12 * SIZE)]
    packets = [at(-1, b"", flags=SYN), *(at(begin, data[begin:end]) for begin, end in parts)]
    found = events(pcap(packets))
    assert frames(found) == [BEATS[0], *BEATS[5:]]
    assert [bad_region.serious for bad_region in bad_regions(found)] == [True, False]
    assert bad_regions(found)[1].next == f"frames continue at offset {5 * SIZE:,}"


def test_a_frame_between_two_gaps_is_found() -> None:
    """A lone frame between two gaps is accepted because it ends exactly where the second gap starts."""
    packets = [*beats(0, 1), *beats(2, 3), *beats(5, 7)]
    found = events(pcap(packets))
    assert frames(found) == [BEATS[0], BEATS[2], *BEATS[5:7]]
    assert [bad_region.got for bad_region in bad_regions(found)] == [
        f"a gap of {SIZE} bytes in the capture",
        f"a gap of {2 * SIZE} bytes in the capture",
    ]


def test_a_gap_at_the_start_is_reported() -> None:
    """If the first frame after the SYN is missing, the gap is reported and the later frames are still read."""
    found = events(pcap([at(-1, b"", flags=SYN), *beats(1, 4)]))
    assert frames(found) == BEATS[1:4]
    assert bad_regions(found)[0].got == f"a gap of {SIZE} bytes in the capture"


def test_segments_after_their_gap_are_counted(monkeypatch: pytest.MonkeyPatch) -> None:
    """A segment that arrives after its bytes were reported as a gap is counted as too late."""
    monkeypatch.setattr(reassembly, "WAITING_SEGMENTS_MAX", 3)
    found, unread = read_with_skips(pcap([*beats(0, 1), *beats(2, 9), *beats(1, 2), *beats(9, 10)]))
    assert frames(found) == [BEATS[0], *BEATS[2:10]]
    assert unread == "1 TCP segment that arrived too late"


def test_segments_from_before_the_capture_are_counted() -> None:
    """If a capture starts with a reordered segment, those that precede it in the stream are counted
    as skipped.
    """
    found, unread = read_with_skips(pcap([*beats(2, 3), *beats(0, 2), *beats(3, 4)]))
    assert frames(found) == BEATS[2:4]
    assert unread == "2 TCP segments from before the start of the capture"


def test_segments_after_unreadable_bytes_are_counted() -> None:
    """Unreadable bytes stop the reading of their own direction only."""
    tcp = (
        TcpBuilder()
        .open()
        .send(b"GET / HTTP/1.1\r\n")
        .send(b"Host: x\r\n")
        .send(b"\r\n")
        .send(hello("n2"), back=True)
    )
    found, unread = read_with_skips(tcp.file())
    assert frames(found) == [hello("n2")]
    assert unread == "2 TCP segments after bytes that are not frames"


def test_a_search_without_a_result_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    """A failed search for a frame boundary is reported at the end of the stream or at the search limit."""
    noise = bytes(range(32, 127)) * 20
    [bad_region] = bad_regions(events(pcap([at(0, noise)])))
    assert bad_region.got.endswith(f"and no frame in {len(noise):,} bytes")
    [bad_region] = bad_regions(events(pcap([at(0, noise)]), resync=True))
    assert bad_region.got == f"no frame in {len(noise):,} bytes"
    monkeypatch.setattr("wire_dump.read.stream.SEARCHED_BYTES_MAX", 3000)
    found, unread = read_with_skips(
        pcap([at(0, noise), at(len(noise), noise), *beats(50, 50), at(2 * len(noise), noise)])
    )
    assert bad_regions(found)[0].next == STOPPED
    assert unread == "1 TCP segment after bytes that are not frames"


def test_the_search_in_a_foreign_stream_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    """The search gives up in bounded time on a stream that is full of plausible but false headers."""
    part = b"\x0c\0\2n1\0\x0f\xff\xf0\x86" * 100
    monkeypatch.setattr("wire_dump.read.stream.SEARCHED_BYTES_MAX", 1 << 17)
    count = (1 << 19) // len(part)
    began = time.process_time()
    found, unread = read_with_skips(
        pcap([at(0, b"??"), *(at(2 + len(part) * number, part) for number in range(count))])
    )
    assert frames(found) == [] and "after bytes that are not frames" in unread
    assert time.process_time() - began < 20


def test_alternating_directions_are_read() -> None:
    """Frames are reassembled when segments split them arbitrarily and the two directions alternate."""
    here = b"".join(BEATS)
    there = b"".join(answer("n2", number) for number in range(12))
    packets = [
        packet
        for place in range(0, max(len(here), len(there)), 37)
        for packet in (at(place, here[place : place + 37]), back(place, there[place : place + 37]))
    ]
    assert sorted(frames(events(pcap(packets)))) == sorted([*BEATS, *(answer("n2", n) for n in range(12))])


@pytest.mark.parametrize("order", [*itertools.permutations(range(4))])
def test_any_order_of_four_segments_gives_the_same_frames(order: tuple[int, ...]) -> None:
    """Once the SYN has fixed the start of the stream, the order of the segments does not matter."""
    packets = [at(-1, b"", flags=SYN), *(beats(number, number + 1)[0] for number in order)]
    assert all_frames(pcap(packets)) == BEATS[:4]
