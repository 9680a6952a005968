"""Test steps that check when the leader under test commits a log entry, such as a membership change."""

from __future__ import annotations

from conformance.cases.common.steps import next_heartbeats
from conformance.harness.peer.peer import Peer
from conformance.harness.peer.scripted_cluster import ScriptedCluster


async def expect_uncommitted(scripted: ScriptedCluster, peer: Peer, index: int, why: str) -> None:
    """Require that the leader's next three AppendEntries requests to `peer` leave entry `index` uncommitted.

    Nor may they carry an entry after index 3: in the cases that change members, that would be the next step of
    the change (MEMBERS-7). `why` is the reason that the failure message gives.
    """
    for beat in await next_heartbeats(scripted, peer):
        if beat["leader_commit"] >= index:
            raise beat.failure(
                f"leader_commit below {index}, {why}", str(beat["leader_commit"]), "leader_commit"
            )
        if beat["prev_log_index"] + len(beat["entries"]) > 3:
            raise beat.failure(
                f"no entry 4 before entry {index} is committed (MEMBERS-7)", "a request with entry 4", "entries"
            )


async def wait_for_leader_commit(peer: Peer, index: int) -> None:
    """Wait until the leader sends `peer` an AppendEntries request with a commit index of at least `index`."""
    await peer.requests.receive(
        "APPEND_ENTRIES_REQ",
        where=lambda received: received["leader_commit"] >= index,
        that=f"has a leader_commit of {index} or more",
    )
