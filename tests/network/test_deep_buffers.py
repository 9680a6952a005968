"""The keepalive on slow links whose buffers accept a whole frame at once, as a local proxy does."""

import asyncio
from dataclasses import dataclass
from random import Random

import pytest

import casty
from casty.testing import Cluster, run
from casty.testing.sim.network import Quality

BYTES_PER_SECOND = 20_000
DEEP_BUFFERS = Quality(window=4 << 20, bytes_per_second=BYTES_PER_SECOND)

TRANSFER_SECONDS = 40
"""The time that `PAYLOAD` takes to arrive. No node or client tolerates silence for this long."""

PAYLOAD = Random(0).randbytes(TRANSFER_SECONDS * BYTES_PER_SECOND)


@dataclass(frozen=True)
class Swap(casty.Request[bytes]):
    data: bytes


class Document(casty.ReplicatedActor[Swap]):
    def __init__(self) -> None:
        self.data = b""

    async def receive(self, msg: Swap, ctx: casty.ReplicatedContext[Swap]) -> None:
        ctx.reply(self.data)
        self.data = msg.data


@pytest.mark.extended
def test_a_member_receives_a_snapshot_at_the_rate_of_its_link() -> None:
    """PEER-9: The leader's ping waits behind the snapshot, so the follower sends signs of life."""

    async def main() -> None:
        cluster = Cluster()
        await cluster.start(3, lambda system: system.replicate("doc", Document), kept_entries=0)
        leader = await cluster.leader()
        follower = min(set(cluster.systems) - {leader})
        await cluster.stop(follower)
        await cluster.connect().ref("doc/1", Document).ask(Swap(PAYLOAD))
        assert await cluster.run_on(leader, lambda system: system.create_snapshot())
        snapshot_index = cluster.systems[leader].last_applied

        cluster.computers.network.quality = DEEP_BUFFERS
        now = asyncio.get_running_loop().time
        began = now()
        await cluster.restart(follower)
        assert cluster.systems[follower].last_applied >= snapshot_index
        assert TRANSFER_SECONDS <= now() - began < TRANSFER_SECONDS + 4

    run(main)


@pytest.mark.parametrize(("sent", "reply"), [(PAYLOAD, b""), (b"", PAYLOAD)], ids=["upload", "download"])
def test_a_client_keeps_its_connection_during_a_large_frame(sent: bytes, reply: bytes) -> None:
    """PEER-9: The side that receives the frame sends signs of life, whether it is the member or the client."""

    async def main() -> None:
        cluster = Cluster()
        await cluster.start(1, lambda system: system.replicate("doc", Document))
        document = cluster.connect().ref("doc/1", Document)
        await document.ask(Swap(reply))
        connections = set(cluster.computers.test.interface.ends)

        cluster.computers.network.quality = DEEP_BUFFERS
        now = asyncio.get_running_loop().time
        began = now()
        assert await document.ask(Swap(sent), timeout=TRANSFER_SECONDS + 4) == reply
        assert now() - began >= TRANSFER_SECONDS
        await asyncio.sleep(1)  # if the member had closed the connection, the client would learn it only now
        assert set(cluster.computers.test.interface.ends) == connections

    run(main)
