"""Cases for live clusters with long logs and large snapshots: request limits, disk usage and compaction."""

from __future__ import annotations

import asyncio
from collections import Counter
from typing import Final

from conformance._protocol import (
    APPEND_ENTRIES_REQ,
    APPEND_ENTRIES_RES,
    BATCH_BYTES_MAX,
    CHUNK_BYTES_MAX,
    INSTALL_SNAPSHOT_REQ,
    INSTALL_SNAPSHOT_RES,
    VOTE_REQUEST,
)
from conformance.case import Harm, Layer, Level, case
from conformance.cases.steps import INSPECTION
from conformance.harness.cluster import Cluster
from conformance.harness.env import CaseEnv
from conformance.harness.node.disk import files
from conformance.harness.peer.client import Client
from conformance.harness.proxy.faults import Fault, Throttle
from conformance.history.client import Client as Hand
from conformance.outcome import ExpectationFailed

NIGHTLY: Final = ("nightly",)
WINDOW: Final = 64
"""The number of asks that are open at the same time."""


async def put_many(cluster: Cluster, count: int, value: bytes, *, keys: int) -> None:
    """Puts a value `count` times under a few keys, with many requests at a time.

    A put of unknown outcome is not repeated. Raises `ExpectationFailed` if one is refused for another reason
    than a missing leader.
    """
    left = count
    while left > 0:
        _, leader = await cluster.leader()
        client = await cluster.client(leader)
        while left > 0 and await _put_window(client, min(WINDOW, left), value, keys):
            left -= WINDOW


async def _put_window(client: Client, count: int, value: bytes, keys: int) -> bool:
    """Whether all puts succeeded, so that the node still leads."""
    puts = [{"op": "put", "key": f"k{at % keys}", "value": value} for at in range(count)]
    asks = [client.send_ask("$kv", put) for put in puts]
    answers = [await client.kv_answer(id) for id in asks]
    for answer in answers:
        if not answer["ok"] and answer["code"] not in ("not_leader", "uncertain"):
            raise ExpectationFailed("$kv to answer put with ok, not_leader or uncertain", repr(answer))
    return all(answer["ok"] for answer in answers)


@case("R-27", "COMMIT-3", layer=Layer.LIVE, capabilities=("introspect",), seconds=120)
async def all_apply_the_same(env: CaseEnv) -> None:
    """All nodes apply all entries once and in order, so their states are equal at equal indexes.

    given: three nodes run, and four clients add, append and count
    when: the states are compared during the work, after a restart of each node, and at the end
    expect: nodes that have applied the same entries have equal states
    why: otherwise the answer depends on the node that a client asks
    """
    cluster = await env.cluster()
    async with cluster.run_clients() as clients:
        for name in cluster.names:
            await clients.progress(15)
            await cluster.record_digests()
            await cluster.restart(name)
        await clients.progress()
        for _ in range(5):
            await cluster.record_digests()
    await cluster.expect_consistent(clients)


@case("R-30", "LEADER-1", level=Level.STRICT, layer=Layer.LIVE, harm=Harm.LIVENESS, seconds=120)
async def entries_are_sent_about_once(env: CaseEnv) -> None:
    """A leader sends each command to each follower about once.

    given: three nodes run
    when: ten commands of 50,000 bytes are put, one at a time
    expect: each follower gets less than twice these bytes
    why: a leader that sends everything twice halves the capacity of the network
    """
    cluster = await env.cluster()
    await cluster.observer.leader(followers=2)
    since = cluster.observer.now
    for number in range(10):
        await cluster.put(f"k{number}", bytes(50_000))
    await cluster.observer.wait_for_frames(4, APPEND_ENTRIES_REQ)
    sent: Counter[str] = Counter()
    for seen in cluster.observer.frames(APPEND_ENTRIES_REQ, since=since):
        sent[seen.target] += sum(len(entry.data) for entry in seen.said["entries"])
    for name, size in sent.items():
        if size >= 2 * 10 * 50_000:
            raise ExpectationFailed(f"less than 1,000,000 bytes of entries to {name}", f"{size:,}")


@case("R-31", "LEADER-8", "APPEND-4", layer=Layer.LIVE, seconds=180)
async def long_logs_are_sent_in_batches(env: CaseEnv) -> None:
    """A follower that is far behind catches up through requests that respect the size limit.

    given: one of three nodes is down while clients put 1,000 commands of 4,000 bytes
    when: it starts
    expect: it gets all entries; no request with more than one entry has more than 1 MiB
    why: one large request is refused, or delays the heartbeats after it
    """
    await _catch_up(env, 1_000, 4_000)


