"""Steps shared by many cases: setting up a follower or leader, sending requests and checking responses."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping, Sequence
from contextlib import asynccontextmanager
from typing import Any, Final

from conformance.harness.clients import Clients
from conformance.harness.cluster import Cluster
from conformance.harness.connection import Connection, Received
from conformance.harness.env import CaseEnv
from conformance.harness.node.contract import Launch
from conformance.harness.peer.client import Client
from conformance.harness.peer.peer import Peer
from conformance.harness.peer.scripted_cluster import EAGER_MS, LEADER_MS, ScriptedCluster
from conformance.harness.setup import SERVICE
from conformance.outcome import ExpectationFailed, Inconclusive
from conformance.wire.describe import summary
from conformance.wire.frame import Frame
from conformance.wire.message import Entry, Message, check, message
from conformance.wire.value import pack

INSPECTION: Final = ("introspect", "snapshot")
"""The capabilities that a case needs to compact a log and to see the result."""
FENCE: Final = 2**64 - 1
"""The id of the pings that follow golden vectors and malformed frames. No vector has a ping with this id."""
CANDIDACIES_MAX: Final = 20


async def start_n1(env: CaseEnv, *, eager: bool = False) -> tuple[ScriptedCluster, Peer, Peer]:
    """Starts a fresh n1; returns the cluster, n2 and n3, which are not connected. An `eager` n1 campaigns."""
    scripted = await env.scripted(eager=eager)
    n2, n3 = scripted.peers
    return scripted, n2, n3


async def meet_n1(env: CaseEnv, *, eager: bool = False) -> tuple[ScriptedCluster, Peer, Peer]:
    """As `start_n1`, but n2 and n3 have said hello. An `eager` n1 has also dialled them."""
    scripted, n2, n3 = await start_n1(env, eager=eager)
    await scripted.meet(back=eager)
    return scripted, n2, n3


async def with_client(env: CaseEnv) -> tuple[ScriptedCluster, Client]:
    """A fresh n1 without peers, and a client."""
    scripted = await env.scripted()
    return scripted, await scripted.client()


@asynccontextmanager
async def under_load(env: CaseEnv) -> AsyncGenerator[tuple[Cluster, Clients]]:
    """Three live nodes, whose clients have made progress and work until the block ends.

    The checks of `Cluster.expect_consistent` follow the block.
    """
    cluster = await env.cluster()
    async with cluster.run_clients() as clients:
        with env.setup.step(SERVICE):
            await clients.progress()
        yield cluster, clients
    await cluster.expect_consistent(clients)


async def follow_n2(
    env: CaseEnv, log: Sequence[Entry] = (), *, term: int | None = None, commit: int = 0
) -> tuple[ScriptedCluster, Peer, Peer]:
    """Starts n1 as a follower of n2, with entry 1 and then this log; returns the cluster, n2 and n3."""
    scripted, n2, n3 = await start_n1(env)
    await scripted.follow(n2, log, term=term, commit=commit)
    return scripted, n2, n3


async def follow_with(
    env: CaseEnv, *newer: str, launch: Launch | None = None
) -> tuple[ScriptedCluster, list[Peer]]:
    """Starts n1 as a follower of n2 that campaigns after 400 to 800 ms of silence, or as `launch` says.

    Returns the cluster and its peers: n2, n3, and one for each node id in `newer`, which are connected but not
    yet in the configuration.
    """
    scripted = await env.scripted(eager=True, launch=launch)
    await scripted.meet(back=True)
    await scripted.form(scripted.peers[0])
    scripted.announce()
    await scripted.join(*map(env.peer, newer))
    return scripted, [*scripted.peers, *scripted.joined]


async def expect_no_victory(
    scripted: ScriptedCluster,
    voters: Sequence[Peer],
    vote: Callable[[Mapping[str, Received]], Awaitable[None]],
    expected: str,
) -> dict[str, Received]:
    """The node campaigns, `vote` gets its requests by node id, and the node must not lead. Returns them.

    Votes that come after the end of a candidacy test nothing. Then this is repeated in the next term.
    """
    for _ in range(CANDIDACIES_MAX):
        asked = await scripted.campaign(*voters)
        await vote(asked)
        await asyncio.gather(*(received.connection.ping() for received in asked.values()))
        await asyncio.gather(*map(scripted.fence, voters))
        await asyncio.gather(*(received.connection.ping() for received in asked.values()))
        for peer in voters:
            try:
                peer.requests.expect_none("APPEND_ENTRIES_REQ")
            except ExpectationFailed as failure:
                failure.expected = expected
                raise
        last = [each for each in voters[0].requests.all if each.kind.endswith("VOTE_REQUEST")][-1]
        if last.kind == "VOTE_REQUEST" and all(each["term"] == last["term"] for each in asked.values()):
            return asked
        for peer in voters:
            peer.requests.skip()
    raise Inconclusive(f"all {CANDIDACIES_MAX} elections ended before the node received the votes")


async def expect_quorum(scripted: ScriptedCluster, few: Sequence[Peer], last: Peer) -> dict[str, Received]:
    """The node campaigns. With the votes of `few` it does not lead, and with that of `last` it does.

    Returns its first AppendEntries to each of them, by node id.
    """

    async def vote(asked: Mapping[str, Received]) -> None:
        for peer in few:
            peer.grant(asked[peer.node_id])

    names = " and ".join(peer.node_id for peer in few) or "no other server"
    expected = f"no leader with the votes of {names}, without {last.node_id} (VOTE-6, MEMBERS-3)"
    asked = await expect_no_victory(scripted, [*few, last], vote, expected)
    last.grant(asked[last.node_id])
    return await scripted.elect(*few, last)


async def successor(*peers: Peer) -> tuple[Peer, Received]:
    """The first of these peers that gets TIMEOUT_NOW, with that request (TRANSFER-1)."""
    waiting = {asyncio.create_task(peer.requests.receive("TIMEOUT_NOW")): peer for peer in peers}
    done, others = await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)
    for task in others:
        task.cancel()
    await asyncio.gather(*waiting, return_exceptions=True)
    asked = done.pop()
    return waiting[asked], asked.result()


async def lead(
    env: CaseEnv, *, election_ms: int = LEADER_MS, heartbeat_ms: int | None = None
) -> tuple[ScriptedCluster, Peer, Peer]:
    """Starts n1 as the leader of n2 and n3, with its first entry committed; returns the cluster, n2 and n3."""
    launch = env.launch(election_ms=round(election_ms * env.settings.scale), heartbeat_ms=heartbeat_ms)
    scripted = await env.scripted(launch=launch)
    n2, n3 = scripted.peers
    await scripted.lead()
    return scripted, n2, n3


async def connect_outsiders(env: CaseEnv, scripted: ScriptedCluster) -> list[Connection]:
    """Connects n8 and n9, which are not on the member list; returns their connections in both directions."""
    outsiders = [env.peer("n8"), env.peer("n9")]
    await scripted.meet(*outsiders)
    await asyncio.gather(*(peer.dialled("any") for peer in outsiders))
    return [connection for peer in outsiders for connection in peer.connections if connection.hello is not None]


async def append_with(scripted: ScriptedCluster, peer: Peer, index: int) -> Received:
    """The latest AppendEntries of the present term to this peer that has the entry `index`. Waits if there is
    none."""

    def does(received: Received) -> bool:
        if received.kind != "APPEND_ENTRIES_REQ" or received["term"] != scripted.term:
            return False
        end: int = received["prev_log_index"] + len(received["entries"])
        return bool(received["prev_log_index"] < index <= end)

    for received in reversed(peer.requests.all):
        if does(received):
            return received
    that = f"has entry {index}, in term {scripted.term}"
    return await peer.requests.receive("APPEND_ENTRIES_REQ", where=does, that=that)


async def heartbeats(scripted: ScriptedCluster, peer: Peer, count: int = 3) -> list[Received]:
    """The next `count` AppendEntries to this peer, after the node has answered everything sent before."""
    await scripted.fence(peer)
    peer.requests.skip()
    try:
        return [await peer.requests.receive("APPEND_ENTRIES_REQ") for _ in range(count)]
    except ExpectationFailed as failure:
        leader = scripted.node.node_id
        failure.expected = (
            f"a heartbeat (APPEND_ENTRIES_REQ) of the leader {leader} to {peer.node_id} (LEADER-1)"
        )
        failure.got = f"no heartbeat: {failure.got}"
        raise


async def put(scripted: ScriptedCluster, client: Client, peer: Peer, index: int, value: object = None) -> None:
    """Puts a value (the index itself, without one) as `k{index}`; `peer` acknowledges it.

    Raises `ExpectationFailed` unless it is committed at this index.
    """
    id = client.send_ask("$kv", {"op": "put", "key": f"k{index}", "value": index if value is None else value})
    peer.acknowledge(await append_with(scripted, peer, index))
    answer = await client.kv_answer(id)
    if not answer["ok"] or answer["index"] != index:
        raise ExpectationFailed(f"$kv put to be committed at index {index}", repr(answer))


async def alone(env: CaseEnv) -> tuple[ScriptedCluster, Client]:
    """A node that leads a cluster of one, and a client."""
    election = round(EAGER_MS * env.settings.scale)
    scripted = await env.scripted(1, launch=env.launch(size=1, election_ms=election))
    client = await scripted.client()
    with env.setup.step(SERVICE):
        await wait_for_leadership(client)
    return scripted, client


async def wait_for_leadership(client: Client) -> None:
    """Returns when the node of this client leads."""
    while not (answer := await client.kv("get", "nothing"))["ok"]:
        if answer.get("code") != "not_leader":
            raise ExpectationFailed("$kv get to answer ok, or not_leader until n1 leads", repr(answer))


def expect_exit(status: int, wanted: int, when: str) -> None:
    """Raises `ExpectationFailed` unless the exit status is the wanted one."""
    if status != wanted:
        raise ExpectationFailed(f"exit status {wanted} {when}", f"{status}")


def value_of(answer: dict[str, Any], asked: str) -> Any:
    """The value of a successful answer. Raises `ExpectationFailed` for any other answer."""
    if answer.get("ok") is not True or "value" not in answer:
        raise ExpectationFailed(f"$kv to answer {asked} with ok true and a value", repr(answer))
    return answer["value"]


def acknowledge_all(scripted: ScriptedCluster) -> None:
    """From now on the peers acknowledge every entry at once."""
    for peer in scripted.peers:
        peer.stored = 2**32


async def expect_kv(client: Client, wanted: Any, op: str, key: str, **rest: Any) -> None:
    """Asks `$kv`; raises `ExpectationFailed` unless it succeeds with a value of the same type and content."""
    asked = f"{op} {key} {rest}"
    got = value_of(await client.kv(op, key, **rest), asked)
    if pack(got) != pack(wanted):
        raise ExpectationFailed(f"{asked} to return {wanted!r}", repr(got))


async def expect_refusal(client: Client, code: str, request: Any) -> dict[str, Any]:
    """Asks `$kv`; raises `ExpectationFailed` unless it refuses with that code and definite true."""
    answer = await client.kv_answer(client.send_ask("$kv", request))
    fields = {"ok": False, "code": code, "definite": True}
    if any(answer.get(name) != wanted for name, wanted in fields.items()):
        raise ExpectationFailed(f"$kv to answer {request!r} with {code}, definite true", repr(answer))
    if not isinstance(answer.get("text"), str) or not isinstance(answer.get("leader", 0), str | None):
        raise ExpectationFailed("a text, and the leader as a node id or nil", repr(answer))
    return answer


async def expect_refused(
    scripted: ScriptedCluster, peer: Peer, hello: Message, *more: Message, code: str = ""
) -> None:
    """Sends this hello and more on a new connection. The node must close it, and may send nothing but an ERROR,
    with this code if one is given."""
    connection = await peer.connect(scripted.node.address, scripted.node.node_id)
    connection.send(hello, *more, detail="malformed")
    await connection.expect_closed(f"the connection to be closed after {summary(hello)}")
    for received in connection.inbox.all:
        if received.kind != "ERROR" or (code and received["code"] != code):
            wanted = f"nothing, or ERROR {code}".rstrip()
            raise received.failure(f"{wanted}, in answer to this hello", summary(received.message))


async def expect_follower(scripted: ScriptedCluster) -> None:
    """The node still follows n2 in term 1."""
    n2 = scripted.peers[0]
    (await n2.ask(n2.append(1, (1, 1)))).expect(success=True, term=1)


def state_bytes(state: Mapping[str, Any]) -> bytes:
    """The state of `$kv` in the form of KV-5: an array of all pairs, sorted by the bytes of their keys."""
    return pack([[key, state[key]] for key in sorted(state, key=str.encode)])


def listed(received: Received) -> dict[str, str]:
    """The node ids of a PEER_LIST with their addresses."""
    return {peer.node_id: peer.address for peer in received["peers"]}


async def expect_ignored(connection: Connection, frames: Sequence[Frame]) -> None:
    """Sends malformed frames. The only answers are ERRORs and codes, and the connection stays open.

    If something else answers several frames, sends them again one by one to find the one that it answers.
    """
    before = len(connection.inbox.all)
    connection.send(*frames, detail="malformed")
    await connection.ping(FENCE)
    for received in connection.inbox.all[before:]:
        if received.kind not in ("PING", "PEER_LIST.peers") and received.get("code") is None:
            if len(frames) > 1:
                for frame in frames:
                    await expect_ignored(connection, [frame])
            wrong = " or ".join(f"{frame.kind} {frame.payload[:60].hex()}" for frame in frames[:2])
            problem = next((f" ({problem})" for problem in check(frames[0])), "")
            raise received.failure(
                f"nothing, or an ERROR or a code, in answer to the malformed {wrong}{problem}",
                summary(received.message),
            )


async def tell_machines(scripted: ScriptedCluster, machines: list[str], *peers: Peer) -> None:
    """These peers, or all, tell this list of PEER-16, and no types."""
    for peer in peers or scripted.peers:
        commands = pack([machines, {}])
        peer.raft.send(message("PEER_LIST.peers", peer.node_id, peers=[], commands=commands))
        await peer.raft.ping()
