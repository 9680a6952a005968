"""Cases for membership changes in live clusters under client load.

Every case finishes with `Cluster.expect_consistent`.
"""

import asyncio
import shutil
from dataclasses import replace
from typing import Final

from conformance._protocol import TIMEOUT_NOW, VOTE_REQUEST
from conformance.case import Harm, Layer, case
from conformance.cases.common.steps import cluster_under_load
from conformance.harness.clients import EXACT
from conformance.harness.cluster import Cluster
from conformance.harness.env import PASSIVE_MS, CaseEnv
from conformance.levels import Level
from conformance.outcome import Skip

CAPS: Final = ("members",)
EXACT_CAPS: Final = ("members", "replicas", "reads")


async def lose_disk(cluster: Cluster, name: str) -> None:
    """Kill the node `name`, delete its data directory, and restart it."""
    await cluster.kill(name)
    shutil.rmtree(cluster.nodes[name].launch.data_dir)
    await cluster.start(name)


@case("C-28", "MEMBERS-8", "MEMBERS-6", "FORM-13", layer=Layer.LIVE, capabilities=CAPS, seconds=180,
      stricter="damaged disk")  # fmt: skip
async def cluster_survives_a_lost_disk(env: CaseEnv) -> None:
    """After a lost disk is replaced, the cluster survives the next failure.

    given: three nodes are under load from four clients
    when: a follower is killed, loses its disk, restarts and is added. Then the other follower is killed
    expect: the clients make progress with the leader and the new disk; no data is lost
    why: unless the node is replaced, the next failure takes the cluster down
    """
    async with cluster_under_load(env) as (cluster, clients):
        _, leader = await cluster.leader()
        lost, other = env.rng.sample(cluster.others(leader), 2)
        await lose_disk(cluster, lost)
        await cluster.change(add=[lost])
        await cluster.kill(other)
        await clients.progress()
        await cluster.start(other)


@case("C-29", "MEMBERS-8", "MEMBERS-9", "MEMBERS-10", layer=Layer.LIVE, capabilities=CAPS, seconds=300)
async def cluster_moves_to_other_machines(env: CaseEnv) -> None:
    """A cluster stays available while all its servers are replaced one at a time.

    given: n1, n2 and n3 run, and four clients send requests
    when: three times, a new node starts and replaces one of them, which is then killed. Finally, the leader
        of n4, n5 and n6 is killed
    expect: the clients make progress throughout; no data is lost
    why: machines are replaced, and the service must continue
    """
    cluster = await env.cluster(spares=3)
    async with cluster.run_clients() as clients:
        for old, new in zip(cluster.names[:3], cluster.names[3:], strict=True):
            await clients.progress()
            await cluster.start(new)
            await cluster.change(add=[new], remove=[old])
            await cluster.kill(old)
            if env.settings.level is Level.RAFT:
                # Without MEMBERS-9, the new voter may still lack the log, and cannot vote until it has it.
                await cluster.expect_caught_up(new)
        _, leader = await cluster.leader()
        await cluster.kill(leader)
        await clients.progress()
        await cluster.start(leader)
    await cluster.expect_consistent(clients)


@case("C-33", "REPLICA-5", "SESSION-2", "MEMBERS-8", layer=Layer.LIVE, capabilities=EXACT_CAPS, seconds=300)
async def sessions_move_to_other_machines(env: CaseEnv) -> None:
    """Sessions survive the replacement of every server in the cluster.

    given: n1, n2 and n3 run and compact their logs every 25 entries. Four clients send requests in
        sessions, and retry each message until it has a response
    when: three times, a new node starts and replaces one of them, which is then killed
    expect: each outcome is known. The history is linearizable, so a counter is the number of its increments
    why: a new member gets the sessions from a snapshot, and must recognize duplicates of earlier messages
    """
    cluster = await env.cluster(spares=3, snapshot_every=25)
    async with cluster.run_clients(EXACT) as clients:
        for old, new in zip(cluster.names[:3], cluster.names[3:], strict=True):
            await clients.progress(30)
            await cluster.start(new)
            await cluster.change(add=[new], remove=[old])
            await cluster.kill(old)
        await clients.progress()
    await cluster.expect_consistent(clients)
    clients.expect_known_outcomes()


