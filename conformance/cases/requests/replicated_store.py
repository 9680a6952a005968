"""Cases for batches and the replicated store (REPLICA-*, REQUEST-*).

In most of them the suite acts as the leader and writes the batches.
"""

import time
from collections.abc import Mapping, Sequence
from typing import Any, Final

from conformance.case import Harm, case
from conformance.cases.common.compaction import receive_snapshot
from conformance.cases.common.replicated_store import batch_entry, canonicalize
from conformance.cases.common.sessions import (
    CAPS,
    COUNTER,
    EXPIRED,
    Session,
    expect_response,
    failed,
    ok,
    open_session,
    session_message,
)
from conformance.cases.common.snapshots import expect_values, install_snapshot
from conformance.cases.common.steps import (
    acknowledge_all,
    expect_exit,
    follow_n2,
    start_as_leader,
    start_single_node,
    state_bytes,
)
from conformance.cases.requests.sessions import OUTDATED, enable_store, expect_count
from conformance.harness.env import CaseEnv
from conformance.harness.peer.client import COUNTER_QUERY, Client, Response
from conformance.harness.peer.peer import Peer
from conformance.harness.peer.scripted_cluster import ScriptedCluster, command
from conformance.levels import Level
from conformance.outcome import ExpectationFailed
from conformance.wire.batch import (
    FORMAT_KEY,
    MARK,
    RECOVERED,
    STAMP_BYTES,
    STRICT,
    Batch,
    Store,
    join_snapshot,
    split_snapshot,
    stamp,
)
from conformance.wire.describe import response_text, revision_text
from conformance.wire.message import Entry, message
from conformance.wire.value import pack, value_in

INSPECTION: Final = (*CAPS, "introspect", "snapshot")
GET: Final = (COUNTER, COUNTER_QUERY, None)
MINUTE_MS: Final = 60_000


def now_ms() -> int:
    """Return the wall clock time in milliseconds since the Unix epoch."""
    return time.time_ns() // 1_000_000


async def follow_log(env: CaseEnv, *log: Entry) -> ScriptedCluster:
    """Start the node under test as a follower of n2, and wait until it has applied `log` from index 2 on."""
    scripted, n2, _ = await follow_n2(env)
    env.setup.end()  # how the node handles these entries is part of the test
    await scripted.replicate(n2, (1, 1), log, commit=1 + len(log))
    await scripted.applied(1 + len(log))
    return scripted


async def expect_snapshot_contents(
    scripted: ScriptedCluster, last: int, store: Store, **values: object
) -> None:
    """Check the state of the node under test by electing it and making it send a snapshot to n2.

    The node must be a follower that has applied its log up to index `last`. The snapshot must contain exactly
    the replicated store `store` and the `$kv` state `values`.
    """
    n2, n3 = scripted.peers
    first_requests = await scripted.make_leader(n3)
    n3.stored = 2**32
    n3.acknowledge(first_requests["n3"])
    await scripted.applied(last + 1)
    await (await scripted.client()).raft("snapshot")
    data = await receive_snapshot(scripted, n2, last + 1)
    wanted = f"a snapshot with {store} and the values {values}"
    try:
        state, dictionary = split_snapshot(data)
    except ValueError as error:
        raise ExpectationFailed(wanted, str(error)) from None
    if state != store.state() or (dictionary or state_bytes({})) != state_bytes(values):
        raise ExpectationFailed(wanted, f"the states {state!r} and {dictionary!r}")


# ---------------------------------------------------------------------------------------------- as a follower


