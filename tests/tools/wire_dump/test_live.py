"""`live` displays and saves traffic without altering it; `replay` resends it and compares."""

import asyncio
import re
import signal
import socket
import subprocess
import sys
from contextlib import suppress
from functools import partial
from pathlib import Path

import pytest

from conformance.wire.frame import FrameReader
from tests.support import ROOT
from tests.tools.wire_dump.packets import TcpBuilder, frame_events
from tests.tools.wire_dump.running import Tool
from tests.tools.wire_dump.samples import answer, client_hello, heartbeat, hello

pytestmark = pytest.mark.real_time

TOOL = str(ROOT / "tools" / "wire-dump")
TIMEOUT_SECONDS = 100.0
"""A timeout in seconds that only a hang should reach, even on a busy machine."""


async def node(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, *, term: int = 1) -> None:
    """Serve a connection as a fake node n2 that answers a hello with a hello, and any other frame as a
    heartbeat.
    """
    frames = FrameReader()
    seq = 0
    while data := await reader.read(4096):
        frames.feed(data)
        while (frame := frames.next_frame()) is not None:
            if frame.type == 4:
                writer.write(hello("n2"))
            else:
                seq += 1
                writer.write(answer("n2", seq, term=term))
    writer.close()


class Live:
    """A `wire-dump live` subprocess that relays from an ephemeral port to the port `target`."""

    def __init__(self, target: int, *options: str) -> None:
        command = [sys.executable, TOOL, "live", f"127.0.0.1:0=127.0.0.1:{target}", *options]
        self.process = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)
        assert self.process.stderr is not None
        listening = self.process.stderr.readline()
        found = re.search(r":(\d+) →", listening)
        assert found, listening
        self.port = int(found[1])
        self.err = ""
        """The rest of standard error, once the process has exited."""

    def end(self) -> tuple[str, int]:
        """Interrupt the process, and return its standard output and exit status."""
        self.process.send_signal(signal.SIGINT)
        return self.wait()

    def wait(self) -> tuple[str, int]:
        out, self.err = self.process.communicate(timeout=TIMEOUT_SECONDS)
        assert "Traceback" not in self.err
        return out, self.process.returncode


async def exchange(port: int, *sent: bytes) -> bytes:
    """Send the frames to a local port, half-close the connection, and return all bytes received."""
    async with asyncio.timeout(TIMEOUT_SECONDS):
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(b"".join(sent))
        writer.write_eof()
        received = await reader.read()
        writer.close()
        return received


@pytest.mark.extended
async def test_live_shows_and_records_frames_without_changes(tmp_path: Path) -> None:
    """The relay forwards bytes unchanged, and its output, capture and trace all contain the same frames."""
    async with await asyncio.start_server(node, "127.0.0.1", 0) as server:
        files = ("--save", str(tmp_path / "live.pcap"), "--trace", str(tmp_path / "live.jsonl"))
        live = await asyncio.to_thread(Live, server.sockets[0].getsockname()[1], *files)
        received = await exchange(live.port, hello("n1"), heartbeat("n1", 1), heartbeat("n1", 2))
        out, status = await asyncio.to_thread(live.end)
    assert received == hello("n2") + answer("n2", 1) + answer("n2", 2)
    assert status == 0
    routes = re.findall(r"(n\d → n\d) (\w+)", out)
    assert sorted(routes) == sorted(
        [("n1 → n2", "PEER_LIST"), ("n2 → n1", "PEER_LIST")]
        + [("n1 → n2", "APPEND_ENTRIES_REQ"), ("n2 → n1", "APPEND_ENTRIES_RES")] * 2
    )
    for name in ("live.pcap", "live.jsonl"):
        kept = [(event.source, event.frame.encode()) for event in frame_events((tmp_path / name).read_bytes())]
        assert b"".join(frame for node, frame in kept if node == "n2") == received
        assert len(kept) == 6


@pytest.mark.extended
async def test_live_ends_after_a_count_and_filters_what_it_shows() -> None:
    """`live` prints only the frames that match `-f`, and exits after `-c` of them."""
    async with await asyncio.start_server(node, "127.0.0.1", 0) as server:
        port = server.sockets[0].getsockname()[1]
        live = await asyncio.to_thread(Live, port, "-f", "type==AE", "-c", "1", "--redact", "*.value")
        with suppress(ConnectionError):  # the relay exits mid-connection
            await exchange(live.port, hello("n1"), heartbeat("n1", 1), heartbeat("n1", 2))
        out, status = await asyncio.to_thread(live.wait)
    assert status == 0
    assert len(out.splitlines()) == 1 and "seq=1" in out


