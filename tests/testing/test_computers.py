"""Simulated machines behave like real ones wherever a node's guarantees depend on it."""

import asyncio
from collections.abc import Callable, Coroutine, Iterator
from pathlib import Path
from typing import Any, cast

import pytest

from casty.base import platform
from casty.testing.sim.clock import Clock
from casty.testing.sim.network import Network, Quality
from casty.testing.sim.process import Host, Process

PORT = 80
WINDOW = 1000


class Reader(asyncio.Protocol):
    """A protocol that records the data, flow control calls and connection losses that it sees."""

    def __init__(self) -> None:
        self.got = b""
        self.lost: list[Exception | None] = []
        self.pauses: list[bool] = []

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast("asyncio.Transport", transport)

    def data_received(self, data: bytes) -> None:
        self.got += data

    def pause_writing(self) -> None:
        self.pauses.append(True)

    def resume_writing(self) -> None:
        self.pauses.append(False)

    def connection_lost(self, exc: Exception | None) -> None:
        self.lost.append(exc)


class Pair:
    """Two simulated computers with a connection between them."""

    def __init__(self) -> None:
        self.clock = Clock()
        self.network = Network(self.clock, 1, Quality(window=WINDOW, split_chance=0.5))
        self.hosts = [Host(self.clock, self.network, name, 1, (0.01, 0.01)) for name in ("a", "b")]
        self.here, self.there = Reader(), Reader()
        for host, main in zip(self.hosts, (self._dial, self._listen), strict=True):
            host.start(main)
        running.extend(self.hosts)
        self.clock.run(1.0)

    async def _listen(self, process: Process) -> None:
        listening = platform.current().socket(0)
        listening.bind(("", PORT))
        arrived: asyncio.Future[None] = process.loop.create_future()
        process.loop.add_reader(listening, lambda: arrived.set_result(None))
        await arrived
        connection, _ = listening.accept()
        await process.loop.connect_accepted_socket(lambda: self.there, connection)

    async def _dial(self, process: Process) -> None:
        await asyncio.sleep(0.1)
        await process.loop.create_connection(lambda: self.here, "b", PORT)

    def pass_time(self, seconds: float) -> None:
        self.clock.run(self.clock.now + seconds)


running: list[Host] = []


@pytest.fixture(autouse=True)
def _end() -> Iterator[None]:
    """Stop the simulated processes that a test leaves running."""
    yield
    for host in running:
        if host.process is not None:
            host.leave()
    running.clear()


def run(main: Callable[[Process], Coroutine[Any, Any, object]]) -> Host:
    """Run `main` on a new simulated computer for ten virtual seconds, and return the computer."""
    clock = Clock()
    host = Host(clock, Network(clock, 1, Quality()), "a", 1, (0.01, 0.01))
    running.append(host)
    host.start(main)
    clock.run(10.0)
    return host


def test_delayed_data_arrives_in_order_after_a_cut_heals() -> None:
    pair = Pair()
    pair.network.cut("a", "b")
    for number in range(10):
        pair.here.transport.write(b"%d " % number)
    pair.pass_time(60)
    assert pair.there.got == b""
    pair.there.transport.write(b"the other way is open")
    pair.pass_time(1)
    assert pair.here.got == b"the other way is open"
    pair.network.heal("a", "b")
    pair.pass_time(2)
    assert pair.there.got == b"0 1 2 3 4 5 6 7 8 9 "


def test_peer_that_does_not_read_blocks_the_writer() -> None:
    pair = Pair()
    pair.here.transport.set_write_buffer_limits(high=WINDOW)
    pair.there.transport.pause_reading()
    pair.here.transport.write(bytes(5 * WINDOW))
    pair.pass_time(1)
    assert pair.here.pauses == [True]
    assert pair.here.transport.get_write_buffer_size() == 4 * WINDOW
    pair.there.transport.resume_reading()
    pair.pass_time(1)
    assert pair.here.pauses == [True, False]
    assert len(pair.there.got) == 5 * WINDOW


def test_a_writer_that_waits_learns_of_a_reset() -> None:
    pair = Pair()
    pair.there.transport.pause_reading()
    pair.here.transport.write(bytes(5 * WINDOW))
    pair.pass_time(1)
    for end in list(pair.hosts[0].interface.ends):
        end.reset()
    pair.pass_time(1)
    assert [type(error) for error in pair.here.lost] == [ConnectionResetError]
    pair.here.transport.write(b"more")
    assert pair.here.transport.is_closing()
    assert pair.here.transport.get_write_buffer_size() == 0


