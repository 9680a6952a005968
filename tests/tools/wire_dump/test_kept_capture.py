"""The tcpdump capture, relay output and trace of a recorded cluster run all agree.

There are two recordings. Both were captured between the dialing nodes and the relays, whose ports are A, B and
C, with `tcpdump --immediate-mode -i lo -w FILE 'port A or port B or port C'`.

The `live-*` files show three nodes that form a cluster and replace a killed leader, behind `wire-dump live A=…
B=… C=… --save live-saved.pcap --trace live-trace.jsonl`.

`cluster.pcap` and `trace.jsonl` come from the conformance suite's relays. One command is committed before the
leader is killed and one after, and then the first leader restarts.

Both were recorded with protocol version 1. Their version numbers and first log entry were converted to version
2.
"""

import subprocess
from collections import Counter
from collections.abc import Sequence
from datetime import UTC, datetime
from pathlib import Path

import pytest

from conformance._protocol import TYPE_NAMES
from conformance.trace.pcap import write_capture
from conformance.trace.store import Header, read_trace
from conformance.wire.batch import Batch, stamp
from conformance.wire.message import Entry
from tests.conformance.valid_messages import built
from tests.support import ROOT
from tests.tools.wire_dump.packets import Packet as BuiltPacket
from tests.tools.wire_dump.packets import TcpBuilder, events, frame_events, ipv4, pcap, segment
from tests.tools.wire_dump.samples import DATA, golden, heartbeat, hello, vote
from wire_dump.read.capture import Packet, SkipCounter, read_pcap
from wire_dump.read.events import BadBytes, FrameEvent
from wire_dump.read.input import Input
from wire_dump.read.pcapng import read_pcapng

TRACE = DATA / "trace.jsonl"
CAPTURE = DATA / "cluster.pcap"

type Conversation = tuple[tuple[str, tuple[bytes, ...]], ...]
"""The frames sent on one connection, as a (node, encoded frames) pair for each direction."""


def relayed(path: Path) -> Path:
    """Convert the recorded trace to a capture file at `path`, and return the path."""
    write_capture(read_trace(TRACE), Header(datetime(2026, 1, 2, tzinfo=UTC)), path)
    return path


def conversations(path: Path) -> Counter[Conversation]:
    """Return the multiset of a recording's connections, each reduced to the frames sent in either direction."""
    found: dict[int, dict[str, list[bytes]]] = {}
    for event in events(path.read_bytes()):
        assert not isinstance(event, BadBytes)
        if isinstance(event, FrameEvent):
            ends = found.setdefault(event.connection, {})
            ends.setdefault(event.source or "", []).append(event.frame.encode())
    return Counter(
        tuple(sorted((node, tuple(frames)) for node, frames in ends.items())) for ends in found.values()
    )


def test_live_has_the_same_frames_as_tcpdump() -> None:
    """`wire-dump live` records the same connections as tcpdump, with the same frames in each direction."""
    captured = conversations(DATA / "live-tcpdump.pcap")
    assert captured == conversations(DATA / "live-saved.pcap") == conversations(DATA / "live-trace.jsonl")
    assert sum(captured.values()) == 20
    assert sum(len(frames) for each in captured.elements() for _, frames in each) == 308


def test_capture_and_trace_hold_the_same_frames_in_each_direction() -> None:
    """The capture matches the trace, except that it also has the hellos sent to a node that was down."""
    captured = conversations(CAPTURE)
    traced = conversations(TRACE)
    assert not traced - captured
    assert sum(traced.values()) >= 15
    assert sum(len(frames) for each in traced for _, frames in each) >= 200
    assert captured - traced
    for [(_, frames)] in captured - traced:
        assert len(frames) == 1 and TYPE_NAMES[frames[0][0]] == "PEER_LIST"


