"""Tests that wire-dump shows frames from a pipe while it is still open, and loses none of them on Ctrl-C."""

import io
import os
import select
import signal
import subprocess
import sys
from collections import deque
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from conformance.console import wait_readable
from tests.support import ROOT
from tests.tools.wire_dump.packets import Packet, TcpBuilder, enhanced, frames, interface, pcap, section
from tests.tools.wire_dump.samples import heartbeat, hello
from wire_dump.arguments import parse
from wire_dump.read import pipe
from wire_dump.read.events import BadBytes, FrameEvent
from wire_dump.read.input import Input
from wire_dump.read.sources import open_source, source_of
from wire_dump.select.selection import opened

BEATS = [heartbeat("n1", seq) for seq in range(4)]


def pcapng(packets: list[Packet]) -> bytes:
    return section() + interface() + b"".join(map(enhanced, packets))


class VirtualPipe(io.FileIO):
    """A pipe whose writes arrive at given times, on a clock that advances only while the reader waits."""

    def __init__(self, writes: list[tuple[float, bytes]]) -> None:
        super().__init__(os.devnull)
        self.now = 0.0
        self._writes = deque(writes)

    def wait_readable(self, descriptor: int, *, timeout: float) -> bool:
        arrival = self._writes[0][0]
        if arrival > self.now + timeout:
            self.now += timeout
            return False
        self.now = max(self.now, arrival)
        return True

    def read(self, size: int | None = -1, /) -> bytes:
        return self._writes.popleft()[1]


type Watch = Callable[[list[tuple[float, bytes]]], dict[bytes, float]]


@pytest.fixture
def watch(monkeypatch: pytest.MonkeyPatch) -> Watch:
    """Return a function that feeds (time, bytes) writes to wire-dump's reader through a simulated pipe.

    It returns the time at which each frame appeared, keyed by the frame's bytes. The pipe is closed after ten
    seconds of virtual time.
    """

    def read(writes: list[tuple[float, bytes]]) -> dict[bytes, float]:
        file = VirtualPipe([*writes, (10.0, b"")])
        monkeypatch.setattr(pipe, "wait_readable", file.wait_readable)
        monkeypatch.setattr(pipe, "monotonic", lambda: file.now)
        data = Input(pipe.Pipe(file))
        try:
            events = source_of(data).events
            return {event.frame.encode(): file.now for event in events if isinstance(event, FrameEvent)}
        finally:
            data.close()

    return read


def behind_a_lost_packet() -> TcpBuilder:
    return TcpBuilder().greet().skip(len(BEATS[0])).send(BEATS[1])


CONNECTIONS = {
    "a receiver without a name": TcpBuilder().open().send(hello("n1")).send(BEATS[1]),
    "one frame of a running connection": TcpBuilder().send(BEATS[1]),
    "a start within a frame": TcpBuilder().send(BEATS[0][20:]).send(BEATS[1]),
    "a lost packet": behind_a_lost_packet(),
    "two lost packets": behind_a_lost_packet().skip(len(BEATS[2])).send(BEATS[3]),
}


@pytest.mark.parametrize("name", CONNECTIONS)
@pytest.mark.parametrize("build", [pcap, pcapng])
@pytest.mark.parametrize("next_packet_bytes", [0, 5, 30])
def test_frames_of_a_quiet_connection_appear_within_a_second(
    name: str, build: Callable[[list[Packet]], bytes], next_packet_bytes: int, watch: Watch
) -> None:
    """Frames read from a pipe appear within a second, even if the writer pauses in the middle of the next
    packet.
    """
    packets = CONNECTIONS[name].packets
    size = len(build(packets)) + next_packet_bytes
    shown = watch([(0.0, build([*packets, packets[0]])[:size])])
    assert BEATS[1] in shown
    assert max(shown.values()) < 1


def test_other_traffic_does_not_delay_a_quiet_connection(watch: Watch) -> None:
    other_traffic = [(step / 100, enhanced(Packet(b"?"))) for step in range(1, 200)]
    shown = watch([(0.0, pcapng(behind_a_lost_packet().packets)), *other_traffic])
    assert shown[BEATS[1]] < 1


