"""Steps for the cases about stale directories, shared by several groups."""

from __future__ import annotations

from typing import Final

from conformance.cases.common.steps import expect_refused
from conformance.harness.connection import Connection, Received
from conformance.harness.env import CaseEnv
from conformance.harness.peer.peer import Peer
from conformance.harness.peer.scripted_cluster import ScriptedCluster
from conformance.outcome import Skip
from conformance.wire.message import Boot

SECONDS: Final = 5.0
"""Time in which a new revision must be announced; it SHOULD take one second (PEER-11)."""


def reboot(peer: Peer, boot: bytes, revision: int | None, *earlier: tuple[bytes, int]) -> None:
    """The peer's next hello has this boot id and revision, and these earlier boots."""
    peer.boot_id = boot
    peer.revision = revision
    peer.boots = [Boot(boot, revision), *(Boot(*each) for each in earlier)] if revision and earlier else None


def boots(env: CaseEnv, count: int) -> list[bytes]:
    return [env.rng.randbytes(16) for _ in range(count)]


async def expect_stale(scripted: ScriptedCluster, peer: Peer) -> None:
    """The peer says hello; the node must refuse it, because its directory is an older copy."""
    await expect_refused(scripted, peer, peer.hello(), code="STALE_DATA")


async def disconnect(peer: Peer) -> None:
    """Closes all connections of the peer and accepts no new ones under its present boot id."""
    for connection in peer.connections:
        await connection.close()
    peer.connections.clear()
    peer.answers_hello = False


def latest_hello(scripted: ScriptedCluster) -> Received:
    """The node's latest hello. Raises `Skip` if it has no revision."""
    connections = [
        connection for peer in scripted.peers for connection in peer.connections if connection.hello is not None
    ]
    hello = connections[-1].hello
    assert hello is not None
    if hello.get("revision") is None:
        raise Skip("the node's hello has no revision, which is optional (HELLO-10)")
    return hello


async def revision_so_far(scripted: ScriptedCluster) -> int:
    """The highest revision that the node announced before it answers a ping on each connection."""
    connections = [connection for peer in scripted.peers for connection in peer.connections]
    for connection in connections:
        if connection.hello is not None:  # the node may just be dialling, and a ping must not come first
            await connection.ping()
    inboxes = [each.inbox for each in connections] + [peer.requests for peer in scripted.peers]
    received = [latest_hello(scripted), *(each for inbox in inboxes for each in inbox.all)]
    return max(int(each.get("revision") or 0) for each in received)


async def announced(connections: list[Connection], more_than: int, seconds: float) -> int:
    """Waits until the node announces a revision above `more_than` in its peer list, and returns it."""
    for connection in connections:
        for received in connection.inbox.all:
            revision = received.get("revision") if received.kind == "PEER_LIST.peers" else None
            if revision is not None and revision > more_than:
                return int(revision)

    def is_more(received: Received) -> bool:
        return int(received.get("revision") or 0) > more_than

    that = f"has a revision above {more_than} (PEER-11)"
    received = await connections[0].inbox.receive("PEER_LIST.peers", seconds=seconds, where=is_more, that=that)
    return int(received["revision"])


async def dialled_after_restart(scripted: ScriptedCluster, peer: Peer) -> Received:
    """Restarts the peer, waits until the node dials it, and returns the first AppendEntries."""
    peer.acks_heartbeats = False
    await peer.restart()
    await scripted.meet(peer)
    await peer.dialled()
    return await peer.requests.receive("APPEND_ENTRIES_REQ")