@pytest.mark.parametrize("form", ["pcap", "pcapng"])
def test_relay_capture_contains_the_same_frames(form: str, tmp_path: Path) -> None:
    """Converting a trace to a capture with synthetic packet headers preserves its frames."""
    assert conversations(relayed(tmp_path / f"relay.{form}")) == conversations(TRACE) != Counter()


def dissected(path: Path, *fields: str, only: str = "casty", options: Sequence[str] = ()) -> list[list[str]]:
    """Run tshark with the Casty dissector, and return `fields` for each packet that matches the
    filter `only`.
    """
    script = ROOT / "tools" / "wire_dump" / "casty.lua"
    columns = [part for field in fields for part in ("-e", field)]
    done = subprocess.run(
        ["tshark", "-X", f"lua_script:{script}", *options, "-r", path, "-Y", only, "-T", "fields", *columns],
        capture_output=True,
        text=True,
        check=True,
        timeout=200,
    )
    assert "Lua" not in done.stderr
    return [line.split("\t") for line in done.stdout.splitlines()]


def captured(folder: Path, *segments: bytes) -> Path:
    """Write a capture of one connection that carries the given TCP payloads, and return its path."""
    tcp = TcpBuilder().open()
    for data in segments:
        tcp.send(data)
    (folder / "talk.pcap").write_bytes(tcp.end().file())
    return folder / "talk.pcap"


@pytest.mark.extended
@pytest.mark.needs("tshark")
def test_the_dissector_finds_the_same_frames() -> None:
    """The Wireshark dissector and wire-dump find the same frame types and payloads in a capture."""
    ours = [(str(event.frame.type), event.frame.payload.hex()) for event in frame_events(CAPTURE.read_bytes())]
    theirs = [
        pair
        for types, payloads in dissected(CAPTURE, "casty.type", "casty.payload")
        for pair in zip(types.split(","), payloads.split(","), strict=True)
    ]
    assert ours and Counter(theirs) == Counter(ours)


@pytest.mark.slow
@pytest.mark.needs("tshark")
def test_the_dissector_s_filters_use_the_names_of_the_specification() -> None:
    """Wireshark filters can select boolean and string fields by their names in the specification."""
    messages = [event.decoded for event in frame_events(CAPTURE.read_bytes())]
    granted = sum(getattr(each, "fields", {}).get("vote_granted") is True for each in messages)
    assert sum(map(len, dissected(CAPTURE, "casty.term", only="casty.vote_granted == 1"))) == granted > 0
    assert dissected(CAPTURE, "casty.kind", only='casty.kind == "noop"') == [["noop"], ["noop,command"]]
    assert dissected(CAPTURE, "frame.number", only="casty.malformed") == []
    hellos = dissected(CAPTURE, "casty.store_id", only='casty.lane == "raft"')
    assert hellos and all(len(each) == 32 for row in hellos for each in row[0].split(","))


@pytest.mark.slow
@pytest.mark.needs("tshark")
def test_the_dissector_reassembles_frames_and_reports_errors(tmp_path: Path) -> None:
    """The dissector reassembles frames that span segments, and flags malformed frames and unknown types."""
    wrong = vote("n1", 2).replace(b"\xc3", b"\x01")
    unknown = b"\xc8\0\0\0\0\0\1x"
    sent = hello("n1") + heartbeat("n1", 1) + wrong + unknown + vote("n1", 3)
    path = captured(tmp_path, *(sent[at : at + 50] for at in range(0, len(sent), 50)))
    types = [type for row in dissected(path, "casty.type") for type in row[0].split(",")]
    assert types == ["4", "12", "8", "200", "8"]
    assert len(dissected(path, "casty.type", only="casty.malformed")) == 1
    assert len(dissected(path, "casty.type", only="casty.unknown_type")) == 1