def test_each_missing_packet_has_time_to_be_retransmitted(watch: Watch) -> None:
    """Giving up on one lost packet does not cut short the wait for a later one to be retransmitted."""
    tcp = behind_a_lost_packet().send(BEATS[2]).send(BEATS[3])
    writes = [(0.0, pcapng(tcp.packets))]
    retransmitted = heartbeat("n1", 4)
    tcp.send(retransmitted).send(heartbeat("n1", 5))
    writes += [(0.45, enhanced(tcp.packets[-1])), (0.75, enhanced(tcp.packets[-2]))]
    assert watch(writes)[retransmitted] == pytest.approx(0.75)


@pytest.mark.platforms("linux", "darwin", reason="needs a FIFO in the file system")
def test_short_snap_length_is_named_while_the_pipe_is_open(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    path = tmp_path / "fifo"
    os.mkfifo(path)
    with io.FileIO(path, "r+") as writer:
        writer.write(TcpBuilder().greet().send(BEATS[0], captured=20).send(BEATS[1], captured=20).file())
        with opened(parse([str(path)])) as (source, _):
            next(event for event in source.events if isinstance(event, BadBytes))
            assert capsys.readouterr().err.count("the snap length of 60 bytes") == 1


def test_a_real_pipe_is_readable_once_it_has_data_or_has_ended() -> None:
    reading, writing = os.pipe()
    with io.FileIO(reading) as reader:
        assert pipe.is_pipe(reader)
        with io.FileIO(writing, "w") as writer:
            assert not wait_readable(reading, timeout=0)
            writer.write(b"a")
            assert wait_readable(reading, timeout=60)
            assert reader.read(100) == b"a"
        assert wait_readable(reading, timeout=60)
        assert reader.read(100) == b""


@pytest.fixture
def default_sigint() -> Iterator[None]:
    """Install Python's SIGINT handler, which a test run that was started in the background lacks."""
    previous = signal.signal(signal.SIGINT, signal.default_int_handler)
    yield
    signal.signal(signal.SIGINT, previous)


@pytest.mark.usefixtures("default_sigint")
@pytest.mark.platforms("linux", "darwin", reason="needs a FIFO in the file system")
def test_ctrl_c_yields_pending_frames_before_it_interrupts(tmp_path: Path) -> None:
    """After Ctrl-C, the frames held behind a lost packet and those still in the pipe are yielded.

    Then `KeyboardInterrupt` is raised, and the default SIGINT handler is back in place.
    """
    path = tmp_path / "fifo"
    os.mkfifo(path)
    shown: list[bytes] = []

    def read_until_interrupted(writer: io.FileIO) -> None:
        tcp = behind_a_lost_packet()
        writer.write(pcapng(tcp.packets))
        with open_source(str(path)) as source:
            writer.write(enhanced(tcp.send(BEATS[2]).packets[-1]))
            signal.raise_signal(signal.SIGINT)
            shown.extend(frames(source.events))

    with io.FileIO(path, "r+") as writer, pytest.raises(KeyboardInterrupt):
        read_until_interrupted(writer)
    assert shown[2:] == BEATS[1:3]
    assert signal.getsignal(signal.SIGINT) is signal.default_int_handler


@pytest.mark.extended
@pytest.mark.usefixtures("default_sigint")
@pytest.mark.platforms("linux", "darwin", reason="sends SIGINT to a process")
def test_check_reports_to_a_pipe_at_once_and_prints_its_summary_on_ctrl_c() -> None:
    command = [sys.executable, str(ROOT / "tools" / "wire-dump"), "check", "-"]
    environment = os.environ | {"PYTHONUNBUFFERED": ""}
    with subprocess.Popen(
        command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0, env=environment
    ) as process:
        assert process.stdin and process.stdout
        process.stdin.write(behind_a_lost_packet().file())
        readable, _, _ = select.select([process.stdout], [], [], 60)
        assert readable and b"a gap of 76 bytes" in process.stdout.readline()
        process.send_signal(signal.SIGINT)
        assert process.wait(60) == 130
        assert b"3 frames: no violations" in process.stdout.read()
