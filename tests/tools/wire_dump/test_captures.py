"""Every capture format yields the same frames, and corruption is reported with its location."""

import bz2
import gzip
import lzma
import struct
from collections.abc import Callable

import pytest

from conformance.trace.record import Closed
from tests.tools.wire_dump.packets import (
    RST,
    SYN,
    Packet,
    TcpBuilder,
    bad_regions,
    block,
    enhanced,
    ethernet,
    events,
    frame_events,
    frames,
    interface,
    ipv4,
    old_packet,
    pcap,
    read_with_skips,
    section,
    segment,
    simple_packet,
)
from tests.tools.wire_dump.samples import answer, heartbeat, hello
from wire_dump.errors import SourceError
from wire_dump.read.capture import PACKET_BYTES_MAX
from wire_dump.read.events import BadBytes, FrameEvent

SENT = hello("n1") + heartbeat("n1", 1)
PLAIN = [ipv4(segment(sequence=9, flags=SYN)), ipv4(segment(SENT, 10))]


@pytest.mark.parametrize("order", ["<", ">"])
@pytest.mark.parametrize("nano", [False, True])
def test_times_are_right_in_both_byte_orders_and_resolutions(order: str, nano: bool) -> None:
    """Event times are measured from the first packet of the capture."""
    packets = [Packet(PLAIN[0], 5_000_000_000), Packet(PLAIN[1], 5_250_001_000)]
    times = [event.time for event in frame_events(pcap(packets, order=order, nano=nano))]
    assert times == pytest.approx([0.250001, 0.250001], abs=1e-9)


@pytest.mark.parametrize("order", ["<", ">"])
def test_pcapng_gives_the_same_frames(order: str) -> None:
    """A pcapng file may mix all three packet block types, several interfaces and sections, and unrelated
    blocks.
    """
    resolution = struct.pack(order + "HHB3x", 9, 1, 9) + struct.pack(order + "HHq", 14, 8, 100)
    data = (
        section(order)
        + interface(101, order, options=resolution + struct.pack(order + "HH", 0, 0))
        + interface(1, order, options=struct.pack(order + "HHB3x", 9, 1, 0x80 | 10))
        + enhanced(Packet(PLAIN[0], 1_000_000_000), order, 0, 1_000_000_000)
        + block(4, b"names", order)
        + block(0x40000000, bytes(4000), order)
        + enhanced(Packet(ethernet(ipv4(segment(hello("n1"), 10))), 1_500_000_000), order, 1, 1 << 10)
        + section(order)
        + interface(101, order, snap=65535)
        + simple_packet(ipv4(segment(heartbeat("n1", 1), 10 + len(hello("n1")))), order)
        + old_packet(ipv4(segment(heartbeat("n1", 2), 10 + len(SENT))), order)
    )
    assert frames(events(data)) == [hello("n1"), heartbeat("n1", 1), heartbeat("n1", 2)]


WHOLE = pcap(map(Packet, PLAIN))
WHOLE_NG = section() + interface() + b"".join(enhanced(Packet(packet)) for packet in PLAIN)
DAMAGED = {
    "a file header cut off": (WHOLE[:20], "24 bytes of the header of a pcap file"),
    "a packet header cut off": (WHOLE[:30], "16 bytes of the header of a packet"),
    "a packet cut off": (WHOLE[:-3], "bytes of a packet"),
    "a packet of 4 GB": (
        WHOLE[:24] + struct.pack("<IIII", 0, 0, 0xFFFFFFFF, 1),
        "a packet of at most 16,777,216",
    ),
    "a block header cut off": (WHOLE_NG[: 28 + 20 + 5], "8 bytes of the header of a block"),
    "a block cut off": (WHOLE_NG[:-3], "bytes of a block"),
    "a block too small": (section() + struct.pack("<II", 6, 8), "a block of 12 to 16,777,216 bytes"),
    "a block too large": (
        section() + struct.pack("<II", 6, PACKET_BYTES_MAX + 4),
        "a block of 12 to 16,777,216",
    ),
    "two lengths that differ": (WHOLE_NG[:-4] + b"\1\0\0\0", "the block's length again"),
    "no byte order": (block(0x0A0D0D0A, b"none" + bytes(12)), "a byte-order magic"),
    "a section cut off": (section()[:20], "a whole section header"),
    "a packet of no interface": (section() + enhanced(Packet(PLAIN[0])), "one of 0 interfaces"),
    "a packet longer than its block": (
        section() + interface() + block(6, struct.pack("<IIIII", 0, 0, 0, 99, 99)),
        "at most 0 captured bytes",
    ),
    "a packet without its header": (
        section() + interface() + block(6, b"1234"),
        "20 bytes of a packet's header",
    ),
    "an interface cut off": (section() + block(1, b"1234"), "an interface"),
}


@pytest.mark.parametrize("name", DAMAGED)
def test_a_damaged_file_is_reported_and_reading_ends(name: str) -> None:
    """The last event of a corrupt capture says what was expected, and that the rest of the file was skipped."""
    data, expected = DAMAGED[name]
    last = events(data)[-1]
    assert isinstance(last, BadBytes)
    assert expected in last.expected
    assert last.next == "the rest of the file is not read"


