"""Tests of wire-dump on captures with lost, repeated, reordered or truncated packets.

It must not blame a correct node, invent a frame or show a wrong time, but must still report a proven violation.
"""

import json
import random
from collections import Counter
from functools import cache
from itertools import groupby

import pytest

from conformance.trace.record import Record, Sent
from tests.conformance.simulated import simulate
from tests.support import seeds
from tests.tools.wire_dump.imperfect_captures import Capture, Faults, Network, with_binary_messages
from tests.tools.wire_dump.packets import Packet, TcpBuilder, frame_events, frames, ipv4, pcap, segment
from tests.tools.wire_dump.running import Tool
from tests.tools.wire_dump.samples import DATA, answer, heartbeat, keep_alive, vote_request
from wire_dump.read.events import records
from wire_dump.read.frame_search import CHAIN


@cache
def recorded_traffic() -> list[Sent]:
    """Return the frames of a real cluster of three nodes that forms and then loses its leader."""
    found = records(frame_events((DATA / "cluster.pcap").read_bytes()))
    return [record for record in found if isinstance(record, Sent)]


class EnoughTraffic(BaseException):
    """Stops a simulation early. The simulator would report an `Exception` as a node's crash."""


def simulated_traffic(seed: int) -> list[Sent]:
    """Return the first 1,000 frames of a simulated cluster."""
    traffic: list[Sent] = []

    def on_sent(record: Record) -> None:
        assert isinstance(record, Sent)
        traffic.append(record)
        if len(traffic) == 1000:
            raise EnoughTraffic

    for simulation in range(100 * seed, 100 * (seed + 1)):
        traffic.clear()
        try:
            simulate(simulation, on_sent, lambda _: None)
        except EnoughTraffic:
            return traffic
    raise AssertionError("none of a hundred clusters sent enough frames")


def assert_true_answers(tool: Tool, rng: random.Random, traffic: list[Sent]) -> None:
    """Capture the traffic with random faults, and assert that wire-dump reads the capture correctly.

    It must report no violation, invent or misdate no frame, and show the frames that can be recovered.
    """
    faults = Faults.draw(rng)
    capture = Capture(rng, Network(rng, with_binary_messages(rng, traffic)), faults)
    file = capture.file()
    report = tool("check", file, "-o", "json").lines
    assert json.loads(report[-1])["violations"] == 0, (faults, report)

    found = Counter((event.frame.encode(), round(event.time * 1_000_000)) for event in frame_events(file))
    directions = list(capture.frames())
    captured = Counter((data, time) for each in directions for data, time in each if time is not None)
    assert not found - captured, f"frames were invented, repeated or misdated with {faults}"

    # Showing nothing would satisfy the above. A second copy of missing bytes, however, may come too late.
    has_gaps = faults.loss or faults.truncation
    if faults.reordering or (has_gaps and faults.duplication) or (faults.skew and (has_gaps or faults.start)):
        return
    for direction in directions:
        for is_captured, group in groupby(direction, key=lambda frame: frame[1] is not None):
            run = list(group)
            if (
                is_captured
                and (len(run) >= CHAIN or not has_gaps)
                and not (faults.start and faults.duplication)
            ):
                assert all(frame in found for frame in run), f"frames were lost with {faults}"


@pytest.mark.extended
@seeds(12)
@pytest.mark.slow_except("0", "1", "2")
def test_imperfect_capture_of_a_real_cluster_gives_true_answers(tool: Tool, seed: int) -> None:
    assert_true_answers(tool, random.Random(seed), recorded_traffic())


@pytest.mark.slow
@seeds(1)
def test_imperfect_capture_of_a_simulated_cluster_gives_true_answers(tool: Tool, seed: int) -> None:
    """Flawed captures of a simulated cluster yield no violation, and no invented or misdated frame.

    Simulated clusters add crashes and many elections, which make the order of frames matter.
    """
    traffic = simulated_traffic(seed)
    rng = random.Random(seed)
    for _ in range(4):
        assert_true_answers(tool, rng, traffic)


