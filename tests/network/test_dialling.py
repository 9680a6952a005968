"""`Dialer`: hosts with several addresses, some of which fail in different ways."""

import asyncio
import gc
import queue
import socket
import ssl
import threading
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from casty.network import dialing
from casty.network import mesh as mesh_module
from casty.network.dialer import ADDRESSES_MAX, Dialer, attach_protocol, first_of, interleaved
from casty.node.address import Address
from tests.cluster.harness import client, free_port, meshed, until, within
from tests.network.unreachable import black_hole, fake_dns, listening
from tests.support import logged
from tests.support.tls import Authority, authority, wait_for_failed_dials

pytestmark = pytest.mark.usefixtures("no_task_errors")

on_linux = pytest.mark.needs("loopback")


@pytest.mark.event_loops
@on_linux
async def test_an_address_that_drops_packets_does_not_delay_the_next(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """PEER-12: An earlier address that refuses the connection causes no delay either."""
    fake_dns(monkeypatch, "two.test", "127.0.0.3", "127.0.0.2", "127.0.0.1")
    async with client(node_id="a", port=free_port()) as a:
        with black_hole("127.0.0.2", a.listen.port):
            async with client(f"two.test:{a.listen.port}", node_id="b") as b:
                await within(meshed(a, b), dialing.CONNECT_SECONDS - 1)


@pytest.mark.event_loops
@on_linux
async def test_an_address_where_tls_hangs_does_not_delay_the_next(
    monkeypatch: pytest.MonkeyPatch, ca: Authority
) -> None:
    """PEER-12: The connection with the stalled handshake is closed."""
    fake_dns(monkeypatch, "two.test", "127.0.0.2", "127.0.0.1")
    async with client(node_id="a", port=free_port(), tls=ca.issue("a")) as a:
        with listening("127.0.0.2", a.listen.port) as hanging:
            async with client(f"two.test:{a.listen.port}", node_id="b", tls=ca.issue("b")) as b:
                await within(meshed(a, b), dialing.CONNECT_SECONDS - 1)
                begun, _ = hanging.accept()
                with begun:
                    begun.settimeout(5.0)
                    while await asyncio.to_thread(begun.recv, 4096):
                        pass


@pytest.mark.event_loops
@on_linux
async def test_an_address_without_a_hello_is_tried_last_the_next_time(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """PEER-12: An address that accepts the connection but stays silent probably belongs to another service."""
    monkeypatch.setattr(mesh_module, "HELLO_SECONDS", 0.1)
    fake_dns(monkeypatch, "two.test", "127.0.0.2", "127.0.0.1")
    async with client(node_id="a", port=free_port()) as a:
        with listening("127.0.0.2", a.listen.port):
            async with client(f"two.test:{a.listen.port}", node_id="b") as b:
                await within(meshed(a, b))


@pytest.mark.event_loops
@on_linux
async def test_an_address_with_a_wrong_certificate_does_not_stop_the_next(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """PEER-12: The first address may belong to another cluster."""
    ours = authority(tmp_path / "ours")
    theirs = authority(tmp_path / "theirs", "other")
    fake_dns(monkeypatch, "two.test", "127.0.0.2", "127.0.0.1")
    async with (
        client(node_id="a", port=free_port(), tls=ours.issue("a")) as a,
        client(node_id="x", host="127.0.0.2", port=a.listen.port, tls=theirs.issue("x")),
        client(f"two.test:{a.listen.port}", node_id="b", tls=ours.issue("b")) as b,
    ):
        await within(meshed(a, b))


@pytest.mark.event_loops
@pytest.mark.extended
async def test_a_slow_dns_lookup_is_used_by_the_next_attempt(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """PEER-5: A hanging lookup occupies only one thread, and its result is used when it finally arrives."""
    answer = threading.Event()
    asked: list[str] = []
    found = socket.getaddrinfo

    def slow(host: str, *args: Any, **kwargs: Any) -> Any:
        if host == "slow.test":
            asked.append(host)
            answer.wait(20.0)
            host = "127.0.0.1"
        return found(host, *args, **kwargs)

    monkeypatch.setattr(socket, "getaddrinfo", slow)
    monkeypatch.setattr(dialing, "CONNECT_SECONDS", 0.05)
    monkeypatch.setattr(dialing, "REDIAL_SECONDS", 0.01)
    try:
        async with client(node_id="a") as a, client(f"slow.test:{a.listen.port}", node_id="b") as b:
            await wait_for_failed_dials(b, 3)
            assert len(asked) == 1
            answer.set()
            await meshed(a, b)
    finally:
        answer.set()


@pytest.mark.event_loops
async def test_a_timeout_names_the_step_that_was_slow(monkeypatch: pytest.MonkeyPatch) -> None:
    """The error tells the operator whether DNS or the host was slow."""
    answer = threading.Event()
    monkeypatch.setattr(socket, "getaddrinfo", lambda *args, **kwargs: [answer.wait(20.0)][:0])
    try:
        with pytest.raises(TimeoutError, match=r"looking up hanging\.test took longer than 0\.05 s"):
            await Dialer().connect(Address("hanging.test", 1), 0.05, None)
    finally:
        answer.set()


@pytest.mark.extended
@pytest.mark.real_time
def test_an_abandoned_lookup_that_fails_as_the_loop_stops_logs_nothing(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """A future that completes in the loop's last iteration never runs its callbacks."""
    answer = threading.Event()
    threads = queue.SimpleQueue[threading.Thread]()

    def fail_late(*args: object, **kwargs: object) -> None:
        threads.put(threading.current_thread())
        answer.wait(20.0)
        raise socket.gaierror("no such name")

    monkeypatch.setattr(socket, "getaddrinfo", fail_late)
    gc.collect()  # discard garbage from earlier tests
    caplog.clear()
    with closing(asyncio.new_event_loop()) as loop:
        with pytest.raises(TimeoutError):
            loop.run_until_complete(Dialer().connect(Address("slow.test", 1), 0, None))
        answer.set()
        threads.get(timeout=20.0).join()
        loop.stop()
        loop.run_forever()  # runs one iteration, because the loop is already stopping
    gc.collect()
    assert logged(caplog, by="asyncio") == []


@pytest.mark.event_loops
async def test_a_name_without_an_address_is_an_error(monkeypatch: pytest.MonkeyPatch) -> None:
    """An empty DNS answer raises `OSError`, so the dial is retried like any other failure."""
    monkeypatch.setattr(socket, "getaddrinfo", lambda *args, **kwargs: [])
    with pytest.raises(OSError, match="did not resolve to any address"):
        await Dialer().connect(Address("empty.test", 1), 5.0, None)


@pytest.mark.event_loops
async def test_first_bytes_from_the_peer_are_not_lost() -> None:
    """PEER-5: Several attempts may race, so bytes can arrive before the winner's protocol is attached."""
    banner = b"SSH-2.0-server\r\n" * 1000

    async def greet(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(banner)
        writer.close()

    class Collector(asyncio.BufferedProtocol):
        def __init__(self) -> None:
            self.buffer = bytearray(1000)
            self.data = b""

        def get_buffer(self, sizehint: int) -> bytearray:
            return self.buffer

        def buffer_updated(self, nbytes: int) -> None:
            self.data += self.buffer[:nbytes]

    async with await asyncio.start_server(greet, "127.0.0.1", 0) as server:
        address = Address(*server.sockets[0].getsockname())
        transport = await Dialer().connect(address, 5.0, None)
        await asyncio.sleep(0.02)  # uvloop reads meanwhile
        collector = Collector()
        attach_protocol(transport, collector)
        await until(lambda: collector.data == banner)


# The order in which addresses are tried.


def test_ipv4_and_ipv6_addresses_alternate() -> None:
    """Address families alternate, so that broken IPv6 costs little time (RFC 8305, section 4)."""
    six = [Address(f"::{n}", 1) for n in range(3)]
    four = [Address(f"10.0.0.{n}", 1) for n in range(2)]
    assert interleaved([*six, *four, *six]) == [six[0], four[0], six[1], four[1], six[2]]


def test_failed_addresses_come_last_and_removed_ones_are_forgotten() -> None:
    """Every address is tried eventually, although each dial tries at most `ADDRESSES_MAX` of them."""
    dialer = Dialer()
    name = Address("name", 1)
    addresses = [Address(f"10.0.0.{n}", 1) for n in range(ADDRESSES_MAX + 2)]
    assert dialer._in_order(name, addresses) == addresses[:ADDRESSES_MAX]
    for address in addresses[:ADDRESSES_MAX]:
        dialer.record_failure(name, address.host)
    assert dialer._in_order(name, addresses) == [*addresses[ADDRESSES_MAX:], *addresses[: ADDRESSES_MAX - 2]]
    dialer.record_failure(name, addresses[0].host)
    assert dialer._in_order(name, addresses[:2]) == [addresses[1], addresses[0]]
    assert len(dialer._failed[name]) == 2


# Racing several connection attempts.


class Attempts:
    """Fake connection attempts whose outcomes the test decides."""

    def __init__(self) -> None:
        self.begun: list[str] = []
        self.ended: list[str] = []
        self.discarded: list[str] = []
        self.outcomes: dict[str, asyncio.Future[str]] = {}

    def make(self, name: str) -> Callable[[], Any]:
        self.outcomes[name] = asyncio.get_running_loop().create_future()

        async def attempt() -> str:
            self.begun.append(name)
            try:
                return await asyncio.shield(self.outcomes[name])
            finally:
                self.ended.append(name)

        return attempt

    def race(self, *names: str, delay: float) -> asyncio.Task[str]:
        return asyncio.create_task(first_of([self.make(name) for name in names], delay, self.discarded.append))


async def test_attempts_start_one_after_the_other_and_the_losers_are_cancelled() -> None:
    """Attempts are staggered, and the first success cancels the rest (RFC 8305, section 5)."""
    attempts = Attempts()
    race = attempts.race("a", "b", "c", delay=0.01)
    await until(lambda: len(attempts.begun) == 3)
    attempts.outcomes["b"].set_result("b")
    assert await within(race) == "b"
    assert sorted(attempts.ended) == ["a", "b", "c"]
    assert attempts.discarded == []


async def test_next_connection_attempt_starts_immediately_after_a_failure() -> None:
    """A failure skips the delay (RFC 8305, section 5). If all fail, the most informative error is raised."""
    attempts = Attempts()
    race = attempts.race("a", "b", "c", delay=60.0)
    for name, error in (("a", OSError("a")), ("b", ssl.SSLError("b")), ("c", OSError("c"))):
        await until(lambda: attempts.begun[-1:] == [name])  # noqa: B023 (awaited before the next iteration)
        attempts.outcomes[name].set_exception(error)
    with pytest.raises(ssl.SSLError, match="b"):
        await within(race)


async def test_one_of_two_simultaneously_successful_connection_attempts_is_discarded() -> None:
    """The second result is passed to the discard callback, which closes the unused connection."""
    attempts = Attempts()
    race = attempts.race("a", "b", delay=0.01)
    await until(lambda: len(attempts.begun) == 2)
    for name in ("a", "b"):
        attempts.outcomes[name].set_result(name)
    assert await within(race) == "a"
    assert attempts.discarded == ["b"]


async def test_a_cancelled_caller_ends_all_attempts() -> None:
    """Canceling the caller cancels every attempt, so a node that shuts down leaves no task behind."""
    attempts = Attempts()
    race = attempts.race("a", "b", delay=0.01)
    await until(lambda: len(attempts.begun) == 2)
    race.cancel()
    with pytest.raises(asyncio.CancelledError):
        await race
    assert sorted(attempts.ended) == ["a", "b"]


@pytest.mark.event_loops
async def test_a_connection_that_comes_too_late_is_closed(monkeypatch: pytest.MonkeyPatch) -> None:
    """PEER-12: A connection established just as the caller is canceled does not leak."""
    made: list[asyncio.Transport] = []
    attempt = Dialer._attempt

    async def late(self: Dialer, *arguments: Any) -> asyncio.Transport:
        made.append(await attempt(self, *arguments))
        connecting.cancel()
        return made[0]

    monkeypatch.setattr(Dialer, "_attempt", late)
    with listening("127.0.0.1", 0) as there:
        address = Address("127.0.0.1", there.getsockname()[1])
        connecting = asyncio.create_task(Dialer().connect(address, 5.0, None))
        with pytest.raises(asyncio.CancelledError):
            await connecting
        assert made[0].is_closing()
        await asyncio.sleep(0)


async def test_winning_connection_is_discarded_if_the_caller_is_cancelled_during_cleanup() -> None:
    """PEER-5."""
    losing = asyncio.Event()
    go_on = asyncio.Event()
    discarded: list[str] = []

    async def win() -> str:
        return "winner"

    async def lose() -> str:
        try:
            await asyncio.Event().wait()
        finally:
            losing.set()
            await go_on.wait()
        return "loser"

    race = asyncio.create_task(first_of([lose, win], 0.0, discarded.append))
    await within(losing.wait())
    race.cancel()
    with pytest.raises(asyncio.CancelledError):
        await within(race)
    assert discarded == ["winner"]
