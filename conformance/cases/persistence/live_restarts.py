"""Cases for live clusters whose nodes must keep their state across restarts."""

from conformance.case import Harm, Layer, case
from conformance.cases.common.steps import cluster_under_load
from conformance.harness.env import CaseEnv
from conformance.outcome import ExpectationFailed


@case("P-21", "LAUNCH-4", "PERSIST-1", "COMMIT-3", layer=Layer.LIVE, harm=Harm.DURABILITY, seconds=120)
async def sigterm_under_load(env: CaseEnv) -> None:
    """On SIGTERM under load, a node exits with status 0 and keeps its identity after a restart.

    given: three nodes are under load from four clients
    when: the nodes get SIGTERM one at a time, the leader first, and restart
    expect: exit status 0 each time; the clients make progress; no data is lost
    why: this is how supervisors stop a service
    """
    async with cluster_under_load(env) as (cluster, clients):
        _, leader = await cluster.leader()
        for name in (leader, *cluster.others(leader)):
            cluster.network.serve(name, None)
            if (status := await cluster.nodes[name].terminate(env.timeout)) != 0:
                raise ExpectationFailed(f"exit status 0 of {name} after SIGTERM", f"{status}")
            await clients.progress(10)
            await cluster.start(name)
        await clients.progress(10)


@case("P-23", "PERSIST-1", "PERSIST-2", layer=Layer.LIVE, harm=Harm.DURABILITY, seconds=180)
async def repeated_crashes_lose_nothing(env: CaseEnv) -> None:
    """Nodes keep their votes and acknowledged entries across repeated crashes.

    given: three nodes compact their logs every 25 entries, and four clients send requests
    when: six times, a random node is killed and restarts immediately; then a follower twice, without traffic
    expect: the clients make progress; no data is lost; the trace breaks no invariant
    why: each kill interrupts a write at a different point
    """
    cluster = await env.cluster(snapshot_every=25)
    async with cluster.run_clients() as clients:
        for _ in range(6):
            await clients.progress(env.rng.randint(1, 12))
            await cluster.restart(env.rng.choice(cluster.names))
        await clients.progress()
    # Under traffic, a node that starts slowly gets a snapshot, which hides the entries that it has lost.
    _, leader = await cluster.leader()
    follower = env.rng.choice(cluster.others(leader))
    for number in range(2):  # it may compact its whole log after one of the writes, but not after both
        await cluster.put("quiet", number)
        await cluster.expect_caught_up(follower)
        await cluster.restart(follower)
    await cluster.expect_consistent(clients)