def test_false_header_that_points_at_a_real_frame_starts_no_chain() -> None:
    beats = [heartbeat("n1", seq) for seq in range(3)]
    false_frame = b"\x01\0\1A\0\0\0\4" + bytes(4)
    capture = pcap([Packet(ipv4(segment(false_frame + b"".join(beats))))])
    assert frames(frame_events(capture)) == beats


def test_capture_may_start_in_a_frame_of_several_megabytes() -> None:
    beats = [heartbeat("n1", seq) for seq in range(3)]
    tcp = TcpBuilder()
    for _ in range(40):
        tcp.send(bytes(60_000))
    assert frames(frame_events(tcp.send(b"".join(beats)).file())) == beats


def test_falling_term_in_one_stream_is_reported_despite_gaps_and_reordering(tool: Tool) -> None:
    tcp = TcpBuilder().greet().send(vote_request("n1", 1, term=5)).skip(100)
    tcp.send(vote_request("n1", 3, term=4))
    result = tool("check", pcap([*tcp.packets, *tcp.packets[2:]]))
    assert result.status == 1
    assert "W3 n1" in result.out


@pytest.mark.parametrize(
    ("fault", "is_proven"),
    [("none", True), ("retransmission", True), ("gap elsewhere", True), ("gap", False), ("merged", False)],
)
def test_falling_term_in_responses_is_reported_if_timing_proves_it(
    fault: str, is_proven: bool, tool: Tool
) -> None:
    tcp = TcpBuilder().greet().send(heartbeat("n1", 1, term=5)).send(answer("n2", 1, term=5), back=True)
    if fault == "gap":
        tcp.skip(100).skip(100, back=True)
    for seq in range(2, 5):
        tcp.send(heartbeat("n1", seq, term=4)).send(answer("n2", seq, term=4), back=True)
    last = tcp.packets[-1]
    later_packets = {
        "retransmission": [last.data],
        "gap elsewhere": [ipv4(segment(heartbeat("n3", 1), start, ports=(50001, 8001))) for start in (0, 500)],
        "merged": [packet.data for packet in tcp.packets[2:]],
    }
    capture = pcap([*tcp.packets, *(last._replace(data=data) for data in later_packets.get(fault, []))])
    result = tool("check", capture)
    assert (result.status == 1) == is_proven
    assert ("W3 n2" in result.out) == is_proven
    assert ("W3 was not fully checked" in result.err) != is_proven
    assert "W3 n2" in tool("check", capture, "--complete").out


def test_response_is_matched_with_a_request_that_waited_behind_a_gap(tool: Tool) -> None:
    tcp = TcpBuilder().greet().skip(100)
    for seq in range(5):
        tcp.send(heartbeat("n1", seq)).send(answer("n2", seq), back=True)
    result = tool("stats", tcp.file())
    assert "unanswered 0" in result.out
    [row] = [line for line in result.lines if line.startswith("APPEND_ENTRIES_REQ →")]
    count, *_, longest = row.split()[3:]
    assert (int(count), float(longest)) == (5, 1.0)


@pytest.mark.parametrize("has_start", [True, False])
def test_keep_alive_ping_is_not_matched_with_a_later_pong(tool: Tool, has_start: bool) -> None:
    """Without the start of a connection, the first frames of each direction are read late, and out of turn."""
    tcp = TcpBuilder().greet() if has_start else TcpBuilder()
    ping = keep_alive(pong=False)
    pong = keep_alive(pong=True)
    tcp.send(ping).send(pong, back=True)
    for _ in range(2 * CHAIN):  # Both ends ping at once, and each pong follows its ping by at most 2 ms.
        tcp.later(1).send(ping).send(ping, back=True).send(pong, back=True).send(pong)
    found = json.loads(tool("stats", tcp.file(), "-o", "json").out)
    assert found["latencies"]["PING"]["most"] == pytest.approx(0.002)
    assert found["unanswered"] == 0
