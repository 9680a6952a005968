"""Every input format is detected automatically and yields the same frames."""

import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from conformance._protocol import HEARTBEAT
from conformance.trace.record import Marked, Opened, Raw, Sent
from conformance.trace.store import Trace
from conformance.wire.frame import Frame
from tests.conformance.golden import VALID, wire_of
from tests.support import ROOT
from tests.tools.wire_dump.packets import TcpBuilder, bad_regions, events, frame_events, frames, pcap
from tests.tools.wire_dump.samples import heartbeat, hello
from wire_dump.errors import SourceError, UsageError
from wire_dump.read import traces
from wire_dump.read.events import Event, FrameEvent
from wire_dump.read.naming import NamingQueue, NodeNames, parse_names
from wire_dump.read.sources import Kind, kind_of, open_source

SENT = hello("n1") + heartbeat("n1", 1)
DUMPS = {
    "plain": SENT.hex(),
    "spaces and lines": "\n".join(SENT[at : at + 7].hex(" ") for at in range(0, len(SENT), 7)),
    "comments": f"# a hello\n{hello('n1').hex()}\n\n# and a heartbeat\n{heartbeat('n1', 1).hex()}\n",
    "0x and commas": ", ".join(f"0x{byte:02x}" for byte in SENT),
    "annotations that look like bytes": f"{SENT[:2].hex()}  04 is the type\n{SENT[2:].hex()}",
    "colons": SENT.hex(":"),
    "an escaped string": "".join(f"\\x{byte:02x}" for byte in SENT),
}


@pytest.mark.parametrize("name", DUMPS)
def test_hex_is_read_in_many_formats(name: str) -> None:
    """Hex is accepted with the separators, prefixes and comments that people are likely to paste."""
    assert frames(events(DUMPS[name].encode())) == [hello("n1"), heartbeat("n1", 1)]


def test_dumps_of_other_programs_are_read() -> None:
    """The dump layouts of other programs, of wire-dump and of the specification all yield the same frames."""
    rows = [(at, SENT[at : at + 16]) for at in range(0, len(SENT), 16)]
    text = ["".join(chr(b) if 32 <= b < 127 else "." for b in row) for _, row in rows]
    pairs = [" ".join(row[i : i + 2].hex() for i in range(0, len(row), 2)) for _, row in rows]
    halves = [f"{row[:8].hex(' ')}  {row[8:].hex(' ')}".rstrip() for _, row in rows]
    shapes = {
        "xxd": [f"{at:08x}: {pair:<39}  {sent}" for (at, _), pair, sent in zip(rows, pairs, text, strict=True)],
        "hexdump -C": [
            f"{at:08x}  {half:<49} |{sent}|" for (at, _), half, sent in zip(rows, halves, text, strict=True)
        ]
        + [f"{len(SENT):08x}"],
        "od": [f"{at:06x} {row.hex(' '):<47}  >{sent}<" for (at, row), sent in zip(rows, text, strict=True)]
        + [f"{len(SENT):06x}"],
        "own": [f"{at:04x} | {row.hex(' '):<47} | {sent}" for (at, row), sent in zip(rows, text, strict=True)],
        "Wireshark's stream": [
            f"    {at:08X}  {half:<48}   {sent[:8]} {sent[8:]}"
            for (at, _), half, sent in zip(rows, halves, text, strict=True)
        ],
        "Wireshark's selection": [f"{at:04x}   {row.hex(' ')}" for at, row in rows],
        "the specification": [f"    {row.hex(' '):<35}  what it says" for _, row in rows],
    }
    for name, lines in shapes.items():
        assert frames(events("\n".join(lines).encode())) == [hello("n1"), heartbeat("n1", 1)], name


def run_tshark(connection: TcpBuilder, *options: str) -> bytes:
    command = ["tshark", "-n", "-r", "-", *options]
    return subprocess.run(command, input=connection.file(), capture_output=True, check=True).stdout


@pytest.mark.extended
@pytest.mark.needs("tshark")
@pytest.mark.parametrize("options", [(), ("-q",)])
def test_stream_that_tshark_follows_has_the_frames_of_both_directions(options: tuple[str, ...]) -> None:
    request = heartbeat("n1", 1)
    connection = TcpBuilder().greet().send(request[:5]).send(heartbeat("n2", 2), back=True).send(request[5:])
    dump = run_tshark(connection, *options, "-z", "follow,tcp,hex,0")
    assert frames(events(dump)) == frames(events(connection.file()))
    directions = [(event.source, event.target) for event in frame_events(dump)]
    assert directions == [("n1", "n2"), ("n2", "n1"), ("n2", "n1"), ("n1", "n2")]
    assert not bad_regions(events(dump))
    assert frames(events(b"$ tshark -r x.pcap\n" + dump)) == frames(events(dump))