@pytest.mark.extended
@pytest.mark.needs("tshark")
def test_the_dissector_reads_a_running_connection_on_the_given_ports(tmp_path: Path) -> None:
    """The capture may start at any byte of a frame, and must neither invent frames nor hide the later ones."""
    first = heartbeat("n1", 1)
    packets = []
    for start in range(1, len(first) + 1):
        sequence = 0
        for data in (first[start:], vote("n1", 2), vote("n1", 3)):
            packets.append(BuiltPacket(ipv4(segment(data, sequence, ports=(50000 + start, 8002)))))
            sequence += len(data)
    path = tmp_path / "running.pcap"
    path.write_bytes(pcap(packets))
    found = dissected(path, "casty.seq", only="casty.type", options=["-d", "tcp.port==8001-8003,casty"])
    assert found == [["2"], ["3"]] * len(first)


@pytest.mark.extended
@pytest.mark.needs("tshark")
def test_the_dissector_opens_configurations(tmp_path: Path) -> None:
    """[MEMBERS-1, MEMBERS-2] The dissector decodes the configurations in both log entries and snapshots."""
    ids = ("APPEND-NEWCOMERS", "SNAPSHOT-LATER-MEMBERS", "BAD-SNAPSHOT-CONFIGURATION-NO-MSGPACK")
    path = captured(tmp_path, hello("n1"), *map(golden, ids))
    assert dissected(path, "casty.node_id", only="casty.newcomers") == [
        ["n1,n2,n3,n3"],
        [",".join(["n1,n2,n3"] * 3)],
    ]
    assert len(dissected(path, "casty.type", only="casty.malformed")) == 1


@pytest.mark.extended
@pytest.mark.needs("tshark")
def test_the_dissector_opens_batches_requests_and_responses(tmp_path: Path) -> None:
    """[REQUEST-1, REPLICA-2, SESSION-8] Only the entry that consists of the single byte 0xc1 is malformed."""
    keys = {b"aevent/x": bytes(17), b"s" + b"\x07" * 16: None}
    data = (Batch(b"", stamp(2, 1), 1700, [(b"rshop\0", b"rshop\1")], keys).encode(), b"\x01", b"\xc1")
    append = built("APPEND_ENTRIES_REQ", entries=[Entry(3, "command", each) for each in data])
    ids = ("HELLO-LIGHT", "REQUESTS-OBSERVE", "RESPONSES-SESSION")
    path = captured(tmp_path, hello("n1"), append.encode(), *map(golden, ids))
    writes = "delete from row shop,actor event/x = bin of 17,delete session 07070707..."
    assert dissected(path, "casty.time", "casty.write", only="casty.stamp") == [["1700", writes]]
    query = 'address="$counter/a" message=dataclass ["counter:Get", {}]'
    requests = f"observe id=7 {query},observe id=8 {query} known=2.6"
    assert dissected(path, "casty.request", only="casty.request") == [[requests]]
    [[responses]] = dissected(path, "casty.response", only="casty.response")
    assert responses.startswith(
        "id=7 ok session=5e551011...,id=8 ok 5,id=9 failed ValueError: sold out,id=10 ex"
    )
    assert len(dissected(path, "casty.type", only="casty.malformed")) == 1


@pytest.mark.slow
@pytest.mark.needs("tshark")
@pytest.mark.parametrize("form", ["pcap", "pcapng"])
def test_tshark_reads_the_same_times_and_lengths_of_packets(form: str, tmp_path: Path) -> None:
    """The pcap and pcapng readers agree with tshark on every packet's timestamp and captured length."""
    path = relayed(tmp_path / "relay.pcapng") if form == "pcapng" else CAPTURE
    file = Input(path.open("rb", buffering=0))
    packets = read_pcapng(file, SkipCounter()) if form == "pcapng" else read_pcap(file)
    ours = [(packet.nanoseconds, len(packet.data)) for packet in packets if isinstance(packet, Packet)]
    file.close()
    theirs = [
        (round(int(seconds) * 1_000_000_000 + int(rest)), int(length))
        for time, length in dissected(path, "frame.time_epoch", "frame.cap_len", only="frame")
        for seconds, rest in [time.split(".")]
    ]
    assert ours and ours == theirs
