"""Tests for the field `heartbeat`, with which a filter hides heartbeats and their successful responses."""

from pathlib import Path

from conformance._protocol import HEARTBEAT
from conformance.wire.frame import Frame
from conformance.wire.structs import Entry
from tests.conformance.valid_messages import built
from tests.tools.wire_dump.packets import TcpBuilder
from tests.tools.wire_dump.running import Tool
from tests.tools.wire_dump.samples import DATA, answer, heartbeat

TRACE = DATA / "trace.jsonl"


def test_not_heartbeat_hides_heartbeats_and_only_their_successful_responses(tool: Tool) -> None:
    after_first = {"prev_log_index": 1, "prev_log_term": 1}
    append = built("APPEND_ENTRIES_REQ", "n1", term=1, seq=2, **after_first, entries=[Entry(1, "noop", b"")])
    rejection = built("APPEND_ENTRIES_RES", "n2", term=1, request_term=1, seq=3, success=False, match_index=0)
    tcp = TcpBuilder().greet().send(Frame(HEARTBEAT, b"", b"").encode())
    tcp.send(heartbeat("n1", 1)).send(append.encode()).send(heartbeat("n1", 3))
    tcp.send(answer("n2", 1), back=True).send(answer("n2", 2), back=True).send(rejection.encode(), back=True)
    tcp.send(answer("n2", 4), back=True)  # Its request is not in the capture.
    result = tool(tcp.file(), "-f", "not heartbeat and type != PEER_LIST", "-o", "fields=type,seq")
    assert result.lines == [
        "APPEND_ENTRIES_REQ\t2",
        "APPEND_ENTRIES_RES\t2",
        "APPEND_ENTRIES_RES\t3",
        "APPEND_ENTRIES_RES\t4",
    ]


def test_the_field_selects_the_requests_that_are_printed_as_heartbeats(tool: Tool) -> None:
    printed = [line for line in tool(TRACE, "-f", "type == AE").lines if " heartbeat " in line]
    assert printed
    assert tool(TRACE, "-f", "type == AE and heartbeat").lines == printed


def test_graph_applies_the_filter(tool: Tool, tmp_path: Path) -> None:
    pictures = {"heartbeat": tmp_path / "field.svg", "entries == 0": tmp_path / "entries.svg"}
    for condition, picture in pictures.items():
        assert tool("graph", TRACE, "-f", f"type == AE and {condition}", "-o", picture).status == 0
    assert pictures["heartbeat"].read_bytes() == pictures["entries == 0"].read_bytes()