@pytest.mark.extended
@pytest.mark.needs("tshark")
def test_dump_whose_streams_cannot_be_separated_is_refused() -> None:
    connection = TcpBuilder().greet()
    dump = run_tshark(connection, "-q", "-z", "follow,tcp,hex,0")
    dumps = {
        "lost indentation": dump.replace(b"\t", b""),
        "two streams": dump * 2,
        "whole packets": run_tshark(connection, "-x"),
        "another format": run_tshark(connection, "-q", "-z", "follow,tcp,ascii,0"),
    }
    connection.skip(9).send(heartbeat("n1", 1)).send(heartbeat("n2", 2), back=True)
    dumps["a lost packet"] = run_tshark(connection, "-q", "-z", "follow,tcp,hex,0")
    for name, text in dumps.items():
        assert any("the capture file instead" in region.next for region in bad_regions(events(text))), name
        assert set(frames(events(text))) <= {hello("n1"), hello("n2")}, name


def test_an_error_in_hex_text_is_shown_with_its_place() -> None:
    """An invalid character in hex text is reported with its line and column."""
    [bad_region] = bad_regions(events(b"04 00 02\n6e 31 zz 00\n"))
    assert bad_region.got == "'zz 00' in line 2, column 7"
    assert bad_region.text[bad_region.start] == "z"
    [packet] = bad_regions(events(b"\t0x0000:  4500 003c\n"))[:1]
    assert "tcpdump -w" in packet.expected


@pytest.mark.parametrize(
    "summary",
    [
        pytest.param("02:57:18.265064 IP 127.0.0.1.34218 > 127.0.0.1.45473: tcp 0\n", id="-qX"),
        pytest.param(
            "IP (tos 0x0, ttl 64, id 45819, offset 0, flags [DF], proto TCP (6), length 60)\n"
            "    127.0.0.1.34218 > 127.0.0.1.45473: tcp 0\n",
            id="-qtvX",
        ),
    ],
)
def test_text_from_tcpdump_gets_the_advice_to_save_a_capture(summary: str) -> None:
    """The text is how tcpdump 4.99 starts to print `data/live-tcpdump.pcap`."""
    text = summary + "\t0x0000:  4500 003c b2fb 4000 4006 89be 7f00 0001  E..<..@.@.......\n"
    [bad_region] = bad_regions(events(text.encode()))
    assert "tcpdump -w" in bad_region.expected


def test_a_stream_of_frames_is_read() -> None:
    """Raw frames are detected automatically. A leading unknown frame type is accepted if the format
    is given.
    """
    assert frames(events(SENT)) == [hello("n1"), heartbeat("n1", 1)]
    strange = b"\xc8\0\0\0\0\0\1x" + SENT
    assert frames(events(strange, kind=Kind.RAW))[1:] == [hello("n1"), heartbeat("n1", 1)]
    assert frames(events(b"\xff" * 20 + SENT + heartbeat("n1", 2), resync=True))[-1] == heartbeat("n1", 2)


def test_an_incomplete_last_frame_is_reported() -> None:
    """The report for a truncated frame gives its type, its full size and the number of bytes present."""
    [bad_region] = bad_regions(events(SENT[:-4]))
    assert bad_region.expected == "all 76 bytes of this APPEND_ENTRIES_REQ"
    assert bad_region.got == "72, then the end"


def test_an_incomplete_trace_is_read_to_its_last_record(tmp_path: Path) -> None:
    """A trace is read up to a truncated or invalid line, which is reported."""
    trace = Trace(tmp_path / "trace.jsonl")
    first, second = (event.frame for event in frame_events(SENT))
    trace.append(Opened(0.0, 1, "n1", "n2", "raft"))
    trace.append(Sent(0.1, 1, "n1", "n2", first))
    trace.append(Sent(0.2, 1, "n1", "n2", second, "dropped", "by a fault"))
    trace.append(Raw(0.3, 1, "n1", "n2", b"\xff\xfe", "no frame"))
    trace.append(Marked(0.4, "n1", "kill", "SIGKILL"))
    trace.close()
    whole = (tmp_path / "trace.jsonl").read_bytes()
    found = events(whole)
    assert frames(found) == [hello("n1"), heartbeat("n1", 1)]
    assert [bad_region.offset for bad_region in bad_regions(found)] == [len(SENT)]
    torn = events(whole[:-5])
    assert "line 6" in bad_regions(torn)[-1].expected and "ends within" in bad_regions(torn)[-1].got
    wrong = bad_regions(events(whole + b'{"t": 1, "event": "sung"}\n'))[-1]
    assert "'sung'" in wrong.got


@pytest.mark.parametrize(
    ("kind", "expected", "got"),
    [
        (Kind.PCAP, "a pcap file, which begins with a1b2c3d4 or a1b23c4d", "afa54265"),
        (Kind.PCAPNG, "a pcapng file, which begins with 0a0d0d0a", "afa54265"),
        (Kind.TRACE, "the first line of a trace", "byte af, which is not UTF-8, in column 1"),
        (Kind.HEX, "pairs of hex digits", "in line 1, column 1"),
        (Kind.RAW, "a whole frame", "13, then the end"),
    ],
)
def test_an_input_that_does_not_match_the_given_format_is_reported(kind: Kind, expected: str, got: str) -> None:
    """If an input does not match `--input`, the report says what that format requires."""
    data = b"\xaf\xa5Be\x87\xb6w\x196\xb6\xbf\xc2\n"
    [bad_region] = bad_regions(events(data, kind=kind))
    assert bad_region.expected == expected and got in bad_region.got
    assert bad_regions(events(data[:3], kind=kind))


