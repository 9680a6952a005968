"""Every supported encapsulation yields the same frames as in tshark, and skipped data is reported."""

import random
import struct
import subprocess
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path

import pytest

from tests.support import for_each
from tests.tools.wire_dump.packets import (
    ACK,
    SYN,
    Packet,
    all_frames,
    enhanced,
    ethernet,
    frames,
    interface,
    ipv4,
    ipv6,
    pcap,
    read_with_skips,
    section,
    segment,
)
from tests.tools.wire_dump.samples import DATA, heartbeat, hello
from tests.tools.wire_dump.test_kept_capture import dissected
from wire_dump.read import fragments
from wire_dump.read.links import LINK_NAMES
from wire_dump.read.packet import LAYERS_MAX

SENT = [hello("n1"), heartbeat("n1", 1)]
CONTENTS = [(b"", 9, SYN), (SENT[0], 10, ACK), (SENT[1], 10 + len(SENT[0]), ACK)]
SEGMENTS = [segment(*each) for each in CONTENTS]
IP4 = [ipv4(content) for content in SEGMENTS]
IP6 = [ipv6(content) for content in SEGMENTS]
MACS = bytes.fromhex("001b21000001 001b21000002")
NAMED = [MACS + ethernet(packet)[12:] for packet in IP4]
ETHERNET = [ethernet(packet) for packet in IP4]


def behind(head: bytes, packets: Sequence[bytes]) -> list[bytes]:
    return [head + packet for packet in packets]


def in_pppoe(protocol: bytes, packets: Sequence[bytes]) -> list[bytes]:
    return [b"\x11\0\0\7" + struct.pack(">H", 2 + len(packet)) + protocol + packet for packet in packets]


def on_ethernet(kind: int, head: bytes, packets: Sequence[bytes]) -> list[bytes]:
    """Prefix each packet with `head`, and wrap it in an Ethernet frame with EtherType `kind`."""
    return [ethernet(head + packet, kind) for packet in packets]


def in_ip(protocol: int, head: bytes, packets: Sequence[bytes]) -> list[bytes]:
    """Prefix each packet with `head`, and wrap it in an IPv4 packet with the given protocol number."""
    return [ipv4(head + packet, protocol=protocol) for packet in packets]


def in_udp(port: int, head: bytes, packets: Sequence[bytes]) -> list[bytes]:
    return [
        ipv4(struct.pack(">HHHH", 40000, port, 8 + len(head + packet), 0) + head + packet, protocol=17)
        for packet in packets
    ]


def with_extension(number: int, head: bytes, packets: Sequence[bytes]) -> list[bytes]:
    """Insert an extension header of type `number` before the TCP segment of each IPv6 packet."""
    return [ipv6(bytes([6]) + head + packet[40:], following=number) for packet in packets]


def in_pptp(packet: bytes) -> bytes:
    """Prefix a packet with enhanced GRE's key, sequence and acknowledgment fields, and a PPP header."""
    return struct.pack(">HHII", 4 + len(packet), 7, 1, 2) + b"\xff\x03" + PPP4 + packet


def options(packet: bytes) -> bytes:
    """Insert eight bytes of options into an IPv4 packet's header."""
    total = struct.unpack(">H", packet[2:4])[0] + 8
    return b"\x47" + packet[1:2] + struct.pack(">H", total) + packet[4:20] + b"\1" * 7 + b"\0" + packet[20:]


PPP4 = b"\x00\x21"
PPP6 = b"\x00\x57"
LABELS = struct.pack(">II", 16 << 12 | 64, 17 << 12 | 0x100 | 64)
NFLOG = b"\x02\0\0\0" + struct.pack("<HHI", 8, 1, 0) + struct.pack("<HH4s", 8, 10, b"x\0\0\0")
CHAIN = bytes([43, 0]) + bytes(6) + bytes([6, 1]) + bytes(14)
"""Two IPv6 extension headers: hop-by-hop options, followed by a routing header."""