@case("Q-70", "REPLICA-3", "REQUEST-3", "REQUEST-1", "REQUEST-5", capabilities=INSPECTION)
async def batch_must_be_based_on_the_current_revision(env: CaseEnv) -> None:
    """A batch takes effect only if it is based on the revision of the last batch that took effect.

    given: n1 follows n2
    when: it receives an initial batch, a competing initial batch, and one based on the competitor. A put
        containing the byte 0xc1 follows. Then a batch with an earlier time, based on the first, deletes a
        range and sets a key within it
    expect: a snapshot with the put, the keys and the revision of the last batch, and the time of the first
    why: the other batches were computed from a state that never existed
    """
    log = (
        batch_entry(0, 1, dict.fromkeys((b"z1", b"z2", b"z3", b"z4", b"z5"), b"first"), at=2000),
        batch_entry(0, 2, {b"z6": b"second"}, at=9000),
        batch_entry(2, 3, {b"z7": b"third"}),
        Entry(1, "command", command(value=0xC1)),
        batch_entry(1, 4, {b"z2": b"last", b"z5": None, b"z8": None}, (b"z1", b"z4")),
    )
    store = Store(stamp(1, 4), 2000, {b"z2": b"last", b"z4": b"first"})
    await expect_snapshot_contents(await follow_log(env, *log), 1 + len(log), store, k=0xC1)


@case("Q-43", "REPLICA-5", "REQUEST-5", capabilities=INSPECTION)
async def snapshot_replaces_the_keys(env: CaseEnv) -> None:
    """An installed snapshot replaces the entire store, and its keys reappear unchanged in the next snapshot.

    given: n1 follows n2, and has applied a batch
    when: it installs a snapshot with a different revision, a later time and 300 other keys. Then a batch
        that names this revision deletes a range of them
    expect: a snapshot with that time and exactly the remaining keys, in the order of their bytes
    why: members of different implementations restore each other's snapshots
    """
    scripted = await follow_log(env, batch_entry(0, 1, {b"z": b"old"}))
    n2, _ = scripted.peers
    keys = {f"z{chr(0x100 + number)}".encode(): pack(number) for number in range(300)}
    await install_snapshot(
        scripted, n2, (20, 1), join_snapshot(Store(stamp(1, 7), 5000, keys).state(), state_bytes({"n": 7}))
    )
    start, *inside, stop = sorted(keys)[10:20]
    await scripted.replicate(n2, (20, 1), [batch_entry(7, 8, {}, (start, stop))], commit=21)
    await scripted.applied(21)
    await (await scripted.client()).raft("snapshot")  # the election restarts n1, which would hide old keys
    remaining = {key: keys[key] for key in keys.keys() - {start, *inside}}
    await expect_snapshot_contents(scripted, 21, Store(stamp(1, 8), 5000, remaining), n=7)


@case("Q-71", "REPLICA-2", "COMMIT-5", capabilities=CAPS)
async def node_exits_on_invalid_batch(env: CaseEnv) -> None:
    """A node exits rather than ignore an unknown field in a batch.

    given: n1 follows n2 and has an uncommitted batch with an extra field
    when: n2 commits it
    expect: exit status 74
    why: the field may change what the batch does on a node that knows it
    """
    data = MARK + pack([b"", stamp(1, 1), 1000, [], {}, 0])
    scripted, n2, _ = await follow_n2(env, [Entry(1, "command", data)])
    n2.request(n2.append(1, (2, 1), commit=2))
    expect_exit(await scripted.node.exited(env.timeout), 74, "after an invalid batch")


@case("Q-72", "RESTORE-2", "REQUEST-1", capabilities=(*CAPS, "introspect"))
async def recovered_value_is_applied(env: CaseEnv) -> None:
    """An application command that is strict, or from before a cluster recovery, is applied like any other.

    given: n1 follows n2
    when: n2 commits a put prefixed with its old index, a strict put, and a put with both prefixes
    expect: `$kv` has the three values
    why: a new member of a recovered cluster gets these entries, and none of them is a batch
    """
    commands = (
        RECOVERED + (14).to_bytes(8) + command(key="recovered"),
        STRICT + command(key="strict"),
        RECOVERED + (15).to_bytes(8) + STRICT + command(key="both"),
    )
    scripted = await follow_log(env, *(Entry(1, "command", data) for data in commands))
    await expect_values(scripted, len(commands) + 1, recovered=1, strict=1, both=1)