def test_connections_without_an_opened_record_need_bounded_memory(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """When a trace has too many connections, the stream offsets of the oldest are forgotten."""
    monkeypatch.setattr(traces, "CONNECTIONS_MAX", 2)
    converter = traces.Converter()
    frame = Frame(HEARTBEAT, b"", b"\xc0")
    result = [converter.event(Sent(0.0, number, "n1", "n2", frame)) for number in (1, 1, 2, 2, 3, 2, 1)]
    assert [event.offset for event in result if isinstance(event, FrameEvent)] == [0, 8, 0, 8, 0, 16, 0]


def test_the_first_bytes_show_the_format() -> None:
    """No valid golden vector is mistaken for hex text or another format."""
    valid = [wire_of(vector) for vector in VALID]
    assert {kind_of(wire[:4096]) for wire in valid if wire} == {Kind.RAW}
    assert kind_of(json.dumps({"casty-trace": 1}).encode()) is Kind.TRACE
    assert kind_of(b"") is Kind.HEX or events(b"") == []
    assert events(b"") == []


def test_unreadable_files_are_reported(tmp_path: Path) -> None:
    """An unsupported compression, a directory and a missing file each raise a SourceError that
    names the cause.
    """
    (tmp_path / "a.zst").write_bytes(b"\x28\xb5\x2f\xfd" + bytes(30))
    with pytest.raises(SourceError, match="zstd"), open_source(str(tmp_path / "a.zst")):
        pass
    for path in (tmp_path, tmp_path / "none"):
        with pytest.raises(SourceError, match=re.escape(str(path))), open_source(str(path)):
            pass


def test_names_come_from_hellos_and_from_the_command_line() -> None:
    """A listener that never sends a frame is shown by its address, unless `--names` gives its node id."""
    tcp = TcpBuilder().open().send(heartbeat("n1", 1)).send(heartbeat("n1", 2))
    assert {event.target for event in frame_events(tcp.file())} == {"10.0.0.2:8001"}
    for given in ("n7=10.0.0.2:8001", "n7=8001"):
        assert {event.target for event in frame_events(tcp.file(), names=parse_names(given))} == {"n7"}
    for wrong in ("n1", "n1=", "n1=host:port"):
        with pytest.raises(UsageError, match="expected NODE=HOST:PORT"):
            parse_names(wrong)


def test_gossip_names_silent_listeners() -> None:
    """A node id learned on one connection also labels the same listening address on later connections."""
    first = TcpBuilder().open().send(hello("n2"), back=True)
    second = TcpBuilder(9000).open().send(heartbeat("n1", 1))
    assert frame_events(pcap([*first.packets, *second.packets]))[-1].target == "n2"


def test_standard_input_can_be_read() -> None:
    command = [sys.executable, str(ROOT / "tools" / "wire-dump"), "-", "-o", "fields=type,seq"]
    done = subprocess.run(command, input=SENT, capture_output=True, check=False, timeout=200)
    assert done.stdout.decode() == f"PEER_LIST\t{os.linesep}APPEND_ENTRIES_REQ\t1{os.linesep}"
    assert (done.returncode, done.stderr) == (0, b"")


def test_trace_events_are_labeled_with_node_ids() -> None:
    """A trace event about an address is labeled with the node's id once its hello has been seen."""
    naming = NamingQueue(NodeNames())
    sent = frame_events(hello("n2"))[0].frame
    result: list[Event] = [
        Opened(0.0, 1, "10.0.0.1:5", "10.0.0.2:8001", None),
        FrameEvent(0.1, 1, "10.0.0.2:8001", None, sent, 0),
        Marked(0.2, "10.0.0.2:8001", "refused", ""),
        Marked(0.3, "10.0.0.9:1", "refused", ""),
        Marked(0.4, None, "live", ""),
    ]
    found = [event for each in result for event in naming.push(event=each)] + list(naming.flush())
    assert [event.node for event in found if isinstance(event, Marked)] == ["n2", "10.0.0.9:1", None]


@pytest.mark.extended
@pytest.mark.parametrize("separator", ["", " "])
def test_hex_line_of_megabytes_is_read_whole(separator: str) -> None:
    frame = b"\x01\0\1a" + (600_005).to_bytes(4) + b"\xc6" + (600_000).to_bytes(4) + bytes(600_000)
    line = " " + (frame.hex(separator) if separator else frame.hex())
    assert frames(frame_events(f"{line}\n{hello('n1').hex()}\n".encode())) == [frame, hello("n1")]