# The cases that tshark cannot confirm, because it does not recognize them without extra configuration.
UNKNOWN_TO_TSHARK = {
    "an aggregated label of a bridge",
    "NFLOG in the other byte order",
    "PKTAP around raw IP",
    "a length for the card to fill in",
    "an IPv6 length for the card to fill in",
    "IPNET",
    "PPP of pppd, with a direction",
    "ENC",
    "PPP in GRE",
}
CASES: dict[str, tuple[int, list[bytes]]] = {
    "raw": (101, IP4),
    "raw, BSD's own number": (12, IP4),
    "raw, OpenBSD's own number": (14, IP6),
    "IPv4 alone": (228, IP4),
    "IPv6 alone": (229, IP6),
    "null, little": (0, behind(b"\x02\0\0\0", IP4)),
    "null, big, IPv6": (0, behind(b"\0\0\0\x1e", IP6)),
    "loop": (108, behind(b"\0\0\0\x02", IP4)),
    "ethernet": (1, ETHERNET),
    "ethernet, with its checksum": (1, [frame + b"\x12\x34\x56\x78" for frame in ETHERNET]),
    "ethernet, IPv6": (1, [ethernet(packet, 0x86DD) for packet in IP6]),
    "VLANs": (1, [ethernet(packet, vlans=[0x88A8, 0x8100, 0x9100]) for packet in IP4]),
    "IEEE 802.3 with SNAP": (
        1,
        [bytes(12) + struct.pack(">H", 8 + len(p)) + b"\xaa\xaa\x03\0\0\0\x08\x00" + p for p in IP4],
    ),
    "an aggregated label of a bridge": (1, on_ethernet(0x893F, bytes(6) + b"\x08\x00", IP4)),
    "cooked": (113, behind(bytes(14) + b"\x08\x00", IP4)),
    "cooked 2": (276, behind(b"\x08\x00" + bytes(18), IP4)),
    "cooked, VLAN": (113, behind(bytes(14) + b"\x81\x00\x00\x07\x08\x00", IP4)),
    "cooked 2, VLAN": (276, behind(b"\x81\x00" + bytes(18) + b"\x00\x07\x08\x00", IP4)),
    "PPP": (9, behind(PPP4, IP4)),
    "PPP with address and control": (9, behind(b"\xff\x03" + PPP6, IP6)),
    "PPP with a short protocol": (9, behind(b"\x21", IP4)),
    "PPP like HDLC": (50, behind(b"\xff\x03" + PPP4, IP4)),
    "PPP of pppd, with a direction": (204, behind(b"\x01\xff\x03" + PPP4, IP4)),
    "HDLC of Cisco": (104, behind(b"\x0f\x00\x08\x00", IP4)),
    "PPPoE": (1, on_ethernet(0x8864, b"", in_pppoe(PPP4, IP4))),
    "PPPoE as a link": (51, in_pppoe(PPP6, IP6)),
    "ENC": (109, behind(struct.pack("<III", 2, 0, 0), IP4)),
    "IPNET": (226, behind(b"\1\2" + bytes(22), IP4)),
    "NFLOG": (239, [NFLOG + struct.pack("<HH", 4 + len(packet), 9) + packet for packet in IP4]),
    "NFLOG in the other byte order": (
        239,
        [b"\x02\0\0\0" + struct.pack(">HHIHH", 8, 1, 0, 4 + len(packet), 9) + packet for packet in IP4],
    ),
    "PKTAP around raw IP": (258, behind(struct.pack("<III", 108, 1, 12) + bytes(96), IP4)),
    "MPLS": (1, on_ethernet(0x8847, LABELS, IP4)),
    "MPLS, IPv6": (1, on_ethernet(0x8847, LABELS, IP6)),
    "MPLS with a control word": (
        1,
        on_ethernet(0x8847, LABELS + bytes(4), NAMED),
    ),
    "IP in IP": (101, in_ip(4, b"", IP4)),
    "IPv6 in IPv4": (101, in_ip(41, b"", IP6)),
    "IPv4 in IPv6": (101, [ipv6(packet, following=4) for packet in IP4]),
    "GRE": (101, in_ip(47, b"\0\0\x08\0", IP4)),
    "GRE, IPv6": (101, in_ip(47, b"\0\0\x86\xdd", IP6)),
    "GRE with checksum, key and number": (101, in_ip(47, b"\xb0\0\x08\0" + bytes(12), IP4)),
    "GRE with Ethernet": (101, in_ip(47, b"\0\0\x65\x58", ETHERNET)),
    "GRE with MPLS": (101, in_ip(47, b"\0\0\x88\x47" + LABELS, IP4)),
    "ERSPAN I": (101, in_ip(47, b"\0\0\x88\xbe", ETHERNET)),
    "ERSPAN II": (101, in_ip(47, b"\x10\0\x88\xbe\0\0\0\1\x10\x07\0\1\0\0\0\0", ETHERNET)),
    "ERSPAN III": (101, in_ip(47, b"\x10\0\x22\xeb\0\0\0\1\x20\x07\0\1" + bytes(8), ETHERNET)),
    "PPP in GRE": (101, in_ip(47, b"\x30\x81\x88\x0b", [*map(in_pptp, IP4)])),
    "VXLAN": (101, in_udp(4789, b"\x08\0\0\0\0\0\x07\0", ETHERNET)),
    "GENEVE": (101, in_udp(6081, b"\x01\0\x65\x58\0\0\x07\0" + bytes(4), ETHERNET)),
    "Ethernet in IP": (101, in_ip(97, b"\x30\0", ETHERNET)),
    "MPLS in IP": (101, in_ip(137, LABELS, IP4)),
    "IPv4 options": (101, [*map(options, IP4)]),
    "IPv4 with an authentication header": (101, in_ip(51, bytes([6, 4]) + bytes(22), SEGMENTS)),
    "hop-by-hop options": (101, with_extension(0, b"\0\1\4\0\0\0\0", IP6)),
    "destination options": (101, with_extension(60, b"\0\1\4\0\0\0\0", IP6)),
    "two extension headers, TCP options": (
        229,
        [ipv6(CHAIN + segment(*each, options=bytes(12)), following=0) for each in CONTENTS],
    ),
    "a routing header": (101, with_extension(43, b"\0\0\0\0\0\0\0", IP6)),
    "IPv6 with an authentication header": (101, with_extension(51, b"\4" + bytes(22), IP6)),
    "a fragment that is the whole": (101, with_extension(44, bytes(7), IP6)),
    "a length for the card to fill in": (101, [ipv4(content, total=0) for content in SEGMENTS]),
    "an IPv6 length for the card to fill in": (101, [p[:4] + bytes(2) + p[6:] for p in IP6]),
}


