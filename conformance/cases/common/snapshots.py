"""Steps for the cases about snapshots, shared by several groups."""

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
"""The state of `$kv` after two puts (KV-5)."""
CAPS = ("snapshot",)


def chunk(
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
    """An INSTALL_SNAPSHOT_REQ of this peer. `last` is the index and term of the snapshot's last entry."""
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


async def install(
    scripted: ScriptedCluster, peer: Peer, last: tuple[int, int], data: bytes = STATE
) -> Received:
    """Sends a snapshot in one chunk; raises `ExpectationFailed` unless the node installs it."""
    received = await peer.ask(chunk(scripted, peer, last, data=data))
    return received.expect(installed=True, last_included_index=last[0])


async def expect_values(scripted: ScriptedCluster, **wanted: object) -> None:
    """Raises `ExpectationFailed` unless `$kv` has exactly these values, by its digest (KV-5)."""
    client = await scripted.client()
    digest = await client.raft("digest")
    expected = sha256(state_bytes(wanted)).hexdigest()
    if digest["sha256"] != expected:
        raise ExpectationFailed(
            f"the state {wanted}, digest {expected[:16]}…", f"digest {str(digest['sha256'])[:16]}…"
        )