# ------------------------------------------------------------------------------------------------ as a leader


def _batches_for(peer: Peer) -> list[Batch]:
    """Return the store batches that the leader has sent to `peer` so far, in log order."""
    found: dict[int, Batch] = {}
    for received in peer.requests.all:
        if received.kind != "APPEND_ENTRIES_REQ":
            continue
        for index, entry in enumerate(received["entries"], received["prev_log_index"] + 1):
            try:
                if entry.kind == "command":
                    found[index] = Batch.decode(entry.data)
            except ValueError as error:
                raise received.failure(f"a batch as entry {index}", str(error), "entries") from None
    return [found[index] for index in sorted(found)]


def counter_record(version: bytes, value: int) -> bytes:
    """Encode the stored record of a `$counter` actor with this version and value (REPLICA-6)."""
    return version + pack({"value": pack(value)})


@case("Q-73", "REPLICA-4", "REPLICA-6", "REQUEST-3", "SESSION-5", harm=Harm.PROTOCOL, capabilities=CAPS)
async def leader_appends_a_chain_of_batches(env: CaseEnv) -> None:
    """A leader's batches form a chain of increasing revisions, and write the specified keys.

    given: n2 and n3 elected n1. Its first entry has the index 1
    when: a client opens a session, and adds 5 twice. The second message acknowledges the first answer
    expect: each batch names the one before it, and has a higher revision that begins with 1, and the
        current time. They leave four keys: the format, the counter, the session, and the second answer
    why: followers of other implementations apply them, and continue from these keys when they lead
    """
    scripted, n2, n3 = await start_as_leader(env)
    client = await enable_store(scripted)
    n3.stored = 1  # so n2 has each batch before the client has its answer
    began = now_ms()
    session = await open_session(client)
    await session.expect(ok(5), session_message(1, ["add", 5]))
    await session.expect(ok(10), session_message(2, ["add", 5]), first_open=2)
    ended = now_ms()
    store = Store()
    for each in _batches_for(n2):
        if not (each.stamp > store.stamp and each.stamp[:8] == (1).to_bytes(8) and store.apply(each)):
            wanted = f"a batch after {revision_text(store.stamp)}, with a higher revision that begins with 1"
            raise ExpectationFailed(wanted, f"{revision_text(each.stamp)} after {revision_text(each.previous)}")
        if not began - 1 <= each.time <= ended:
            raise ExpectationFailed(f"a time from {began} to {ended} (REQUEST-3)", f"{each.time}")
    keys = {
        FORMAT_KEY: (6).to_bytes(8),
        b"a" + COUNTER.encode(): pack({"value": pack(10)}),
        b"s" + session.id: pack(["", 2, store.time]),
        b"p" + session.id + (2).to_bytes(8): pack([[2, "ok", pack(10)]]),
    }
    found = {key: value[STAMP_BYTES:] if key.startswith(b"a") else value for key, value in store.keys.items()}
    if {key: canonicalize(value) for key, value in found.items()} != keys:
        raise ExpectationFailed(f"the keys {keys}, and a version in the first (REPLICA-6)", repr(store.keys))


async def start_as_successor(env: CaseEnv, keys: Mapping[bytes, bytes]) -> tuple[ScriptedCluster, Client]:
    """Elect the node under test after a previous leader has written `keys` to the replicated store.

    Returns:
        The cluster, and a client of the new leader.
    """
    scripted, _, _ = await follow_n2(env, [batch_entry(0, 99, keys)], commit=2)
    await scripted.commit(await scripted.make_leader())
    return scripted, await enable_store(scripted)


