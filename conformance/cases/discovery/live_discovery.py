"""Cases in which real nodes discover each other: late seeds, changed ports and seed chains (PEER-*)."""

from itertools import permutations

from conformance.case import Harm, Layer, case
from conformance.harness.env import CaseEnv


@case("D-06b", "PEER-2", "FORM-4", layer=Layer.LIVE, harm=Harm.LIVENESS)
async def late_seeds_are_joined(env: CaseEnv) -> None:
    """A node joins seeds that start after it does, without needing a restart.

    given: n1 has n2 and n3 as seeds. They have none, and start after n1 has dialed each three times
    when: n2 and n3 start
    expect: all three form a cluster
    why: machines start in any order
    """
    cluster = await env.cluster(seeds={"n1": ("n2", "n3")}, is_started=False)
    since = cluster.observer.now
    await cluster.start("n1")
    for name in ("n2", "n3"):
        await cluster.observer.refused(name, 3, since=since)
    await cluster.start("n2", "n3")
    await cluster.observer.leader(followers=2)
    await cluster.put("k", 1)


@case("D-07b", "PEER-2", "LEADER-7", "LAUNCH-3", layer=Layer.LIVE, harm=Harm.LIVENESS)
async def restarted_node_is_dialled_again(env: CaseEnv) -> None:
    """A node that restarts on another port behind its advertised address is dialed again and catches up.

    given: one of three nodes is killed, and the others dial it without success
    when: it restarts on a new port behind the same address
    expect: both others dial it, and it follows the leader
    why: a short restart must not cost the cluster a member
    """
    cluster = await env.cluster()
    await cluster.put("k", 1)
    lost = env.rng.choice(cluster.names)
    since = cluster.observer.now
    await cluster.kill(lost)
    await cluster.observer.refused(lost, 4, since=since)
    since = cluster.observer.now
    await cluster.start(lost)
    await cluster.observer.connected([(other, lost) for other in cluster.others(lost)], since=since)
    await cluster.observer.leader(followers=2)
    await cluster.put("k", 2)


@case("D-08", "PEER-1", "PEER-2", "PEER-6", layer=Layer.LIVE, harm=Harm.LIVENESS)
async def chain_of_seeds_becomes_a_mesh(env: CaseEnv) -> None:
    """Nodes that each know only one other node find all others.

    given: n2 knows n1, n3 knows n2, and so on up to n5
    when: they start
    expect: each node dials each other node, and all follow one leader
    why: operators should not need a list of all nodes on each node
    """
    chain = {f"n{number}": (f"n{number - 1}",) for number in range(2, 6)}
    cluster = await env.cluster(5, seeds=chain)
    await cluster.observer.connected(permutations(cluster.names, 2))
    await cluster.observer.leader(followers=4)
    await cluster.put("k", 1)
