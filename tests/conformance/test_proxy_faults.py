"""The exact effect of the proxy's injected faults on frames."""

import asyncio
import time

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from conformance.harness.proxy.faults import Delay, Drop, Duplicate, Fault, Hold, Throttle
from conformance.harness.proxy.relayed_connection import WAITING_BYTES_MAX
from conformance.trace.record import Marked, Raw, Sent
from conformance.wire.frame import Frame
from tests.conformance.relayed import BOUND, VOTES, hello, pair, ping, stream, vote
from tests.support import run, settle

pytestmark = pytest.mark.real_time


async def test_a_fault_touches_only_its_source_target_and_kinds() -> None:
    async with pair() as net:
        near, far = await net.connect("n1")
        other, other_far = await net.connect("n3")
        net.network.add(Fault(Drop(), "n1", "n2", VOTES))
        for end in (near, other):
            end.write(ping(1), vote(1), ping(2))
        await far.expect(ping(1), ping(2))
        await other_far.expect(ping(1), vote(1), ping(2))
        assert [fate for source, _, _, fate in net.fates[2:] if source == "n1"] == [
            "passed",
            "dropped",
            "passed",
        ]
        far.write(vote(2))
        await near.expect(vote(2))


async def test_a_held_frame_and_all_behind_it_wait_for_the_release() -> None:
    async with pair() as net:
        near, far = await net.connect()
        held = Fault(Hold(), kinds=VOTES)
        net.network.add(held)
        near.write(ping(1), vote(1), ping(2))
        await far.expect(ping(1))
        near.write(vote(2), ping(3))
        near.finish()
        await net.ended("fin")
        far.write(ping(9))
        await near.expect(ping(9))
        assert await net.network.release(held) == 2
        assert await far.read_to_end() == (stream(vote(1), ping(2), vote(2), ping(3)), "fin")


async def test_hold_fault_stays_active_after_releasing_its_frames() -> None:
    async with pair() as net:
        near, far = await net.connect()
        held = Fault(Hold(), kinds=VOTES)
        net.network.add(held)
        near.write(vote(1))
        await net.seen("held")
        assert await net.network.release(held) == 1
        await far.expect(vote(1))
        near.write(vote(2))
        await net.recorded(vote(2))
        assert await net.network.release(held) == 1
        await far.expect(vote(2))


async def test_healing_releases_what_is_held_and_ends_all_faults() -> None:
    async with pair() as net:
        near, far = await net.connect()
        net.network.add(Fault(Hold(), kinds=VOTES))
        net.network.add(Fault(Drop(), kinds=frozenset({17})))
        near.write(vote(1), ping(1), vote(2))
        await net.recorded(vote(2))
        net.network.heal()
        near.write(ping(2))
        await far.expect(vote(1), vote(2), ping(2))
        marks = [record.event for record in net.trace if isinstance(record, Marked)]
        assert marks == ["fault", "fault", "heal", "heal"]


async def test_a_delayed_frame_arrives_later_and_nothing_overtakes_it() -> None:
    async with pair() as net:
        near, far = await net.connect()
        net.network.add(Fault(Delay(0.05, 0.1), kinds=VOTES))
        began = time.monotonic()
        near.write(vote(1), ping(1), vote(2), ping(2))
        await far.expect(vote(1))
        assert time.monotonic() - began >= 0.05
        await far.expect(ping(1), vote(2), ping(2))
        delays = [record.detail for record in net.trace if isinstance(record, Sent) and record.detail]
        assert len(delays) == 2
        assert all(0.05 <= float(delay.removesuffix(" s")) <= 0.1 for delay in delays)


async def test_close_does_not_overtake_a_delayed_frame() -> None:
    async with pair() as net:
        near, far = await net.connect()
        net.network.add(Fault(Delay(0.05, 0.05), kinds=VOTES))
        near.write(vote(1))
        await net.seen("delayed")
        near.reset()
        assert await far.read_to_end() == (vote(1).encode(), "reset")