@case("C-30", "MEMBERS-10", "MEMBERS-11", "MEMBERS-6", layer=Layer.LIVE, capabilities=CAPS,
      seconds=180, harm=Harm.LIVENESS)  # fmt: skip
async def removed_leader_comes_back(env: CaseEnv) -> None:
    """A removed leader gives up leadership, does not disrupt the cluster, and can be added back.

    given: three nodes are under load from four clients
    when: the leader is removed, and keeps running. Later it is added again, and one of the others is killed
    expect: the others continue without it, and it asks for no votes. In the end the clients make progress with
        it; no data is lost
    why: a removed server that campaigns deposes every leader after it
    """
    async with cluster_under_load(env) as (cluster, clients):
        _, removed = await cluster.leader()
        await cluster.change(remove=[removed])
        _, leader = await cluster.leader(excluding=[removed])
        since = cluster.observer.now
        await clients.progress()
        for seen in cluster.observer.frames(VOTE_REQUEST, since=since):
            if seen.source == removed:
                raise seen.failure(f"no election by {removed}, which was removed (MEMBERS-5)")
        await cluster.change(add=[removed])
        [other] = cluster.others(removed, leader)
        await cluster.kill(other)
        await clients.progress()
        await cluster.start(other)


@case("C-31", "TRANSFER-1", "TRANSFER-2", layer=Layer.LIVE, capabilities=CAPS, seconds=300)
async def leadership_transfers_survive_crashes(env: CaseEnv) -> None:
    """If a node crashes during a leadership transfer, the cluster continues and no data is lost.

    given: three nodes are under load from four clients
    when: six times, the leader is asked to transfer leadership to a random node. Meanwhile a random node is
        killed, and restarts when the others have a leader
    expect: the clients make progress each time; no data is lost
    why: the successor, the leader or the frame between them may be lost at any moment
    """
    cluster = await env.cluster()
    async with cluster.run_clients() as clients:
        for number in range(18):
            if number >= 6 and cluster.observer.frames(TIMEOUT_NOW):
                break
            await clients.progress(5)
            _, leader = await cluster.leader()
            transfer = asyncio.create_task(cluster.transfer(env.rng.choice(cluster.others(leader))))
            await cluster.observer.wait_for_frames(env.rng.randint(1, 20))
            victim = env.rng.choice(cluster.names)
            await cluster.kill(victim)
            await cluster.leader()
            await cluster.start(victim)
            await transfer
        await clients.progress()
    await cluster.expect_consistent(clients)
    if env.settings.level is Level.RAFT and not cluster.observer.frames(TIMEOUT_NOW):
        raise Skip("no leader has sent TIMEOUT_NOW")
    env.require(cluster.observer.frames(TIMEOUT_NOW), "no leader has sent TIMEOUT_NOW")


@case(
    "C-32",
    "MEMBERS-1",
    "MEMBERS-8",
    "FORM-13",
    layer=Layer.LIVE,
    harm=Harm.PROTOCOL,
    capabilities=CAPS,
    needs_reference=True,
    seconds=240,
)
async def reference_node_is_replaced(env: CaseEnv) -> None:
    """A node under test replaces the lost disk of a node of the reference implementation.

    given: n1 and n2 are under test, n3 is the reference, and does not campaign. Four clients send requests
    when: n3 loses its disk, restarts and is added. Then n1 or n2, which does not lead, is killed
    expect: the clients make progress with the leader and n3; no data is lost
    why: both implementations must count the same majorities while the members change
    """
    cluster = await env.cluster(commands={"n3": env.settings.reference}, is_started=False)
    node = cluster.nodes["n3"]
    node.launch = replace(node.launch, election_ms=PASSIVE_MS)
    await cluster.start()
    async with cluster.run_clients() as clients:
        await clients.progress()
        await lose_disk(cluster, "n3")
        await cluster.change(add=["n3"])
        _, leader = await cluster.leader()
        [other] = cluster.others("n3", leader)
        await cluster.kill(other)
        await clients.progress()
        await cluster.start(other)
    await cluster.expect_consistent(clients)