@case("R-39", "LEADER-8", "APPEND-4", layer=Layer.LIVE, tags=NIGHTLY, seconds=900)
async def very_long_logs_are_sent_in_batches(env: CaseEnv) -> None:
    """A follower that is 50,000 entries behind catches up through requests that respect the size limit.

    given: one of three nodes is down while clients put 50,000 commands of 400 bytes
    when: it starts
    expect: as in R-31
    why: as in R-31, for logs that are larger than a frame
    """
    await _catch_up(env, 50_000, 400)


async def _catch_up(env: CaseEnv, count: int, size: int) -> None:
    cluster = await env.cluster(election_ms=1000)
    await cluster.put("before", 1)
    behind = env.rng.choice(cluster.names)
    await cluster.kill(behind)
    await put_many(cluster, count, bytes(size), keys=4)
    last = (await cluster.put("after", 2)).index or 0
    since = cluster.observer.now
    await cluster.start(behind)
    await cluster.observer.frame(
        f"{behind} to acknowledge all entries up to {last}",
        lambda seen: seen.source == behind and seen.said["success"] and seen.said["match_index"] >= last,
        APPEND_ENTRIES_RES,
        since=since,
        seconds=cluster.timeout + env.scaled(count / 500),
    )
    for seen in cluster.observer.frames(APPEND_ENTRIES_REQ, since=since):
        sizes = [len(entry.data) for entry in seen.said["entries"]]
        if len(sizes) > 1 and sum(sizes) > BATCH_BYTES_MAX:
            raise ExpectationFailed(
                f"at most {BATCH_BYTES_MAX:,} bytes of entries", f"{len(sizes)} entries of {sum(sizes):,} bytes"
            )
    await cluster.expect_equal_states()


@case("S-12", "SNAP-9", layer=Layer.LIVE, harm=Harm.LIVENESS, capabilities=INSPECTION, seconds=180)
async def logs_are_compacted_again_and_again(env: CaseEnv) -> None:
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
    hand = Hand(1, untraced, env.trace.now, env.rng, size=1, attempt_seconds=env.timeout)
    sizes: list[int] = []
    for _ in range(2):
        outcomes = [(await hand.run("put", "k", env.rng.randbytes(250_000))).outcome for _ in range(400)]
        env.require(outcomes.count("ok") >= 300, f"only {outcomes.count('ok')} of 400 puts have succeeded")
        sizes.append(sum(path.stat().st_size for path in files(cluster.nodes["n1"].launch.data_dir)))
    await hand.close()
    if sizes[1] - sizes[0] > 50_000_000:
        raise ExpectationFailed(
            "disk usage to grow by less than 50,000,000 bytes", f"{sizes[0]:,} bytes, then {sizes[1]:,}"
        )


@case("S-11", "SNAP-8", "SNAP-2", layer=Layer.LIVE, capabilities=INSPECTION, tags=NIGHTLY, seconds=900)
async def large_snapshots_are_sent_in_chunks(env: CaseEnv) -> None:
    """A leader sends a snapshot of 64 MiB in chunks with heartbeats between them, so that no election begins.

    given: three nodes have an election timeout of 3 s and a state of 64 MiB. One of them was down meanwhile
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
        lambda seen: seen.source == behind and seen.said["installed"],
        INSTALL_SNAPSHOT_RES,
        since=since,
        seconds=env.scaled(120),
    )
    for seen in cluster.observer.frames(INSTALL_SNAPSHOT_REQ, VOTE_REQUEST, since=since):
        if seen.record.frame.type == VOTE_REQUEST:
            raise seen.failure("no election during the transfer")
        if len(seen.said["data"]) > CHUNK_BYTES_MAX:
            raise ExpectationFailed(
                f"chunks of at most {CHUNK_BYTES_MAX:,} bytes", f"{len(seen.said['data']):,}"
            )
    _expect_heartbeats(cluster, behind, since)
    await cluster.expect_equal_states()


def _expect_heartbeats(cluster: Cluster, node: str, since: int) -> None:
    """Raises `ExpectationFailed` unless this node got a heartbeat between the chunks of its snapshot."""
    sent = [
        seen.record.frame.type
        for seen in cluster.observer.frames(APPEND_ENTRIES_REQ, INSTALL_SNAPSHOT_REQ, since=since)
        if seen.target == node
    ]
    first, after = sent.index(INSTALL_SNAPSHOT_REQ), len(sent) - sent[::-1].index(INSTALL_SNAPSHOT_REQ)
    if APPEND_ENTRIES_REQ not in sent[first:after]:
        raise ExpectationFailed(
            f"heartbeats to {node} between the chunks (SNAP-8)", "none between the first and the last"
        )
