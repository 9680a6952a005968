"""Text output counts consecutive pings, hellos and peer lists in one line, unless the user asks for frames."""

import re
import select
import subprocess
import sys

import pytest

from conformance.wire.frame import Frame
from conformance.wire.message import encode, message
from tests.support import ROOT
from tests.tools.wire_dump.packets import TcpBuilder
from tests.tools.wire_dump.running import Tool
from tests.tools.wire_dump.samples import DATA, heartbeat

PING = encode(message("PING", "", id=0, pong=False))


@pytest.mark.parametrize("name", ["cluster.pcap", "trace.jsonl"])
def test_every_frame_is_shown_or_counted_in_order(tool: Tool, name: str) -> None:
    folded = tool(DATA / name).lines
    numbers: list[int] = []
    for line in folded:
        if run := re.search(r"… (.+)  <#(\d+) to #(\d+); --all shows them>$", line):
            assert sum(map(int, re.findall(r"\d+", run[1]))) == int(run[3]) - int(run[2]) + 1
            numbers += range(int(run[2]), int(run[3]) + 1)
        else:
            numbers += map(int, re.findall(r" B #(\d+)>$", line))
    assert numbers == list(map(int, tool(DATA / name, "-o", "fields=number").lines))
    assert len(folded) < len(numbers) - 50


@pytest.mark.parametrize(
    "options",
    ["--all", "-f size>0", "-c 9", "--since 0", "--until 9", "-d 0", "-d 2", "--show-payload", "-o json"],
)
def test_options_that_ask_for_frames_fold_none(tool: Tool, options: str) -> None:
    capture = TcpBuilder().greet().send(PING.encode() * 3).file()
    assert tool(capture).out.endswith("… 3 pings, 2 hellos  <#1 to #5; --all shows them>\n")
    assert tool(capture, *options.split()).out.count("PING") >= 3
    assert "--all" not in tool(capture, *options.split()).out


def test_a_single_ping_and_a_malformed_one_keep_their_lines(tool: Tool) -> None:
    malformed = Frame(PING.type, b"", b"\x80")
    sent = heartbeat("n1", 1) + PING.encode() + malformed.encode() + PING.encode() * 2
    out = tool(TcpBuilder().greet().send(sent).file()).out
    assert re.findall(r"PING .*#(\d+)>", out) == ["4", "5"]
    assert "… 2 pings  <#6 to #7;" in out


@pytest.mark.extended
@pytest.mark.platforms("linux", "darwin", reason="waits for a pipe with select")
def test_folded_frames_of_a_quiet_pipe_appear_while_it_is_open() -> None:
    command = [sys.executable, str(ROOT / "tools" / "wire-dump"), "-"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0) as process:
        assert process.stdin and process.stdout
        process.stdin.write(TcpBuilder().greet().file())
        readable, _, _ = select.select([process.stdout], [], [], 60)
        assert readable and b"2 hellos" in process.stdout.readline()