@case("Q-74", "SESSION-5", "SESSION-4", "REPLICA-6", capabilities=CAPS)
async def new_leader_continues_the_sessions(env: CaseEnv) -> None:
    """A new leader recovers sessions and their stored responses from its predecessor's keys.

    given: n2 has written a counter with the value 5, and two sessions that have used sequence number 1.
        They were last used 50 and 70 minutes ago. Then n1 is elected
    when: a client sends a duplicate in the first session, duplicates in the second, and a new message in
        the first
    expect: the first duplicate gets the stored response. The second session soon answers `expired`. The new
        message returns 6
    why: clients retry with the new leader, which may be a different implementation
    """
    recent = b"r" * 16
    idle = b"i" * 16
    keys = {
        b"a" + COUNTER.encode(): counter_record(stamp(1, 1), 5),
        b"s" + recent: pack(["", 1, now_ms() - 50 * MINUTE_MS]),
        b"s" + idle: pack(["", 1, now_ms() - 70 * MINUTE_MS]),
        b"p" + recent + (1).to_bytes(8): pack([[1, "ok", pack("stored")]]),
    }
    _, client = await start_as_successor(env, keys)
    await Session(client, recent).expect(ok("stored"), session_message(1, ["add", 5]))
    end = time.monotonic() + env.timeout
    while (
        got := await Session(client, idle).ask(session_message(1, ["add", 1]))
    ) == OUTDATED and time.monotonic() < end:
        await client.sleep(0.05)
    expect_response(got, EXPIRED, "a duplicate in a session that was not used for 70 minutes")
    await Session(client, recent).expect(ok(6), session_message(2, ["add", 1]))


def timer_records(number: int, due: int, value: list[object]) -> dict[bytes, bytes]:
    """Return the store entries of a one-shot timer that sends `value` to the test counter (REPLICA-6).

    `number` identifies the timer, and `due` is its deadline in milliseconds since the Unix epoch.
    """
    position = due.to_bytes(8) + stamp(1, number)
    address = COUNTER.encode()
    fields = [pack(value), None, "o", 0, stamp(1, number)]
    return {b"t" + address + b"\0" + position: pack(fields), b"d" + position + address: b""}


def outbox_record(number: int, value: object) -> dict[bytes, bytes]:
    """Return the store entry of an outbox message that sends `value` to the test counter (REPLICA-6).

    `number` identifies the message.
    """
    key = f"o{COUNTER}\0$counter/sender\0".encode() + stamp(1, number)
    return {key: (1000).to_bytes(8) + pack([pack(value), None, stamp(1, number), None])}


async def observe(client: Client, known: bytes | None, query: Sequence[object] = GET) -> tuple[bytes, Any]:
    """Wait until an actor's version differs from `known`, and return that version and the query's reply."""
    end = time.monotonic() + client.peer.timeout
    response = Response("unchanged")
    while response.status == "unchanged" and time.monotonic() < end:
        response = await client.request_with_retries("observe", *query, known)
    match response.status == "ok" and response.value:
        case [bytes(version), bytes(data)] if version != known:
            return version, value_in(data)
        case _:
            raise ExpectationFailed(
                "ok with a different version and a reply (REPLICA-11)", response_text(*response)
            )


@case("Q-75", "REPLICA-14", "REPLICA-12", "REPLICA-6", capabilities=CAPS)
async def new_leader_runs_timers_and_the_outbox(env: CaseEnv) -> None:
    """A leader runs each due timer and each stored message once. One that fails becomes a dead letter.

    given: n2 has written a counter with a due timer that adds 1, and one for tomorrow. The outbox has three
        messages for it: add 10, fail, and add 100. Then n1 is elected
    when: a client observes the counter, and then asks for the outbox
    expect: the value reaches 111. No message waits, and there is one timer and one dead letter
    why: an actor's outgoing messages and timers must survive a leader change
    """
    keys = {b"a" + COUNTER.encode(): counter_record(stamp(1, 1), 0)}
    keys |= timer_records(2, 2000, ["add", 1]) | timer_records(3, now_ms() + 24 * 60 * MINUTE_MS, ["add", 1000])
    keys |= outbox_record(4, ["add", 10]) | outbox_record(5, ["fail"]) | outbox_record(6, ["add", 100])
    _, client = await start_as_successor(env, keys)
    version, value = await observe(client, None)
    while value < 111:
        version, value = await observe(client, version)
    await expect_count(client, 111)
    match outbox := await client.value("$replicas", {"op": "outbox"}):
        case {"waiting": 0, "timers": 1, "dead": 1}:
            pass
        case _:
            raise ExpectationFailed("an outbox with waiting 0, timers 1 and dead 1", repr(outbox))


