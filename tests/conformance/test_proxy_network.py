"""How the fault-injecting proxy disrupts connections and identifies their owners."""

import pytest

from conformance.harness.proxy.faults import Drop, Fault, Hold
from conformance.trace.record import Opened
from conformance.wire.frame import Frame
from tests.conformance.relayed import VOTES, hello, pair, ping, vote
from tests.support import settle

pytestmark = pytest.mark.real_time


async def test_a_partition_lets_nothing_through_either_way_and_heals() -> None:
    async with pair() as net:
        near, far = await net.connect("n1")
        other, other_far = await net.connect("n3")
        faults = net.network.partition(["n1"], ["n2", "n3"])
        assert {(fault.source, fault.target) for fault in faults} == {
            ("n1", "n2"),
            ("n1", "n3"),
            ("n2", "n1"),
            ("n3", "n1"),
        }
        near.write(vote(1))
        await net.seen("dropped")
        far.write(ping(1))
        await net.seen("dropped", "PING")
        other.write(vote(2))
        await other_far.expect(vote(2))
        late = await net.dial()
        late.write(hello("n1"))
        await net.seen("dropped", "PEER_LIST")
        assert not net.server.has_waiting
        net.network.heal()
        near.write(vote(3))
        await far.expect(vote(3))


async def test_connection_with_undelivered_hello_closes_when_its_dialer_gives_up() -> None:
    async with pair() as net:
        net.network.partition(["n1"], ["n2"])
        near = await net.dial()
        near.write(hello("n1"))
        await net.seen("dropped", "PEER_LIST")
        near.finish()
        assert await near.read_to_end() == (b"", "fin")
        assert not net.server.has_waiting


async def test_a_reset_by_the_network_ends_both_sides_of_the_connections_of_a_pair() -> None:
    async with pair() as net:
        ends = [await net.connect("n1", lane) for lane in ("raft", "actor")]
        other, other_far = await net.connect("n3")
        assert await net.network.reset("n2", "n1") == 2
        for end in [end for both in ends for end in both]:
            assert await end.read_to_end() == (b"", "reset")
        other.write(vote(1))
        await other_far.expect(vote(1))
        assert net.ends == [(None, "reset")] * 2


async def test_frames_of_a_cut_connection_arrive_late_while_a_new_one_is_in_use() -> None:
    async with pair() as net:
        near, far = await net.connect()
        held = Fault(Hold(), "n1", "n2", VOTES)
        net.network.add(held)
        near.write(vote(1), vote(2))
        await net.recorded(vote(2))
        assert await net.network.cut("n1", "n2") == 1
        assert await near.read_to_end() == (b"", "reset")
        again, again_far = await net.connect()
        again.write(ping(1))
        await again_far.expect(ping(1))
        far.write(ping(7))
        await net.seen("dropped", "PING")
        assert await net.network.release(held) == 2
        await far.expect(vote(1), vote(2))
        far.finish()
        assert await far.read_to_end() == (b"", "fin")


async def test_answers_of_a_cut_listener_arrive_late() -> None:
    async with pair() as net:
        near, far = await net.connect()
        held = Fault(Hold(), "n2", "n1")
        net.network.add(held)
        far.write(ping(1))
        await net.seen("held", "PING")
        assert await net.network.cut("n2", "n1") == 1
        assert await far.read_to_end() == (b"", "reset")
        assert await net.network.release(held) == 1
        await near.expect(ping(1))
        near.finish()
        assert await near.read_to_end() == (b"", "fin")


@pytest.mark.parametrize("is_cut", [False, True])
async def test_proxy_connects_to_the_node_only_when_a_held_hello_is_released(is_cut: bool) -> None:
    async with pair() as net:
        held = Fault(Hold(), "n1")
        net.network.add(held)
        near = await net.dial()
        near.write(hello("n1"))
        await net.seen("held", "PEER_LIST")
        assert not net.server.has_waiting
        if is_cut:
            assert await net.network.cut("n1", "n2") == 1
            assert await near.read_to_end() == (b"", "reset")
        assert await net.network.release(held) == 1
        await (await net.server.accept()).expect(hello("n1"))


async def test_proxy_buffers_a_partial_hello_while_a_fault_might_apply() -> None:
    async with pair() as net:
        net.network.add(Fault(Drop(), "n1", "n2", VOTES))
        near = await net.dial()
        data = hello("n1", "raft").encode()
        near.write(data[:20])
        await near.drain()
        await settle()
        assert not net.server.has_waiting
        near.write(data[20:], vote(1), ping(1))
        await (await net.server.accept()).expect(hello("n1", "raft"), ping(1))


@pytest.mark.parametrize(
    ("first", "dialler"),
    [
        (Frame(4, b"n1", b"\xc1"), "n1"),
        (Frame(4, b"\xff", b"\xc1"), None),
        (Frame(4, b"n1", b"\x81\xa5peers\x90"), None),
        (vote(1), None),
        (Frame(4, b"n1", bytes(5000)), "n1"),
    ],
    ids=["mistaken hello", "no name", "peers", "vote", "large"],
)
async def test_a_dialler_is_known_by_the_name_of_its_hello(first: Frame, dialler: str | None) -> None:
    async with pair() as net:
        near = await net.dial()
        near.write(first)
        await (await net.server.accept()).expect(first)
        opened = net.trace[0]
        assert isinstance(opened, Opened)
        assert (opened.dialler, opened.lane) == (dialler, None)


async def test_a_node_that_is_down_ends_a_connection_whose_hello_was_read() -> None:
    async with pair() as net:
        net.network.add(Fault(Drop(), "n7"))
        net.network.serve("n2", None)
        near = await net.dial()
        near.write(hello("n1"))
        assert await near.read_to_end() == (b"", "reset")
        assert net.fates == [("n1", "n2", "PEER_LIST", "passed")]
        assert net.ends == [("n2", "reset")]


async def test_held_frames_are_delivered_after_their_sender_resets() -> None:
    async with pair() as net:
        near, far = await net.connect()
        held = Fault(Hold())
        net.network.add(held)
        near.write(vote(1))
        await net.seen("held")
        near.reset()
        await net.ended("reset")
        net.network.remove(held)
        assert await far.read_to_end() == (vote(1).encode(), "reset")