async def test_throttle_delays_a_frame_according_to_its_size() -> None:
    async with pair() as net:
        near, far = await net.connect()
        net.network.add(Fault(Throttle(20_000), kinds=frozenset({1})))
        frame = Frame(1, b"a", bytes(4000))
        began = time.monotonic()
        near.write(frame, ping(1))
        await far.expect(frame, ping(1))
        assert 0.15 < time.monotonic() - began < BOUND / 2


@pytest.mark.extended
async def test_a_throttled_direction_stops_the_reading_from_its_sender() -> None:
    async with pair() as net:
        near, _ = await net.connect()
        net.network.add(Fault(Throttle(10), kinds=frozenset({1})))
        near.write(*(Frame(1, b"a", bytes(1 << 20)) for _ in range(40)))
        await net.seen("throttled", "ACTOR_MSG")
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0.5):
                await near.drain()
        read = sum(record.frame.size for record in net.trace if isinstance(record, Sent))
        assert read <= WAITING_BYTES_MAX + (3 << 20)


async def test_new_fault_does_not_affect_a_partly_forwarded_frame() -> None:
    async with pair() as net:
        near, far = await net.connect()
        data = vote(1).encode()
        near.write(data[:10])
        await far.expect(data[:10])
        net.network.add(Fault(Drop()))
        near.write(data[10:], vote(2))
        await net.seen("dropped")
        await far.expect(data[10:])
        assert [fate[3] for fate in net.fates[1:]] == ["passed", "dropped"]


async def test_faults_apply_in_the_order_they_were_added() -> None:
    async with pair() as net:
        near, far = await net.connect()
        for action in (Duplicate(), Delay(0, 0.001)):
            net.network.add(Fault(action, kinds=VOTES))
        near.write(vote(2), ping(1))
        await far.expect(vote(2), vote(2), ping(1))
        sent = await net.seen("duplicated")
        assert isinstance(sent, Sent) and sent.detail.startswith("delayed 0.00")
        assert [fate for *_, fate in net.fates[1:]] == ["duplicated", "passed"]


async def test_faults_without_a_kind_filter_apply_to_garbage() -> None:
    async with pair() as net:
        net.network.add(Fault(Drop(), kinds=VOTES))
        net.network.add(Fault(Duplicate()))
        near = await net.dial()
        garbage = b"\x16\x00\x00\xff\xff\xff\xff" * 6
        near.write(garbage)
        far = await net.server.accept()
        await far.expect(garbage)
        net.network.add(Fault(Drop(), target="n2"))
        near.write(garbage)
        await net.trace.wait(
            lambda record: isinstance(record, Raw) and "dropped" in record.problem, seconds=BOUND
        )
        net.network.heal()
        # A stream that has lost bytes stays blocked, because the receiver would misparse what follows.
        near.write(garbage)
        near.finish()
        assert await far.read_to_end() == (b"", "fin")


@settings(max_examples=20)
@given(
    frames=st.lists(st.builds(vote, st.integers(0, 255)) | st.builds(ping, st.integers(0, 255)), max_size=12),
    cuts=st.lists(st.integers(0, 400), max_size=6),
    when=st.integers(0, 6),
)
def test_undropped_data_arrives_in_order_however_it_is_split(
    frames: list[Frame], cuts: list[int], when: int
) -> None:
    sent = stream(hello("n1"), *frames)
    places = sorted({min(cut, len(sent)) for cut in cuts} | {0, len(sent)})

    async def main() -> None:
        async with pair() as net:
            near = await net.dial()
            for number, start in enumerate(places[:-1]):
                if number == when:
                    net.network.add(Fault(Drop(), "n1", "n2", VOTES))
                    net.network.add(Fault(Delay(0, 0.0001), probability=0.5))
                near.write(sent[start : places[number + 1]])
                await near.drain()
                await settle()
            near.finish()
            got = await (await net.server.accept()).read_to_end()
            records = [record for record in net.trace if isinstance(record, Sent)]
            assert [record.frame for record in records] == [hello("n1"), *frames]
            assert got == (stream(*(r.frame for r in records if r.fate != "dropped")), "fin")

    run(main())