@case("Q-93", "REPAIR-1", "REPAIR-4", level=Level.STRICT, capabilities=CAPS)
async def operator_sets_and_deletes_an_actor(env: CaseEnv) -> None:
    """An operator can set an attribute, and can delete an actor along with its timers.

    given: n2 has written a counter with a timer for tomorrow. Then n1 is elected
    when: a client sets its value to a str, and to 7. Then it deletes all counters
    expect: the str is refused, and 7 replaces the old value 0. The deletion reports one actor; afterwards the
        counter is 0 and has no timer
    why: an operator repairs a cluster with the same command, whichever implementation leads
    """
    keys = {b"a" + COUNTER.encode(): counter_record(stamp(1, 1), 0)}
    _, client = await start_as_successor(
        env, keys | timer_records(2, now_ms() + 24 * 60 * MINUTE_MS, ["add", 1])
    )
    request = {"op": "set", "actor": COUNTER, "attribute": "value", "force": False}
    for value, answer in (("7", {"refusal": "type"}), (7, {"readable": True})):
        (await client.ask("$replicas", request | {"value": pack(value)})).expect(
            value=answer | {"old": pack(0)}
        )
    await expect_count(client, 7)
    deletion = {"op": "delete", "name": "$counter", "prefix": "", "start": b""}
    (await client.ask("$replicas", deletion)).expect(value={"done": 1, "next": None})
    await expect_count(client, 0)
    match outbox := await client.value("$replicas", {"op": "outbox"}):
        case {"timers": 0}:
            pass
        case _:
            raise ExpectationFailed("an outbox with timers 0", repr(outbox))


@case("Q-76", "REPLICA-15", level=Level.STRICT, capabilities=CAPS)
async def due_timers_come_before_a_message(env: CaseEnv) -> None:
    """A leader runs an actor's due timers before a client's message.

    given: n2 has written a session, and a counter with 2,000 due timers that add 1. Then n1 is elected
    when: a client adds 1 immediately
    expect: the reply 2,001, which shows that all timers ran first
    why: for example, an expired seat hold must be released before the next reservation is handled
    """
    session = b"s" * 16
    keys = counter_with_due_timers(2000) | {b"s" + session: pack(["", 0, now_ms()])}
    _, client = await start_as_successor(env, keys)
    await Session(client, session).expect(ok(2001), session_message(1, ["add", 1]))


@case("Q-100", "REPLICA-20", level=Level.STRICT, capabilities=CAPS)
async def due_timers_come_before_a_query(env: CaseEnv) -> None:
    """A leader runs an actor's due timers before it answers a query.

    given: n2 has written a counter with 2,000 due timers that add 1. Then n1 is elected
    when: a client sends a query immediately
    expect: the reply 2,000, which shows that all timers ran first
    why: after an outage, a query must not accept a session that a timer should have ended
    """
    _, client = await start_as_successor(env, counter_with_due_timers(2000))
    expect_response(await client.request_with_retries("query", *GET), ok(2000), "the query")


def counter_with_due_timers(count: int) -> dict[bytes, bytes]:
    """Return the store keys of a counter at 0, with timers that each add 1 and are long overdue."""
    keys = {b"a" + COUNTER.encode(): counter_record(stamp(1, 1), 0)}
    for number in range(count):
        keys |= timer_records(100 + number, 2000, ["add", 1])
    return keys


