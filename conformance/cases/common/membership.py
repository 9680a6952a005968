"""Steps for the cases about membership, shared by several groups."""

from __future__ import annotations

from conformance.cases.common.steps import heartbeats
from conformance.harness.peer.peer import Peer
from conformance.harness.peer.scripted_cluster import ScriptedCluster


async def expect_uncommitted(scripted: ScriptedCluster, peer: Peer, index: int, why: str) -> None:
    """Three more AppendEntries to this peer have a leader_commit below `index`, and no entry after 3."""
    for beat in await heartbeats(scripted, peer):
        if beat["leader_commit"] >= index:
            raise beat.failure(
                f"leader_commit below {index}, {why}", str(beat["leader_commit"]), "leader_commit"
            )
        if beat["prev_log_index"] + len(beat["entries"]) > 3:
            raise beat.failure(f"no entry 4 before entry {index} is committed (MEMBERS-7)", "one", "entries")


async def told_commit(peer: Peer, index: int) -> None:
    """Waits until the leader tells this peer that the entry `index` is committed."""
    await peer.requests.receive(
        "APPEND_ENTRIES_REQ",
        where=lambda received: received["leader_commit"] >= index,
        that=f"has a leader_commit of {index} or more",
    )
