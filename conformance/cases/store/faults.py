"""The `store` profile: black-box cases for any replicated store (spec/store.md).

An adapter does not have to identify the leader, so each fault is applied to every node in turn, except in
`mixed`.
"""

from collections.abc import Callable

from conformance.case import CaseFunction, Harm, Layer, case
from conformance.harness.env import CaseEnv
from conformance.levels import Level
from conformance.store.mixed import play_mixed
from conformance.store.store import WRITES_MIN, Store, together

ROUNDS = 60
"""The number of rounds in which the clients of the case `contention` compete for one key."""


def store_case(
    id: str, name: str, *rules: str, harm: Harm, level: Level = Level.CORE, has_cas: bool = False
) -> Callable[[CaseFunction], CaseFunction]:
    """Return a decorator that registers a case of the `store` profile, selectable by its id or by `name`.

    `rules` defaults to DICT-1 and DICT-2. With `has_cas`, the case needs an adapter that offers
    compare-and-set.
    """
    tools = ("namespaces", "seccomp") if "power" in name or name == "mixed" else ("namespaces",)
    return case(
        id,
        *(rules or ("DICT-1", "DICT-2")),
        level=level,
        layer=Layer.LIVE,
        harm=harm,
        capabilities=("cas",) * has_cas,
        tools=tools,
        tags=(name,),
        seconds=900 if name == "mixed" else 400,
    )


@store_case("V-01", "calm", "DICT-1", "ADAPTER-1", "ADAPTER-2", "ADAPTER-3", harm=Harm.SAFETY)
async def calm(env: CaseEnv) -> None:
    """Calm: without faults, all clients see one consistent key-value map.

    given: three nodes, each with a client that reads and writes, and one that only reads
    when: no faults are injected
    expect: the adapter keeps its contract, and the history is linearizable
    why: a store that fails here fails the other cases for the same reason
    hint: a store may need a setting, or a flag on each read, to make its reads linearizable
    """
    async with Store.started(env) as store, store.load():
        await store.progress("without any fault", 5 * WRITES_MIN)