@for_each("name", CASES)
def test_every_link_and_tunnel_gives_the_same_frames(name: str) -> None:
    link, packets = CASES[name]
    assert all_frames(pcap(map(Packet, packets), link)) == SENT


@for_each("name", CASES)
def test_a_truncated_packet_is_read_or_counted(name: str) -> None:
    """A packet truncated anywhere in its headers is counted as skipped, and raises no exception."""
    link, packets = CASES[name]
    whole = packets[1]
    data = pcap([Packet(whole, captured=size) for size in range(len(whole) - len(SENT[0]))], link)
    found, unread = read_with_skips(data)
    assert frames(found) == []
    assert "cut off within their headers" in unread


@pytest.mark.extended
@pytest.mark.needs("tshark")
def test_tshark_finds_the_same_bytes_in_every_link_and_tunnel(tmp_path: Path) -> None:
    """tshark extracts the same TCP payloads from the packets in `CASES`, which confirms that they are well
    formed.
    """
    names = [name for name in CASES if name not in UNKNOWN_TO_TSHARK]
    parts = [section(), *(interface(CASES[name][0]) for name in names)]
    parts += [
        enhanced(Packet(packet), number=number)
        for number, name in enumerate(names)
        for packet in CASES[name][1][1:]
    ]
    path = tmp_path / "all.pcapng"
    path.write_bytes(b"".join(parts))
    found: dict[str, list[str]] = {name: [] for name in names}
    for number, payload in dissected(path, "frame.interface_id", "tcp.payload", only="tcp.payload"):
        found[names[int(number)]].append(payload)
    assert found == {name: [sent.hex() for sent in SENT] for name in names}


