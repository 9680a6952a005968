"""Steps that send snapshots to the node under test and check its resulting state."""

from __future__ import annotations

from hashlib import sha256
from zlib import crc32

from conformance.cases.common.steps import state_bytes
from conformance.harness.connection import Received
from conformance.harness.peer.peer import Peer
from conformance.harness.peer.scripted_cluster import ScriptedCluster
from conformance.outcome import ExpectationFailed
from conformance.wire.message import Message, encode_configuration, message
from conformance.wire.value import pack

STATE = pack([["a", 1], ["b", "two"]])
"""The default snapshot data: an encoded `$kv` state with two keys (KV-5)."""
CAPS = ("snapshot",)


def snapshot_chunk(
    scripted: ScriptedCluster,
    peer: Peer,
    last: tuple[int, int],
    *,
    term: int | None = None,
    data: bytes = STATE,
    offset: int = 0,
    end: int | None = None,
    cluster_id: bytes | None = None,
) -> Message:
    """Build an InstallSnapshot request from `peer` that carries `data[offset:end]`.

    Args:
        scripted: The cluster, which provides the member list and the default term and cluster id.
        peer: The sender.
        last: The index and term of the last entry that the snapshot covers.
        term: The sender's term.
        data: The complete snapshot.
        offset: The position of the chunk's first byte.
        end: The position after the chunk's last byte. By default, the end of the snapshot.
        cluster_id: The cluster id in the snapshot's configuration.
    """
    part = data[offset:end]
    return message(
        "INSTALL_SNAPSHOT_REQ",
        peer.node_id,
        term=scripted.term if term is None else term,
        last_included_index=last[0],
        last_included_term=last[1],
        members=list(scripted.members),
        configuration=encode_configuration(cluster_id or scripted.cluster_id, scripted.members),
        size=len(data),
        checksum=crc32(data),
        offset=offset,
        data=part,
        done=offset + len(part) == len(data),
    )


async def install_snapshot(
    scripted: ScriptedCluster, peer: Peer, last: tuple[int, int], data: bytes = STATE
) -> Received:
    """Send a snapshot from `peer` in one chunk, require the node to install it, and return the response.

    `last` is the index and term of the last entry that the snapshot covers.
    """
    received = await peer.ask(snapshot_chunk(scripted, peer, last, data=data))
    return received.expect(installed=True, last_included_index=last[0])


async def expect_values(scripted: ScriptedCluster, **wanted: object) -> None:
    """Require the node's key-value test actor, `$kv`, to hold exactly `wanted`, by comparing digests (KV-5)."""
    client = await scripted.client()
    digest = await client.raft("digest")
    expected = sha256(state_bytes(wanted)).hexdigest()
    if digest["sha256"] != expected:
        raise ExpectationFailed(
            f"the state {wanted}, digest {expected[:16]}…", f"digest {str(digest['sha256'])[:16]}…"
        )