def test_a_reset_discards_the_data_that_a_slow_link_has_not_transmitted() -> None:
    pair = Pair()
    pair.network.quality = Quality(split_chance=0, bytes_per_second=1)
    for byte in (b"a", b"b", b"c", b"d"):
        pair.here.transport.write(byte)
    pair.here.transport.close()
    pair.pass_time(2.5)
    pair.network.quality = Quality()
    pair.there.transport.write(b"data for a closed socket causes a reset")
    pair.pass_time(10)
    assert pair.there.got == b"ab"
    assert [type(error) for error in pair.there.lost] == [ConnectionResetError]


@pytest.mark.parametrize("heals_first", [False, True])
def test_a_reset_discards_the_data_that_a_partition_has_held(*, heals_first: bool) -> None:
    pair = Pair()
    pair.network.cut("a", "b")
    pair.here.transport.write(b"held")
    pair.here.transport.close()
    pair.pass_time(1)
    if heals_first:
        pair.network.heal("a", "b")  # the reset still comes before the retransmission
    pair.there.transport.write(b"data for a closed socket causes a reset")
    pair.pass_time(1)
    pair.network.heal("a", "b")
    pair.pass_time(2)
    assert pair.there.got == b""
    assert [type(error) for error in pair.there.lost] == [ConnectionResetError]


@pytest.mark.parametrize("callback", ["data_received", "eof_received"])
def test_a_protocol_that_raises_loses_its_connection(callback: str, monkeypatch: pytest.MonkeyPatch) -> None:
    pair = Pair()
    error = ValueError("a bug in the protocol")
    reported: list[object] = []

    def fail(*args: object) -> None:
        raise error

    monkeypatch.setattr(pair.there, callback, fail)
    process = pair.hosts[1].process
    assert process is not None
    process.loop.set_exception_handler(lambda loop, context: reported.append(context["exception"]))
    pair.here.transport.write(b"x")
    pair.here.transport.close()
    pair.pass_time(1)
    assert pair.there.lost == reported == [error]
    assert not pair.hosts[1].interface.ends


def test_what_was_written_before_the_close_still_arrives() -> None:
    pair = Pair()
    pair.there.transport.pause_reading()
    pair.here.transport.write(bytes(5 * WINDOW))
    pair.here.transport.close()
    pair.pass_time(1)
    assert pair.here.lost == []
    pair.there.transport.resume_reading()
    pair.pass_time(1)
    assert len(pair.there.got) == 5 * WINDOW
    assert pair.here.lost == pair.there.lost == [None]


def test_a_killed_process_closes_its_connections_and_a_power_cut_is_silent() -> None:
    killed, cut = Pair(), Pair()
    killed.hosts[1].kill(power=False)
    cut.hosts[1].kill(power=True)
    for pair in (killed, cut):
        pair.pass_time(60)
    assert killed.here.lost == [None]
    assert cut.here.lost == []
    cut.hosts[1].start(cut._listen)
    cut.here.transport.write(b"are you there?")
    cut.pass_time(1)
    assert [type(error) for error in cut.here.lost] == [ConnectionResetError]


def test_a_thread_waits_for_the_disk_while_the_loop_continues() -> None:
    seen: list[str] = []

    async def main(process: Process) -> None:
        def write() -> None:
            fd = process.files.create(Path("file"))
            process.files.sync(fd)
            seen.append(f"synced at {process.host.clock.now:.2f}")

        process.thread(write, "writer").start()
        await asyncio.sleep(0.005)
        seen.append(f"slept until {process.host.clock.now:.3f}")

    run(main)
    assert seen == ["slept until 0.005", "synced at 0.01"]


def test_a_power_cut_leaves_what_was_synced_and_ends_all_threads() -> None:
    def write(process: Process) -> None:
        for name, is_synced in (("synced", True), ("not synced", False)):
            fd = process.files.create(Path(name))
            process.files.write(fd, name.encode(), 0)
            if is_synced:
                process.files.sync(fd)
                process.files.sync_directory(Path())
        process.event().wait()

    async def main(process: Process) -> None:
        process.thread(lambda: write(process), "writer").start()

    host = run(main)
    process = host.process
    assert process is not None
    assert len(process.threads.all) == 1
    host.kill(power=True)
    assert process.threads.all == []
    assert host.disk.files.read(Path("synced")) == b"synced"
    assert host.disk.files.names(Path()) in (["synced"], ["not synced", "synced"])