def fragmented(packet: bytes, size: int) -> list[bytes]:
    """Split an IPv4 packet into fragments with at most `size` bytes of payload each."""
    content = packet[20:]
    identity = int.from_bytes(packet[26:28])
    return [
        ipv4(content[at : at + size], identity=identity, fragment=at // 8 | 0x2000 * (at + size < len(content)))
        for at in range(0, len(content), size)
    ]


def fragmented6(packet: bytes, size: int) -> list[bytes]:
    content = packet[40:]
    return [
        ipv6(
            struct.pack(">BBHI", 6, 0, at | (at + size < len(content)), int.from_bytes(packet[44:48]))
            + content[at : at + size],
            following=44,
        )
        for at in range(0, len(content), size)
    ]


@pytest.mark.parametrize("seed", range(6))
@pytest.mark.parametrize("cut", [fragmented, fragmented6])
def test_fragments_are_reassembled_in_any_order(seed: int, cut: Callable[[bytes, int], list[bytes]]) -> None:
    """IP fragments are reassembled even if they are shuffled, duplicated and interleaved with
    another packet's.
    """
    rng = random.Random(seed)
    first, *packets = IP4 if cut is fragmented else IP6
    parts = [part for packet in packets for part in cut(packet, rng.choice((8, 24, 64)))]
    parts += rng.choices(parts, k=3)
    rng.shuffle(parts)
    found, unread = read_with_skips(pcap(map(Packet, [first, *parts])))
    assert frames(found) == SENT
    assert unread == "" or unread.endswith("of incomplete packets")


def test_fragments_of_incomplete_packets_are_counted(monkeypatch: pytest.MonkeyPatch) -> None:
    """Fragments are counted as skipped if their packet is never completed, is evicted, or has too
    many parts.
    """
    parts = fragmented(IP4[1], 24)
    missing = f"{len(parts) - 1} IP fragments of incomplete packets"
    assert read_with_skips(pcap(map(Packet, parts[1:])))[1] == missing
    monkeypatch.setattr(fragments, "UNFINISHED_MAX", 1)
    others = fragmented(IP4[2], 24)[1:]
    found, unread = read_with_skips(pcap(map(Packet, [*parts[1:], *others, *parts[:1]])))
    assert frames(found) == []
    assert unread == f"{len(parts) + len(others)} IP fragments of incomplete packets"
    monkeypatch.setattr(fragments, "PARTS_MAX", 2)
    assert read_with_skips(pcap(map(Packet, parts)))[1].endswith("of incomplete packets")


def test_truncation_of_an_offloaded_packet_is_detected() -> None:
    """With segmentation offload the IP length is 0, so the missing bytes are computed from the capture's
    length.
    """
    packet = ipv4(segment(b"".join(SENT) + bytes(500), 10), total=0)
    data = pcap([Packet(ipv4(SEGMENTS[0])), Packet(packet, captured=40 + sum(map(len, SENT)))])
    found, _ = read_with_skips(data)
    assert frames(found) == SENT
    assert any("500 bytes" in getattr(event, "got", "") for event in found)


def stacked(levels: int) -> bytes:
    """Build an Ethernet frame with `levels` nested VLAN tags."""
    return ethernet(IP4[1], vlans=[0x8100] * levels)


SKIPPED: dict[str, tuple[int, Iterable[bytes]]] = {
    "2 packets of link type 127 (IEEE 802.11 with radiotap)": (127, [b"", b"x"]),
    "1 packet of link type 147 (private use)": (147, [b"x"]),
    "1 packet of link type 65000": (65000, [b"x"]),
    "1 packet of EtherType 0x0806 (ARP)": (1, [ethernet(b"arp", 0x0806)]),
    "1 packet of EtherType 0x1234": (1, [ethernet(b"?", 0x1234)]),
    "1 packet of IEEE 802.2 without a SNAP header": (1, [ethernet(b"\x42\x42\x03", 38)]),
    "1 packet of UDP, 1 packet of ESP, encrypted, 1 packet of IP protocol 200": (
        101,
        [ipv4(bytes(8), protocol=number) for number in (17, 50, 200)],
    ),
    "1 packet of UDP": (101, [ipv6(bytes(16), following=17)]),
    "1 packet of PPP protocol 0xc021": (9, [b"\xc0\x21\1"]),
    "1 packet of GRE with source routing": (101, in_ip(47, b"\x40\0\x08\0", IP4[:1])),
    "1 packet of MPLS with neither IP nor Ethernet in it": (
        1,
        on_ethernet(0x8847, LABELS + b"\xf0", [bytes(40)]),
    ),
    "1 packet of MPLS with more than 32 labels": (1, on_ethernet(0x8847, bytes(400), IP4[:1])),
    "1 packet of NFLOG without a packet in it": (239, [bytes(40)]),
    "1 packet of PKTAP with link type 258": (258, [struct.pack("<III", 12, 1, 258) + IP4[0]]),
    "1 packet whose IP version is neither 4 nor 6": (101, [b"\x50" + bytes(40)]),
    "1 packet with an inconsistent IPv4 header": (101, [b"\x44" + IP4[0][1:]]),
    "1 packet with an inconsistent TCP header": (101, [IP4[0][:32] + b"\x10" + IP4[0][33:]]),
    "1 packet with a truncated fragment": (101, [fragmented(IP4[1], 24)[0][:-1]]),
    "1 packet with a truncated header": (101, [IP4[0][:30]]),
    f"1 packet with more than {LAYERS_MAX} layers": (1, [stacked(40)]),
    f"1 packet with more than {LAYERS_MAX} IPv6 extension headers": (
        101,
        [ipv6(bytes(400), following=0)],
    ),
}


@pytest.mark.parametrize("expected", SKIPPED)
def test_skipped_packets_are_counted_by_reason(expected: str) -> None:
    """Each kind of unsupported or malformed packet is reported with its own reason."""
    link, packets = SKIPPED[expected]
    found, unread = read_with_skips(pcap(map(Packet, packets), link))
    assert (frames(found), unread) == ([], expected)


def test_checksum_bits_are_not_part_of_the_link_type() -> None:
    """The high bits of a pcap link type announce a trailing checksum, which is ignored like padding."""
    data = pcap(map(Packet, [frame + b"\1\2\3\4" for frame in ETHERNET]), 1 | 0x04000000 | 4 << 28)
    assert read_with_skips(data)[1] == "" and frames(read_with_skips(data)[0]) == SENT


def test_no_link_type_has_two_meanings() -> None:
    """`LINK_NAMES` names only unsupported link types, so it must not list any that wire-dump can read."""
    assert not LINK_NAMES.keys() & {link for link, _ in CASES.values()}


@pytest.mark.needs("tshark")
@pytest.mark.parametrize("form", ["pcap", "nsecpcap", "pcapng", "modpcap"])
def test_files_from_editcap_can_be_read(form: str, tmp_path: Path) -> None:
    """Converting a capture to another file format with editcap does not change its frames."""
    path = tmp_path / "again"
    subprocess.run(["editcap", "-F", form, DATA / "cluster.pcap", path], check=True, timeout=200)
    expected, found = (read_with_skips(each.read_bytes()) for each in (DATA / "cluster.pcap", path))
    assert frames(found[0]) == frames(expected[0]) and found[1] == ""


@pytest.mark.needs("tshark")
def test_files_from_text2pcap_can_be_read(tmp_path: Path) -> None:
    """The IPv4 and IPv6 captures that text2pcap builds from hex yield the original frames."""
    rows = [(at, sent[at : at + 16]) for sent in SENT for at in range(0, len(sent), 16)]
    text = "".join(f"{at:06x} {row.hex(' ')}\n" for at, row in rows)
    (tmp_path / "hex").write_text(text, encoding="ascii")
    for headers in (["-T", "50000,8001"], ["-6", "::1,::2", "-T", "50000,8001"]):
        command = ["text2pcap", "-q", *headers, str(tmp_path / "hex"), str(tmp_path / "made.pcap")]
        subprocess.run(command, check=True, timeout=200, capture_output=True)
        assert frames(read_with_skips((tmp_path / "made.pcap").read_bytes())[0]) == SENT