def test_other_packets_than_tcp_are_skipped_and_counted() -> None:
    """UDP, empty and truncated packets are counted as skipped, and do not disturb the TCP stream."""
    other = [ipv4(b"datagram", protocol=17), b"", b"\x45", ipv4(segment(b"x")[:12])]
    found, unread = read_with_skips(pcap(map(Packet, [*other, *PLAIN])))
    assert (len(frames(found)), bad_regions(found)) == (2, [])
    assert unread == "3 packets with a truncated header, 1 packet of UDP"


def test_headers_with_wrong_lengths_are_refused() -> None:
    """A TCP segment is skipped if its header length is below 20 bytes or extends beyond the packet."""
    short = bytearray(segment(SENT, 10))
    short[12] = 0x40
    long = bytearray(segment(b"", 10))
    long[12] = 0xF0
    found, unread = read_with_skips(pcap([Packet(ipv4(bytes(short))), Packet(ipv4(bytes(long)))]))
    assert (found, unread) == ([], "2 packets with an inconsistent TCP header")


def test_a_snap_length_damages_only_truncated_frames() -> None:
    """A truncated frame's header gives its length, so reading resumes at the next frame."""
    long = hello("n1") + heartbeat("n1", 1)
    tcp = TcpBuilder().open().send(long, captured=len(hello("n1")) + 30).send(heartbeat("n1", 2)).end()
    found = events(tcp.file())
    assert frames(found) == [hello("n1"), heartbeat("n1", 2)]
    [bad_region] = bad_regions(found)
    assert bad_region.expected == f"all {len(heartbeat('n1', 1))} bytes of this APPEND_ENTRIES_REQ"
    assert bad_region.offset == len(hello("n1"))


def test_the_end_of_a_connection_is_reported() -> None:
    """Each FIN and reset is reported, and reusing the ports afterwards starts a new connection."""
    first = TcpBuilder().greet().end().end(back=True)
    second = TcpBuilder(500_000).open().send(hello("n1")).end(flags=RST)
    third = TcpBuilder(900_000).open().send(hello("n3")).send(answer("n3", 1))
    packets = [*first.packets, *second.packets, *third.packets]
    found = events(pcap(packets))
    ends = [(event.connection, event.how) for event in found if isinstance(event, Closed)]
    assert ends == [(1, "fin"), (1, "fin"), (2, "reset")]
    assert [event.connection for event in found if isinstance(event, FrameEvent)] == [1, 1, 2, 3, 3]


def test_a_new_syn_begins_a_new_connection_even_without_a_fin() -> None:
    """When a SYN replaces a connection, the old connection's incomplete frame is reported."""
    old = TcpBuilder().open().send(hello("n1")[:30])
    new = TcpBuilder(70_000).open().send(hello("n1"))
    found = events(pcap([*old.packets, *new.packets]))
    assert frames(found) == [hello("n1")]
    assert bad_regions(found)[0].got == "30, then the end"


def test_the_file_format_of_a_changed_libpcap_is_read() -> None:
    """The modified pcap format has a different magic number and eight more bytes in each packet header."""
    for order in "<>":
        data = struct.pack(order + "IHHiIII", 0xA1B2CD34, 2, 4, 0, 0, 65535, 101)
        for packet in PLAIN:
            data += struct.pack(order + "IIIIIHBx", 0, 0, len(packet), len(packet), 3, 0x0800, 0) + packet
        assert frames(events(data)) == [hello("n1"), heartbeat("n1", 1)]
        assert "24 bytes of the header of a packet" in bad_regions(events(data[:40]))[0].expected


def test_sections_of_a_pcapng_file_may_differ_in_their_byte_order() -> None:
    """Concatenated pcapng files can mix byte orders. Blocks of unknown types are counted as skipped."""
    data = b"".join(
        section(order) + block(number, b"?", order) + interface(101, order) + enhanced(Packet(packet), order)
        for order, number, packet in (("<", 9, PLAIN[0]), (">", 0xBAD, PLAIN[1]))
    )
    found, unread = read_with_skips(data)
    assert frames(found) == [hello("n1"), heartbeat("n1", 1)]
    assert unread == "1 pcapng block of type 0x00000009, 1 pcapng block of type 0x00000bad"


@pytest.mark.slow
@pytest.mark.parametrize("pack", [gzip.compress, bz2.compress, lzma.compress])
def test_compressed_captures_can_be_read(pack: Callable[[bytes], bytes]) -> None:
    """Concatenated archives are read in full, truncated ones up to the cut, and nested ones are rejected."""
    tcp = TcpBuilder().open().send(hello("n1"))
    for number in range(1000):
        tcp.send(heartbeat("n1", number))
    data = tcp.file()
    assert frames(events(pack(data))) == frames(events(data)) != []
    assert frames(events(pack(data[:1000]) + pack(data[1000:]))) == frames(events(data))
    packed = pack(data)
    found = events(packed[: len(packed) // 2])
    assert frames(found) == frames(events(data))[: len(frames(found))]
    assert [bad_region.expected for bad_region in bad_regions(found)][-1] == "compressed data"
    with pytest.raises(SourceError, match="is compressed"):
        events(pack(packed))


def test_a_damaged_compressed_file_is_reported() -> None:
    """Corrupting any byte after the gzip magic number raises no exception, and a bad trailer is reported."""
    packed = bytearray(gzip.compress(WHOLE))
    for at in range(2, len(packed)):
        wrong = bytes(packed[:at]) + bytes([packed[at] ^ 0xFF]) + bytes(packed[at + 1 :])
        assert isinstance(events(wrong), list)
    assert bad_regions(events(bytes(packed[:-4]) + b"xxxx"))[-1].expected == "compressed data"
