"""Cases for the test actors `$kv`, `$echo` and `$sleep`, and for the log entries of `$kv` (KV-*)."""

from collections.abc import Sequence
from typing import Any, Final

from conformance.case import Harm, case
from conformance.cases.common.sessions import expect_response, open_session
from conformance.cases.common.stale_directories import disconnect
from conformance.cases.common.steps import (
    acknowledge_all,
    advertise_machines,
    expect_kv,
    expect_kv_error,
    follow_n2,
    start_and_connect_n1,
    start_as_leader,
    start_n1,
    start_single_node,
    value_of,
    wait_for_entry,
)
from conformance.harness.env import CaseEnv
from conformance.harness.peer.client import Client
from conformance.harness.peer.scripted_cluster import command
from conformance.outcome import ExpectationFailed
from conformance.wire.batch import STORE
from conformance.wire.message import Entry, message
from conformance.wire.msgpack_writer import is_dict
from conformance.wire.value import pack, value_in

VALUES: Final[list[Any]] = [
    None, True, False, 0, -1, 2**63 - 1, -(2**63), 2**64 - 1, 1.0, -0.5, "", "größe ☃", b"", b"\0\xff"
]  # fmt: skip
"""One value of each kind that `$kv` accepts."""


@case("K-01", "KV-1", "KV-2", "VALUE-1", harm=Harm.PROTOCOL)
async def put_get_and_delete(env: CaseEnv) -> None:
    """`$kv` stores values of every kind without changing their type, and deletes them.

    given: n1 leads a single-node cluster
    when: a client puts, gets and deletes a value of each kind; then it deletes and gets the missing key
    expect: nil for put, the value for get, true for delete, then false and nil; put returns increasing
        indexes
    why: most other cases rely on these operations
    """
    _, client = await start_single_node(env)
    index = 0
    for number, value in enumerate(VALUES):
        key = f"k{number}"
        answer = await client.kv("put", key, value=value)
        if value_of(answer, "put") is not None or answer["index"] <= index or not answer["term"]:
            raise ExpectationFailed(f"put to return nil, an index above {index} and a term", repr(answer))
        index = answer["index"]
        await expect_kv(client, value, "get", key)
        await expect_kv(client, True, "delete", key)
        await expect_kv(client, False, "delete", key)
        await expect_kv(client, None, "get", key)


@case("K-02", "KV-1", "KV-2", harm=Harm.PROTOCOL)
async def compare_and_set(env: CaseEnv) -> None:
    """The `cas` operation sets a value only if the current one is as expected, and reports whether it did.

    given: n1 leads a single-node cluster, and k is 1
    when: a client calls cas to change 2 to 3, then 1 to 2, then 1 to 4
    expect: false, true, false; k is 2
    why: clients build locks and counters on compare-and-set
    """
    _, client = await start_single_node(env)
    await expect_kv(client, None, "put", "k", value=1)
    for expected, value, done in ((2, 3, False), (1, 2, True), (1, 4, False)):
        await expect_kv(client, done, "cas", "k", expect=expected, value=value)
    await expect_kv(client, 2, "get", "k")


@case("K-03", "KV-1", "KV-2", harm=Harm.PROTOCOL)
async def increment_and_append(env: CaseEnv) -> None:
    """The operation `incr` adds to a number, and `append` to a str. A missing key counts as 0 or as empty.

    given: n1 leads a single-node cluster
    when: a client adds 5, -7 and 1.5 to n, and appends "ab" and "c" to t. Then it uses both on values of wrong
        types
    expect: incr returns 5, -2 and -0.5, and append returns 2 and 3. The other requests get bad_request with
        definite true, and change nothing
    why: if only some nodes accept a request, their states differ
    """
    _, client = await start_single_node(env)
    for by, total in ((5, 5), (-7, -2), (1.5, -0.5)):
        await expect_kv(client, total, "incr", "n", value=by)
    for more, length in (("ab", 2), ("c", 3)):
        await expect_kv(client, length, "append", "t", value=more)
    wrong = (
        ("incr", "t", 1),
        ("append", "n", "x"),
        ("append", "t", 1),
        ("incr", "n", "1"),
        ("incr", "n", True),
    )
    for op, key, value in wrong:
        await expect_kv_error(client, "bad_request", {"op": op, "key": key, "value": value})
    await expect_kv(client, -0.5, "get", "n")
    await expect_kv(client, "abc", "get", "t")