@case("Q-44", "REPLICA-1", "REPLICA-11", harm=Harm.PROTOCOL, capabilities=CAPS)
async def message_to_an_unknown_actor_type_fails(env: CaseEnv) -> None:
    """An invalid address is rejected; a message to an unknown actor type fails and uses its sequence number.

    given: n1 leads a single-node cluster, and has no actor type called event
    when: a client sends to three addresses that no actor can have. With the same sequence number, it sends
        a message to an event, and then to a counter. It sends the first as a query, too
    expect: the three addresses get `invalid`. The message to the event, the message that reuses its sequence
        number, and the query all fail with $ActorNotFoundError
    why: an address with a zero byte would name the keys of another actor
    """
    _, client = await start_single_node(env)
    session = await open_session(client)
    for address in ("$counter/", "$counter/\0", "event/" + "é" * 125):
        await session.expect("invalid", session_message(1, ["add", 1], to=address))
    for address in ("event/x", COUNTER):
        await session.expect(failed("$ActorNotFoundError"), session_message(1, ["add", 1], to=address))
    got = await client.request("query", "event/x", COUNTER_QUERY, None)
    expect_response(got, failed("$ActorNotFoundError"), "the query")


@case("Q-54", "REPLICA-11", capabilities=(*CAPS, "introspect"))
async def query_waits_for_a_read_index(env: CaseEnv) -> None:
    """A query waits for a read index, and appends nothing.

    given: n1 is the leader
    when: a client sends a query while n2 and n3 do not answer. Then they answer again
    expect: no response until n2 and n3 answer; then the reply 0, with no new log entry
    why: a leader that is cut off would answer from an old state
    """
    scripted, n2, _ = await start_as_leader(env)
    client = await enable_store(scripted)
    last = (await scripted.status())["last_log_index"]
    for peer in scripted.peers:
        peer.acks_heartbeats = False
    [id] = client.send_requests("query", GET)
    await client.connection.ping()
    n2.requests.skip()
    await n2.requests.receive("APPEND_ENTRIES_REQ")
    await client.expect_no_response(id)
    acknowledge_all(scripted)
    for peer in scripted.peers:
        peer.acks_heartbeats = True
    expect_response(await client.response(id), ok(0), "the query")
    await scripted.expect_status(last_log_index=last)


@case("Q-78", "REPLICA-11", "REPLICA-4", "REPLICA-13", harm=Harm.PROTOCOL, capabilities=CAPS)
async def observer_sees_each_new_version(env: CaseEnv) -> None:
    """An observer is notified when the actor's version changes, and any node can ask that actor.

    given: n1 leads a single-node cluster
    when: a client observes a counter that does not exist. Another client looks it up, and twice adds 1 by an
        ASK_REQ. Then the first lists the keys, and sends add as a query
    expect: at first an empty version and 0. The lookup has replicated true. Both clients see 1 and then 2, with
        increasing versions. The only key is a, and add fails as a query
    why: clients can observe an actor without polling, and nodes without sessions can still call it
    """
    scripted, client = await start_single_node(env)
    other = await scripted.client()
    version, value = await observe(client, None)
    if (version, value) != (b"", 0):
        raise ExpectationFailed("an empty version and 0", f"{revision_text(version)} and {value!r}")
    other.connection.send(message("LOOKUP_REQ", COUNTER, id=1))
    (await other.connection.receive("LOOKUP_RES")).expect(found=True, replicated=True)
    for count in (1, 2):
        [id] = client.send_requests("observe", [*GET, version])
        await client.connection.ping()
        (await other.ask(COUNTER, ["add", 1])).expect(value=count)
        first = await client.response(id)
        later, value = await observe(client, version)
        if first.status != "unchanged":
            first = first._replace(data=canonicalize(first.data))
            expect_response(first, ok([later, pack(count)]), "the observer that has waited")
        if later <= version or value != count:
            wanted = f"{count} and a version above {revision_text(version)}"
            raise ExpectationFailed(wanted, f"{value!r} and {revision_text(later)}")
        version = later
    request = {"op": "keys", "name": "$counter", "prefix": "", "after": None}
    (await client.ask("$replicas", request)).expect(value={"keys": ["a"]})
    expect_response(await client.request("query", COUNTER, pack(["add", 1]), None), "failed", "add as a query")
