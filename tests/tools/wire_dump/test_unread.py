"""Skipped input is reported on standard error, and the exit status shows if nothing was readable."""

import gzip
import json
from pathlib import Path

import pytest

from tests.tools.wire_dump.packets import Packet, TcpBuilder, enhanced, ethernet, interface, ipv4, pcap, section
from tests.tools.wire_dump.running import Tool
from tests.tools.wire_dump.samples import DATA, heartbeat, hello
from wire_dump.read.capture import REASONS_MAX, SHOWN_MAX, SkipCounter

SENT = TcpBuilder().open().send(hello("n1")).send(heartbeat("n1", 1))
UDP = [Packet(ipv4(bytes(12), protocol=17))] * 3
FILES = {
    "nothing read": (
        pcap([Packet(b"?")] * 12, 127),
        2,
        "no frame was found; not read: 12 packets of link type 127",
    ),
    "all of it in a tunnel we do not know": (
        pcap([Packet(ethernet(b"?", 0x894F))], 1),
        2,
        "no frame was found; not read: 1 packet of EtherType 0x894f (NSH)",
    ),
    "another protocol": (
        TcpBuilder().open().send(b"GET / HTTP/1.1\r\n").file(),
        2,
        "no frame was found",
    ),
    "some": (pcap([*SENT.packets, *UDP]), 0, "not read: 3 packets of UDP"),
    "all": (SENT.file(), 0, ""),
    "no packets": (pcap([]), 0, "the capture contains no packets"),
    "no packets, newer format": (section(), 0, "the capture contains no packets"),
    "no data": (TcpBuilder().open().file(), 0, "no frame was found: no TCP segment carries data"),
    "nothing": (b"", 0, "the input is empty"),
    "no capture at all": (b"\xff" * 40, 2, "no frame was found"),
    "no hex": (b"00 zz", 2, "no frame was found"),
}


@pytest.mark.parametrize("name", FILES)
@pytest.mark.parametrize("compressed", [False, True])
def test_skipped_parts_are_reported_and_an_unreadable_input_is_an_error(
    name: str, compressed: bool, tmp_path: Path, tool: Tool
) -> None:
    """Commands report skipped input and fail on unreadable input. `check` also fails if there are no frames."""
    data, status, expected = FILES[name]
    capture = gzip.compress(data) if compressed and data else data
    picture = ["graph", "-o", str(tmp_path / "g.svg")]
    for command in (["show"], ["show", "-o", "json"], ["stats"], ["follow"], picture):
        result = tool(command[0], capture, *command[1:])
        assert result.status == status, command
        if expected:
            assert result.err.startswith(f"wire-dump: {tool.file}: {expected}"), command
            assert result.err.count("\n") == 1
        else:
            assert result.err == ""
    checked = tool("check", capture)
    assert checked.status == (0 if name in ("some", "all") else 2)
    assert bool(checked.err) == bool(expected)


def test_compressed_data_that_ends_early_is_not_empty(tool: Tool) -> None:
    """A truncated gzip file that yields no bytes is reported as unreadable rather than as empty."""
    capture = gzip.compress(SENT.file())[:15]
    result = tool(capture)
    assert (result.status, result.err) == (2, f"wire-dump: {tool.file}: no frame was found\n")


@pytest.mark.parametrize(("snap_length", "count"), [(96, "2 packets"), (30, "4 packets")])
def test_a_short_snap_length_is_named_once(snap_length: int, count: str, tool: Tool) -> None:
    """The snap length may cut a packet's payload or its headers."""
    packets = [packet._replace(captured=snap_length) for packet in SENT.packets]
    for capture in (pcap(packets), section() + interface() + b"".join(map(enhanced, packets))):
        result = tool("check", capture)
        assert result.status == 2
        assert f"the snap length of {snap_length} bytes truncated {count}" in result.err
        assert (result.out + result.err).count("tcpdump -s 0") == 1


def test_a_file_that_ends_within_a_packet_is_not_blamed_on_the_snap_length(tool: Tool) -> None:
    assert tool("check", SENT.file()[:-3]).err == ""


def test_a_partly_read_input_is_not_an_error(tool: Tool) -> None:
    """Stopping early with `-c`, or a filter that matches nothing, does not make an input count as
    unreadable.
    """
    capture = pcap([*UDP[:1], *SENT.packets, *UDP])
    first = tool(capture, "-c", 1)
    assert first.status == 0 and first.err.startswith(f"wire-dump: {tool.file}: not read: ")
    none = tool(capture, "-f", "type == PING")
    assert (none.status, none.out) == (0, "") and "4 packets of UDP" in none.err
    assert tool(capture, "-c", 0).status == 0


def test_decode_without_digits_fails(tool: Tool) -> None:
    result = tool("decode", "")
    assert (result.status, result.err) == (2, "wire-dump: no frame to decode\n")


def test_json_has_no_remarks(tool: Tool) -> None:
    """The line about skipped packets is not in the JSON output."""
    capture = pcap([*SENT.packets, *UDP])
    result = tool(capture, "-o", "json")
    assert [json.loads(line)["type"] for line in result.lines] == ["PEER_LIST", "APPEND_ENTRIES_REQ"]


def test_the_stored_captures_are_read_in_full(tool: Tool) -> None:
    """Ordinary captures produce no warning about skipped input, so that the warning stays meaningful."""
    paths = sorted(DATA.glob("*.pcap"))
    assert paths
    for path in paths:
        assert tool("stats", path).err == ""


def test_reasons_are_bounded_in_number() -> None:
    """A corrupt file can have any number of reasons for skipping, so the excess is merged without losing the
    total.
    """
    unread = SkipCounter()
    for number in range(10 * REASONS_MAX):
        unread.add(f"packets of link type {number}", 1 + (number < 5))
    assert len(unread.counts) == REASONS_MAX + 1
    parts = unread.text().split(", ")
    assert len(parts) == SHOWN_MAX + 1
    assert sum(int(part.split()[0]) for part in parts) == 10 * REASONS_MAX + 5
    assert parts[0] == f"{9 * REASONS_MAX} packets or blocks for other reasons"