@case("K-04", "KV-2", harm=Harm.PROTOCOL)
async def malformed_requests_are_refused(env: CaseEnv) -> None:
    """A malformed request is answered with bad_request and has no effect.

    given: n1 leads a single-node cluster, and k is 1
    when: a client sends requests without an op, with an unknown op, without fields, and with fields of wrong
        types
    expect: ok false, bad_request, definite true and a text, each time; k is still 1
    why: otherwise a client waits for an answer that cannot come
    """
    _, client = await start_single_node(env)
    await expect_kv(client, None, "put", "k", value=1)
    for request in (
        {"op": "put", "key": "k"},
        {"op": "put", "value": 2},
        {"op": "cas", "key": "k", "value": 2},
        {"op": "swap", "key": "k", "value": 2},
        {"op": 7, "key": "k", "value": 2},
        {"key": "k", "value": 2},
        {"op": "put", "key": 7, "value": 2},
        {"op": "put", "key": b"k", "value": 2},
        {"op": "put", "key": "k", "value": [2]},
        {"op": "put", "key": "k", "value": {"a": 2}},
        {"op": "cas", "key": "k", "expect": [1], "value": 2},
        {},
    ):
        await expect_kv_error(client, "bad_request", request)
    await expect_kv(client, 1, "get", "k")


@case("K-05", "KV-1", "MSG-6", harm=Harm.LIVENESS)
async def echo_and_sleep(env: CaseEnv) -> None:
    """`$echo` replies with the message; `$sleep` waits the given seconds and replies with them.

    given: n1 is running
    when: a client asks $sleep for 0.4 s, $echo with a map, and $sleep for 0 s
    expect: the map and 0 arrive first; 0.4 arrives after 0.4 s
    why: the suite uses these actors to check that one ask does not delay another
    """
    scripted = await env.scripted()
    client = await scripted.client()
    other = await scripted.client()
    began = env.trace.now()
    slow = client.send_ask("$sleep", 0.4)
    value: dict[str, Any] = {"a": [1, None], "b": {"c": 2.5}}
    if await client.value("$echo", value) != value or await other.value("$sleep", 0) != 0:
        raise ExpectationFailed(f"$echo to reply {value!r}, and $sleep to reply 0", "another value")
    client.connection.inbox.expect_none("ASK_RES", id=slow)
    (await client.connection.receive("ASK_RES", id=slow)).expect(value=0.4)
    if (took := env.trace.now() - began) < 0.39:
        raise ExpectationFailed("$sleep 0.4 to take 0.4 s", f"{took:.3f} s")


FOREIGN: Final[Sequence[bytes]] = (
    command("put", "a", value=1),
    command("put", "b", value="x", client="c7", seq=12, later=[1, {"y": None}]),
    pack({"value": 5, "key": "a", "op": "incr"}),
    command("append", "b", value="yz"),
    command("cas", "a", expect=6, value=7),
    command("cas", "a", expect=6, value=8),
    command("put", "gone", value=b"\0"),
    command("delete", "gone"),
    command("get", "a"),
    command("put", "größe", value=-1.5),
    # invalid requests, and requests that the state does not allow: they change nothing
    command("incr", "b", value=1),
    command("append", "a", value="x"),
    command("swap", "a", value=9),
    command("put", "a", value=[9]),
    pack({"op": "put", "key": "a"}),
    pack({"op": "put", "key": 1, "value": 9}),
    pack([1, 2]),
    pack(None),
    pack("put"),
    pack(7),
)
"""Encoded `$kv` commands, both valid and invalid, that a leader of another implementation might append."""
FOREIGN_STATE: Final = {"a": 7, "b": "xyz", "größe": -1.5}
"""The `$kv` state that results from applying the commands in `FOREIGN`."""


def foreign_log() -> list[Entry]:
    """Return log entries of term 1 with `$kv` commands that a leader of another implementation might append."""
    return [Entry(1, "command", data) for data in FOREIGN]


@case("K-06", "KV-4", "COMMIT-3", "ERROR-3", harm=Harm.SAFETY, stricter="state machine")
async def other_implementations_commands_are_applied(env: CaseEnv) -> None:
    """A node applies commands written by any implementation, and invalid commands change nothing.

    given: n1 follows n2. Its log has commands without fields that n1 would add, with unknown fields, and
        invalid ones
    when: n2 commits them, and n1 becomes the leader
    expect: the `$kv` of n1 has the right state
    why: nodes of different implementations share one log
    """
    env.setup.end()
    log = foreign_log()
    scripted, _, _ = await follow_n2(env, log, commit=1 + len(log))
    await scripted.commit(await scripted.make_leader())
    acknowledge_all(scripted)
    client = await scripted.client()
    for key, value in (FOREIGN_STATE | {"gone": None}).items():
        await expect_kv(client, value, "get", key)