@store_case("V-02", "contention", "DICT-1", harm=Harm.SAFETY, has_cas=True)
async def contention(env: CaseEnv) -> None:
    """Contention: only one of many concurrent conditional writes to a key succeeds.

    given: three nodes with six clients
    when: all clients send a cas for one key at the same moment, 60 times
    expect: at most one succeeds in each round. Passing requires 30 rounds that have both a winner and a
        competing write
    why: otherwise two clients could hold the same lock, or an update could be lost
    hint: compare when the entry is applied, not before it is replicated
    """
    async with Store.started(env) as store:
        contests = 0
        for number in range(ROUNDS):
            key = f"k{number}"
            old = f"old.{number}" if number % 2 else None
            await together(client.ready() for client in store.clients)
            if old is not None:
                await store.run(env.rng.choice(store.clients), "put", key, old)
            clients = env.rng.sample(store.clients, len(store.clients))
            await together(store.run(each, "cas", key, (old, f"{each.number}.{number}")) for each in clients)
            sent = [each for each in store.history[-len(clients) :] if each.outcome != "failed"]
            contests += len(sent) > 1 and any(each.value is True for each in sent)
        env.require(contests >= ROUNDS // 2, f"only {contests} of {ROUNDS} rounds had a winner and a rival")


@store_case("V-03", "isolate", harm=Harm.SAFETY)
async def isolate(env: CaseEnv) -> None:
    """Isolate: a partitioned node never returns stale data.

    given: three nodes under load
    when: each node in turn is cut off from the others: both ways, then one way. The others overwrite
        its last write. Its clients still reach it, and then ask it to read and to write that key
    expect: a linearizable history, and all nodes serve again
    why: the others elect a leader and continue, while the old one may still believe that it leads
    hint: a read must confirm the leadership with a majority, or go through the log
    """
    async with Store.started(env) as store, store.load():
        for is_one_way in (False, True):
            for node in store.nodes:
                sends = is_one_way and env.rng.random() < 0.5
                await store.isolate(node, sends=sends, receives=is_one_way and not sends)


@store_case("V-04", "pause", harm=Harm.SAFETY)
async def pause(env: CaseEnv) -> None:
    """Pause: a node that was suspended never returns stale data.

    given: three nodes under load
    when: each node in turn acknowledges a write and gets SIGSTOP. The others read that key and overwrite it.
        The node gets SIGCONT when a new read of the key waits for it
    expect: a linearizable history, and all nodes serve again
    why: a long garbage collection or a suspended machine stops a leader, and it does not notice
    hint: a lease can expire between checking it and serving the read
    """
    async with Store.started(env) as store, store.load():
        for node in store.nodes:
            await store.pause(node)


async def crash_each_then_all(store: Store, *, cuts_power: bool) -> None:
    """Kill and restart each node in turn, then all at once, and require progress after every step.

    With `cuts_power`, a killed node also loses the data that it has not synced.
    """
    for nodes in [*([node] for node in store.nodes), store.nodes]:
        await store.kill(*nodes, cuts_power=cuts_power)
        if len(nodes) == 1:
            await store.progress(f"while {nodes[0].name} was down", without=nodes[0])
        store.start(*nodes)
        await store.progress(f"after the restart of {', '.join(node.name for node in nodes)}")


@store_case("V-05", "kill", harm=Harm.DURABILITY)
async def kill(env: CaseEnv) -> None:
    """Kill: no acknowledged write is lost when processes die.

    given: three nodes under load
    when: each node in turn, then all at once, get SIGKILL and restart. Writes succeed between all steps
    expect: a linearizable history, and all nodes serve again
    why: data held only in a process's memory is lost when the process dies
    hint: flush an entry from all user-space buffers to its file before acknowledging it
    """
    async with Store.started(env) as store, store.load():
        await crash_each_then_all(store, cuts_power=False)


@store_case("V-06", "rotate", harm=Harm.DURABILITY)
async def rotate(env: CaseEnv) -> None:
    """Rotate: no acknowledged write is lost when only a majority returns.

    given: three nodes under load, after some elections
    when: all nodes are killed and two restart; this happens three times, leaving out a different node each
        time. Writes succeed through both running nodes
    expect: a linearizable history, and all nodes serve again
    why: each majority must recover everything that the previous one acknowledged
    hint: the term and the vote must survive a restart, like the log (Figure 2 of the Raft paper)
    """
    async with Store.started(env) as store, store.load():
        for node in store.nodes:
            with node.paused():
                await store.progress(f"while {node.name} was paused", without=node)
            await store.progress(f"after the pause of {node.name}")
        for absent in store.nodes:
            await store.kill(*store.nodes)
            store.start(*(node for node in store.nodes if node is not absent))
            await store.progress(f"after the restart without {absent.name}")
        store.start(store.nodes[-1])


@store_case("V-07", "power-cut", harm=Harm.DURABILITY)
async def power_cut(env: CaseEnv) -> None:
    """Power cut: no acknowledged write is lost when unsynced data is discarded.

    given: three nodes under load; anything written before the load counts as synced
    when: each node in turn, then all at once, are killed and lose what they have not synced; they restart.
        Writes succeed between all steps
    expect: a linearizable history, and all nodes serve again
    why: the operating system keeps written data in memory for some seconds
    hint: call fsync or fdatasync before an entry or a vote is acknowledged; msync for a mapped file
    """
    async with Store.started(env, has_power_cuts=True) as store, store.load():
        await crash_each_then_all(store, cuts_power=True)


@store_case("V-08", "early-power-cut", "DICT-1", "DICT-3", harm=Harm.DURABILITY)
async def early_power_cut(env: CaseEnv) -> None:
    """Early power cut: a newly formed cluster also survives losing its unsynced data.

    given: three nodes under load, just after their first start
    when: all are killed and lose what they have not synced, also the files of their first start
    expect: a linearizable history. A node that does not serve again is a warning (NONSTRICT)
    why: a file with the id of a node is often written once, and never synced
    hint: sync a new file before it is renamed or used; if V-07 fails, too, fix that first
    """
    async with Store.started(env, has_power_cuts=True, is_synced=False) as store, store.load():
        await store.kill(*store.nodes, cuts_power=True)
        store.start(*store.nodes)


@store_case("V-09", "mixed", "DICT-1", "DICT-2", "ADAPTER-4", harm=Harm.SAFETY)
async def mixed(env: CaseEnv) -> None:
    """Mixed: the history stays linearizable through a long mix of faults.

    given: three or five nodes under load, and a schedule from the seed
    when: partitions, pauses, kills, power cuts and slow disks overlap, and aim at leaders and elections.
        Snapshots, transfers and membership changes come between them, if the adapter offers these
    expect: a linearizable history, and all nodes serve again after each round
    why: many bugs appear only when a second failure interrupts recovery from the first
    hint: fix the other cases first; then replay schedule.txt and read the nodes' logs
    """
    await play_mixed(env)
