"""Cases for log compaction and large snapshots in live clusters."""

import asyncio

from conformance._protocol import (
    APPEND_ENTRIES_REQ,
    CHUNK_BYTES_MAX,
    INSTALL_SNAPSHOT_REQ,
    INSTALL_SNAPSHOT_RES,
    VOTE_REQUEST,
)
from conformance.case import Harm, Layer, case
from conformance.cases.common.long_logs import NIGHTLY, put_many
from conformance.cases.common.steps import INSPECTION
from conformance.harness.cluster import Cluster
from conformance.harness.env import CaseEnv
from conformance.harness.node.disk import files
from conformance.harness.proxy.faults import Fault, Throttle
from conformance.harness.workload.client import Client as Hand
from conformance.outcome import ExpectationFailed


@case("S-12", "SNAP-9", layer=Layer.LIVE, harm=Harm.LIVENESS, capabilities=INSPECTION, seconds=180)
async def logs_are_compacted_periodically(env: CaseEnv) -> None:
    """A node compacts its log at the configured interval.

    given: three nodes compact their logs every 200 applied entries
    when: clients put 3,000 commands
    expect: the snapshot of each node is less than 600 entries old
    why: a log that is never compacted eventually fills the disk
    """
    cluster = await env.cluster(snapshot_every=200, election_ms=1000)
    await put_many(cluster, 3_000, bytes(100), keys=4)
    await cluster.expect_equal_states()
    for name in cluster.names:
        status = await cluster.raft(name, "status")
        if status["snapshot_index"] < status["last_applied"] - 3 * 200:
            raise ExpectationFailed(f"{name} to have compacted its log every 200 entries", repr(status))


@case(
    "S-19", "SNAP-9", layer=Layer.LIVE, harm=Harm.LIVENESS, capabilities=INSPECTION, tags=NIGHTLY, seconds=900
)
async def compacted_entries_leave_the_disk(env: CaseEnv) -> None:
    """Compaction also removes the old entries from the disk.

    given: a single-node cluster compacts its log every 20 applied entries
    when: a client puts 400 values of 250,000 bytes under one key, and then 400 more
    expect: after the second 100 MB, the disk holds less than 50 MB more than after the first
    why: old files fill the disk even if no node reads them
    """
    cluster = await env.cluster(1, snapshot_every=20)
    await cluster.put("before", 1)
    untraced = {"n1": cluster.nodes["n1"].address}
    client = Hand(1, untraced, env.trace.now, env.rng, size=1, attempt_seconds=env.timeout)
    sizes: list[int] = []
    for _ in range(2):
        outcomes = [(await client.run("put", "k", env.rng.randbytes(250_000))).outcome for _ in range(400)]
        env.require(outcomes.count("ok") >= 300, f"only {outcomes.count('ok')} of 400 puts have succeeded")
        sizes.append(sum(path.stat().st_size for path in files(cluster.nodes["n1"].launch.data_dir)))
    await client.close()
    if sizes[1] - sizes[0] > 50_000_000:
        raise ExpectationFailed(
            "disk usage to grow by less than 50,000,000 bytes", f"{sizes[0]:,} bytes, then {sizes[1]:,}"
        )


@case("S-11", "SNAP-8", "SNAP-2", layer=Layer.LIVE, capabilities=INSPECTION, tags=NIGHTLY, seconds=900,
      harm=Harm.LIVENESS)  # fmt: skip
async def large_snapshots_are_sent_in_chunks(env: CaseEnv) -> None:
    """A leader sends a snapshot of 64 MiB in chunks with heartbeats between them, so that no election begins.

    given: three nodes have an election timeout of 3 s. One of them was down while the state grew to 64 MiB
    when: the others compact their logs, and the third starts behind a link of 16 MiB per second
    expect: chunks of at most 1 MiB, and heartbeats to that node between them; no election
    why: without heartbeats the leader is deposed, and the transfer restarts
    """
    cluster = await env.cluster(election_ms=3000, heartbeat_ms=200)
    await cluster.put("before", 1)
    behind = (await cluster.leader()).leader
    await cluster.kill(behind)
    await cluster.leader()
    for number in range(64):
        await cluster.put(f"large{number}", env.rng.randbytes(1 << 20))
    await asyncio.gather(*(cluster.raft(name, "snapshot") for name in cluster.others(behind)))
    slow = Throttle((16 << 20) / env.settings.scale)  # four seconds in all, with twenty heartbeats
    cluster.network.add(Fault(slow, target=behind, kinds=frozenset({INSTALL_SNAPSHOT_REQ})))
    since = cluster.observer.now
    await cluster.start(behind)
    await cluster.observer.frame(
        f"{behind} to install the snapshot (SNAP-8)",
        lambda seen: seen.source == behind and seen.message["installed"],
        INSTALL_SNAPSHOT_RES,
        since=since,
        seconds=env.scaled(120),
    )
    for seen in cluster.observer.frames(INSTALL_SNAPSHOT_REQ, VOTE_REQUEST, since=since):
        if seen.record.frame.type == VOTE_REQUEST:
            raise seen.failure("no election during the transfer")
        if len(seen.message["data"]) > CHUNK_BYTES_MAX:
            raise ExpectationFailed(
                f"chunks of at most {CHUNK_BYTES_MAX:,} bytes", f"{len(seen.message['data']):,}"
            )
    _expect_heartbeats(cluster, behind, since)
    await cluster.expect_equal_states()


def _expect_heartbeats(cluster: Cluster, node: str, since: int) -> None:
    """Require that the leader sent `node` a heartbeat between the first and last chunks of a snapshot.

    Only frames from the position `since` in the cluster's trace onward count.
    """
    sent = [
        seen.record.frame.type
        for seen in cluster.observer.frames(APPEND_ENTRIES_REQ, INSTALL_SNAPSHOT_REQ, since=since)
        if seen.target == node
    ]
    first = sent.index(INSTALL_SNAPSHOT_REQ)
    after = len(sent) - sent[::-1].index(INSTALL_SNAPSHOT_REQ)
    if APPEND_ENTRIES_REQ not in sent[first:after]:
        raise ExpectationFailed(
            f"heartbeats to {node} between the chunks (SNAP-8)", "none between the first and the last"
        )