@case("K-07", "KV-4", "KV-1", "LEADER-2", harm=Harm.SAFETY, stricter="state machine")
async def appended_commands_are_portable(env: CaseEnv) -> None:
    """`$kv` logs each command as a map of the request's fields, which every implementation can read.

    given: n2 and n3 elected n1
    when: a client sends each op that changes something
    expect: entries of kind command whose data is a msgpack map with the op, key, value and expect of the
        request
    why: a follower of another implementation must apply them
    """
    scripted, n2, _ = await start_as_leader(env)
    client = await scripted.client()
    asked: list[dict[str, Any]] = [
        {"op": "put", "key": "a", "value": b"\0\1"},
        {"op": "cas", "key": "a", "expect": None, "value": 1.5},
        {"op": "incr", "key": "n", "value": 2**40},
        {"op": "append", "key": "t", "value": "☃"},
        {"op": "delete", "key": "a"},
    ]
    for index, request in enumerate(asked, start=2):
        client.send_ask("$kv", request)
        received = await wait_for_entry(scripted, n2, index)
        n2.acknowledge(received)
        entry: Entry = received["entries"][index - received["prev_log_index"] - 1]
        logged: object = value_in(entry.data)
        if entry.kind != "command" or not is_dict(logged):
            raise received.failure(f"a command with a map of {request}", f"{entry.kind} {logged!r}", "entries")
        ours = {name: logged.get(name, "absent") for name in request}
        if pack(ours) != pack(request):
            raise received.failure(f"a map with {request}", repr(logged), "entries")


@case("K-25", "PEER-16", capabilities=("replicas",), harm=Harm.PROTOCOL)
async def member_advertises_its_state_machines(env: CaseEnv) -> None:
    """A member advertises which commands it can read before sending anything else.

    given: n1, which has `$kv` and a store
    when: n2 and n3 connect; then n2 reconnects
    expect: the first PEER_LIST of n1 on each connection has commands: a list with the empty str and $store6,
        and nil or a map of types
    why: a leader must know that every member can apply a command before it appends one
    """
    scripted, n2, n3 = await start_n1(env)
    for peer in (n2, n3, n2):
        await scripted.meet(peer)
        received = await peer.raft.receive("PEER_LIST.peers")
        match value_in(received.get("commands", pack(None))):
            case [[*machines], None | dict(), *_] if "" in machines and STORE in machines:
                pass
            case other:
                wanted = f"commands with [machines, types], and the empty str and {STORE} among the machines"
                raise received.failure(wanted, repr(other), "commands")


@case("K-26", "REQUEST-6", capabilities=("replicas",))
async def unreadable_commands_are_not_appended(env: CaseEnv) -> None:
    """A leader does not append batches while any member lacks a replicated store.

    given: n1 is the leader. n2 and n3 have advertised that they have only an apply callback
    when: a client opens a session. Then both advertise a store as well, and the client retries. Then n3
        returns with an older version that advertises nothing, and the client opens another session
    expect: the first and last attempts get `unsupported`, and the retry in between succeeds
    why: those members could apply neither the batch nor any later entry
    """
    scripted, _, n3 = await start_as_leader(env)
    client = await scripted.client()
    acknowledge_all(scripted)
    await advertise_machines(scripted, [""])
    await _expect_unsupported(client)
    await advertise_machines(scripted, ["", STORE])
    await open_session(client)
    await n3.restart()
    await scripted.meet(n3)
    await n3.raft.ping()
    await _expect_unsupported(client)


async def _expect_unsupported(client: Client) -> None:
    """Try to open a session, and require the status `unsupported`, because a member has no replicated store."""
    expect_response(await client.request("open"), "unsupported", "open, because a member has no store")


@case("K-27", "REQUEST-6", capabilities=("replicas",))
async def offline_members_restrict_commands(env: CaseEnv) -> None:
    """A leader does not append a command that an offline member was last known to be unable to read.

    given: n1 is the leader. n3 has advertised that it has only an apply callback, and has exited
    when: some seconds later, n2 advertises that it has a store. A client opens a session
    expect: the request gets `unsupported`
    why: when n3 comes back, it could apply neither the batch nor any later entry
    """
    scripted, n2, n3 = await start_as_leader(env)
    client = await scripted.client()
    await advertise_machines(scripted, [""], n3)
    await disconnect(n3)
    await client.value("$sleep", 2.0)
    await advertise_machines(scripted, ["", STORE], n2)
    acknowledge_all(scripted)
    await _expect_unsupported(client)


@case("K-28", "PEER-16", capabilities=("replicas",))
async def member_with_an_incompatible_log_format_is_refused(env: CaseEnv) -> None:
    """A member rejects another member that advertises an older log format.

    given: n1 runs, and n2 and n3 are connected
    when: n2 advertises $replicas, and n3 advertises $leases. Then n2 reconnects three times, and
        advertises $store, $store4 and $store5
    expect: VERSION_MISMATCH each time
    why: as a leader, such a member would append commands that n1 cannot read
    """
    scripted, n2, n3 = await start_and_connect_n1(env)
    for peer, name in ((n2, "$replicas"), (n3, "$leases"), (n2, "$store"), (n2, "$store4"), (n2, "$store5")):
        if name.startswith("$store"):
            await scripted.meet(peer)
        peer.raft.send(message("PEER_LIST.peers", peer.node_id, peers=[], commands=pack([["", name], {}])))
        (await peer.raft.receive("ERROR")).expect(code="VERSION_MISMATCH")