@pytest.mark.extended
async def test_live_hides_heartbeats_and_their_responses() -> None:
    async with await asyncio.start_server(node, "127.0.0.1", 0) as server:
        port = server.sockets[0].getsockname()[1]
        live = await asyncio.to_thread(Live, port, "-f", "not heartbeat", "-o", "fields=type")
        await exchange(live.port, hello("n1"), heartbeat("n1", 1))
        out, _ = await asyncio.to_thread(live.end)
    assert out.splitlines() == ["PEER_LIST", "PEER_LIST"]


@pytest.mark.extended
async def test_live_warns_once_about_a_target_that_advertises_another_address() -> None:
    """The warning goes to standard error, even if the filter hides the handshakes."""
    async with await asyncio.start_server(node, "127.0.0.1", 0) as server:
        port = server.sockets[0].getsockname()[1]
        live = await asyncio.to_thread(Live, port, "-f", "type==AE")
        for dialer in ("n1", "n3"):
            await exchange(live.port, hello(dialer))
        out, status = await asyncio.to_thread(live.end)
    assert (out, status) == ("", 0)
    assert live.err.count("wire-dump:") == 1
    assert f"advertises '10.0.0.2:8001', but its relay listens on 127.0.0.1:{live.port}" in live.err


@pytest.mark.extended
@pytest.mark.platforms("linux", reason="writes to /dev/full")
async def test_a_full_disk_ends_live_with_a_message() -> None:
    """`live` exits with status 74 if it cannot write the capture, which /dev/full simulates."""
    async with await asyncio.start_server(node, "127.0.0.1", 0) as server:
        port = server.sockets[0].getsockname()[1]
        live = await asyncio.to_thread(Live, port, "--save", "/dev/full")
        with suppress(ConnectionError):  # the relay may exit mid-connection
            await exchange(live.port, hello("n1"), heartbeat("n1", 1))
        _, status = await asyncio.to_thread(live.wait)
    assert status == 74


async def replayed(tmp_path: Path, term: int, *options: str) -> tuple[str, int]:
    """Replay a hello and two heartbeats of term 1 to a fake node in `term`. Return the output and
    exit status.
    """
    tcp = TcpBuilder().greet()
    for seq in (1, 2):
        tcp.send(heartbeat("n1", seq)).send(answer("n2", seq), back=True)
    (tmp_path / "talk.pcap").write_bytes(tcp.file())

    async with await asyncio.start_server(partial(node, term=term), "127.0.0.1", 0) as server:
        port = server.sockets[0].getsockname()[1]
        command = [TOOL, "replay", str(tmp_path / "talk.pcap"), "--from", "n1", "--to", f"127.0.0.1:{port}"]
        process = await asyncio.create_subprocess_exec(
            sys.executable, *command, "--wait", str(TIMEOUT_SECONDS), *options, stdout=asyncio.subprocess.PIPE
        )
        out, _ = await asyncio.wait_for(process.communicate(), TIMEOUT_SECONDS)
    assert process.returncode is not None
    return out.decode(), process.returncode


@pytest.mark.extended
async def test_replay_finds_no_difference_in_equal_answers(tmp_path: Path) -> None:
    """`replay --diff` exits with status 0 if the node responds as it did in the recording."""
    out, status = await replayed(tmp_path, 1, "--diff")
    assert (out, status) == ("3 frames sent, 3 responses, 0 differences\n", 0)
    out, _ = await replayed(tmp_path, 1)
    assert out.count("APPEND_ENTRIES_RES") == 2


@pytest.mark.extended
async def test_replay_names_the_fields_that_differ(tmp_path: Path) -> None:
    """`replay --diff` prints each changed field with the number of its request, and exits with status 1."""
    out, status = await replayed(tmp_path, 4, "--diff")
    assert status == 1
    assert "#3 APPEND_ENTRIES_RES.term: recorded 1, now 4" in out
    assert out.endswith("3 frames sent, 3 responses, 4 differences\n")


def test_a_port_in_use_is_reported(tool: Tool) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        result = tool("live", f"{taken.getsockname()[1]}=127.0.0.1:1")
    assert result.status == 69
    assert "cannot listen" in result.err


@pytest.mark.extended
async def test_live_reports_a_tls_connection_once(tmp_path: Path, tool: Tool) -> None:
    """`live` names a TLS connection once, and so does a command that later reads its recorded trace."""

    async def echo(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(await reader.read())
        writer.close()

    trace = tmp_path / "out.jsonl"
    sent = client_hello()
    async with await asyncio.start_server(echo, "127.0.0.1", 0) as server:
        live = Live(server.sockets[0].getsockname()[1], "--trace", str(trace))
        try:
            assert await exchange(live.port, sent) == sent
        finally:
            out, _ = live.end()
    assert out == ""
    assert live.err.count("uses TLS") == 1
    checked = tool("check", trace)
    assert checked.err.count("uses TLS") == 1
    assert checked.status != 0
