"""Test steps for stale data directories, which a node detects from the restart history in a peer's handshake.

A *boot* is one run of a node's process. The *storage revision* is a counter in its data directory that never
decreases, unless the directory is replaced by an older copy. The handshake frame, or *hello*, carries both.
"""

from typing import Final

from conformance.cases.common.steps import expect_hello_refused
from conformance.harness.connection import Connection, Received
from conformance.harness.env import CaseEnv
from conformance.harness.peer.peer import Peer
from conformance.harness.peer.scripted_cluster import ScriptedCluster
from conformance.outcome import Skip
from conformance.wire.message import Boot

ANNOUNCE_SECONDS: Final = 5.0
"""How long a node may take to announce a new revision. PEER-11 recommends one second."""


def set_boot(peer: Peer, boot: bytes, revision: int | None, *earlier: tuple[bytes, int]) -> None:
    """Set what the simulated `peer` claims about its restarts in its next handshake (HELLO-10).

    `boot` identifies the current run of its process, and `revision` is a counter in its data directory.
    `earlier` lists the previous runs as (id, first revision) pairs, newest first. Without it, no list is sent.
    """
    peer.boot_id = boot
    peer.revision = revision
    peer.boots = [Boot(boot, revision), *(Boot(*each) for each in earlier)] if revision and earlier else None


def random_boot_ids(env: CaseEnv, count: int) -> list[bytes]:
    """Return `count` random ids for runs (boots) of a peer's process, from the case's seeded generator."""
    return [env.rng.randbytes(16) for _ in range(count)]


async def expect_stale(scripted: ScriptedCluster, peer: Peer) -> None:
    """Send a hello from `peer`, and require the node to reject it as coming from a stale data directory."""
    await expect_hello_refused(scripted, peer, peer.hello(), code="STALE_DATA")


async def disconnect(peer: Peer) -> None:
    """Simulate the exit of `peer`: close all its connections, and stop answering hellos on new ones."""
    for connection in peer.connections:
        await connection.close()
    peer.connections.clear()
    peer.answers_hello = False


def latest_hello(scripted: ScriptedCluster) -> Received:
    """Return the handshake frame (hello) that the node under test sent on its last connection to a peer.

    Connections are ordered by peer, and then by age.

    Raises:
        Skip: The frame lacks the optional `revision`, the counter of the node's data directory (HELLO-10).
    """
    connections = [
        connection for peer in scripted.peers for connection in peer.connections if connection.hello is not None
    ]
    hello = connections[-1].hello
    assert hello is not None
    if hello.get("revision") is None:
        raise Skip("the node's hello has no revision, which is optional (HELLO-10)")
    return hello


async def highest_announced_revision(scripted: ScriptedCluster) -> int:
    """Return the highest storage revision that the node under test has announced on any connection so far."""
    connections = [connection for peer in scripted.peers for connection in peer.connections]
    for connection in connections:
        if connection.hello is not None:  # a ping must not precede the hello of a new connection
            await connection.ping()
    inboxes = [each.inbox for each in connections] + [peer.requests for peer in scripted.peers]
    received = [latest_hello(scripted), *(each for inbox in inboxes for each in inbox.all)]
    return max(int(each.get("revision") or 0) for each in received)


async def wait_for_revision(connections: list[Connection], more_than: int, seconds: float) -> int:
    """Wait up to `seconds` for the node to announce a storage revision above `more_than`, and return that."""
    for connection in connections:
        for received in connection.inbox.all:
            revision = received.get("revision") if received.kind == "PEER_LIST.peers" else None
            if revision is not None and revision > more_than:
                return int(revision)

    def is_higher(received: Received) -> bool:
        return int(received.get("revision") or 0) > more_than

    that = f"has a revision above {more_than} (PEER-11)"
    received = await connections[0].inbox.receive(
        "PEER_LIST.peers", seconds=seconds, where=is_higher, that=that
    )
    return int(received["revision"])


async def restart_follower(scripted: ScriptedCluster, peer: Peer) -> Received:
    """Restart the simulated follower `peer`, and return the leader's first AppendEntries request afterward.

    `peer` stops answering heartbeats automatically, so that the caller can choose its response.
    """
    peer.acks_heartbeats = False
    await peer.restart()
    await scripted.meet(peer)
    await peer.dialled()
    return await peer.requests.receive("APPEND_ENTRIES_REQ")
