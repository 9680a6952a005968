"""Cases for messages, asks and lookups of actors (MSG-1 … MSG-12)."""

import asyncio

from conformance._protocol import FRAME_BYTES_MAX
from conformance.case import Harm, case
from conformance.cases.common.steps import (
    expect_kv,
    expect_kv_error,
    follow_n2,
    start_n1,
    start_single_node,
    start_with_client,
    value_of,
)
from conformance.harness.env import CaseEnv
from conformance.harness.node.process import memory, peak
from conformance.levels import Level
from conformance.outcome import ExpectationFailed
from conformance.wire.message import encode, message
from conformance.wire.msgpack_writer import Raw
from conformance.wire.value import Dataclass, Ref

MIB = 1 << 20


@case("M-01", "MSG-3", "KV-1", harm=Harm.PROTOCOL)
async def ask_is_answered(env: CaseEnv) -> None:
    """An ask gets an answer with its id, and nil is a valid answer.

    given: n1 is running
    when: a client asks $echo with 42 and the ids 0, 7 and 2^64-1, and with nil
    expect: 42 with each id; then nil as a value, without a code
    why: the id is the only way to match a response to its ask
    """
    scripted = await env.scripted()
    connection = (await scripted.client()).connection
    for id in (0, 7, 2**64 - 1):
        connection.send(message("ASK_REQ", "$echo", id=id, message=42))
        (await connection.receive("ASK_RES", id=id)).expect(value=42, code=None)
    connection.send(message("ASK_REQ", "$echo", id=8, message=None))
    received = (await connection.receive("ASK_RES", id=8)).expect(code=None)
    if "value" not in received.message.fields or received["value"] is not None:
        raise received.failure("the value nil", "no value, or a different value")


@case("M-02", "MSG-3", harm=Harm.LIVENESS)
async def missing_actor_is_reported_at_once(env: CaseEnv) -> None:
    """An ask for an actor that does not exist is answered immediately with ACTOR_NOT_FOUND.

    given: n1 is running
    when: a client asks "nobody", with a timeout of an hour and without one, and an anonymous actor that does
        not exist
    expect: ACTOR_NOT_FOUND each time; $echo still answers
    why: otherwise the error looks like a timeout, and its cause is hard to find
    """
    _, client = await start_with_client(env)
    for name, timeout in (("nobody", 3_600_000), ("nobody", None), ("@123456789", None), ("$ECHO", None)):
        id = client.send_ask(name, 1, timeout_ms=timeout)
        (await client.connection.receive("ASK_RES", id=id)).expect(code="ACTOR_NOT_FOUND")
    if await client.value("$echo", 1) != 1:
        raise ExpectationFailed("$echo to reply 1", "another value")


@case("M-03", "MSG-3", harm=Harm.LIVENESS)
async def overlapping_asks_are_answered_once(env: CaseEnv) -> None:
    """Every pipelined ask on a connection gets exactly one response, with the right value.

    given: n1 is running
    when: a client sends a thousand asks to $echo, $sleep and a missing actor, without waiting
    expect: a thousand answers with different ids, each with the right value or code
    why: a client must be able to match answers and asks
    """
    _, client = await start_with_client(env)
    wanted: dict[int, object] = {}
    for number in range(1000):
        actor = ("$echo", "$sleep", "nobody")[number % 3]
        value = number % 7 / 1000 if actor == "$sleep" else f"ask {number}"
        wanted[client.send_ask(actor, value)] = "ACTOR_NOT_FOUND" if actor == "nobody" else value
    for _ in range(1000):
        received = await client.connection.receive("ASK_RES")
        expected = wanted.pop(received["id"], "no answer, because this id is unknown or was answered")
        got = received.get("code") or received.get("value")
        if (got or 0) != expected:
            raise received.failure(f"{expected!r} to the ask {received['id']}", repr(got))
    await client.connection.ping()
    client.connection.inbox.expect_none("ASK_RES")


@case("M-04", "MSG-3", "ERROR-3", harm=Harm.LIVENESS)
async def failing_actor_reports_the_error(env: CaseEnv) -> None:
    """An ask that its actor cannot handle is answered with ACTOR_FAILED, and the actor continues.

    given: n1 is running
    when: a client asks $sleep with a text, a map, nil and a negative number; then with 0.01
    expect: ACTOR_FAILED each time; then 0.01
    why: one bad message must not stop the actor or leave its sender waiting for a timeout
    """
    _, client = await start_with_client(env)
    for invalid in ("soon", {"seconds": 1}, None, -1):
        (await client.ask("$sleep", invalid)).expect(code="ACTOR_FAILED")
    if await client.value("$sleep", 0.01) != 0.01:
        raise ExpectationFailed("$sleep to reply 0.01", "another value")


@case("M-05", "MSG-6", harm=Harm.LIVENESS)
async def asks_do_not_delay_raft(env: CaseEnv) -> None:
    """A slow ask does not delay the Raft frames behind it.

    given: n1 follows n2
    when: n2 asks $sleep for two seconds, and then sends AppendEntries and a vote request on the same
        connection. Then it sends $sleep a message and five hundred asks for an hour, and two heartbeats
    expect: both requests are answered before the first ask, and the heartbeats are answered, too
    why: if a heartbeat waits for an actor, the leader is deposed
    """
    scripted, n2, _ = await follow_n2(env)
    n2.raft.send(message("ASK_REQ", "$sleep", id=1, message=2))
    (await n2.ask(n2.append(1, (1, 1)))).expect(success=True)
    (await n2.ask(n2.request_vote(0, (0, 0), scripted.members))).expect(vote_granted=False)
    n2.raft.inbox.expect_none("ASK_RES")
    await n2.raft.receive("ASK_RES", id=1)
    n2.raft.send(message("ACTOR_MSG", "$sleep", message=3600))
    n2.raft.send(*(message("ASK_REQ", "$sleep", id=2 + at, message=3600) for at in range(500)))
    for _ in range(2):  # the first may be answered before the actor begins
        (await n2.ask(n2.append(1, (1, 1)))).expect(success=True)


@case("M-06", "MSG-2", "MSG-1", harm=Harm.PROTOCOL)
async def messages_arrive_in_order(env: CaseEnv) -> None:
    """Messages and asks on one connection reach an actor in the order in which they were sent.

    given: n1 leads a single-node cluster
    when: a client sends $kv two hundred appends without waiting, as messages and asks in turn. One message has
        100,000 bytes, and four appends in a row are equal. After the last answer, it sends a get
    expect: the get returns the appended texts in the order in which they were sent
    why: otherwise a client must wait for each answer to keep the order
    """
    _, client = await start_single_node(env)
    letters = [chr(0x61 + number % 26) + str(number) for number in range(200)]
    letters[100:104] = ["same"] * 4
    letters[190] = "L" * 100_000
    last = 0
    for number, letter in enumerate(letters):
        request = {"op": "append", "key": "k", "value": letter}
        if number % 2:
            last = client.send_ask("$kv", request)
        else:
            client.connection.send(message("ACTOR_MSG", "$kv", message=request))
    await client.kv_answer(last)
    got = value_of(await client.kv("get", "k"), "get")
    if got != "".join(letters):
        raise ExpectationFailed(repr("".join(letters)), repr(got))


@case("M-36", "PEER-14", "MSG-1", harm=Harm.PROTOCOL)
async def message_on_a_dialled_connection_is_handled(env: CaseEnv) -> None:
    """A node handles messages that arrive on its outbound connections.

    given: n1 leads a single-node cluster, and has dialed the client n9
    when: n9 sends $kv an incr as a message on that connection, and then one as an ask
    expect: the ask returns 2, which shows that both increments were applied
    why: a message has no answer, so its sender would not notice the loss
    """
    scripted, _ = await start_single_node(env)
    n9 = env.peer("n9", member=False)
    await n9.listen()
    await n9.dial(scripted.node.address, "n1", "actor")
    connection = (await n9.requests.receive("PEER_LIST.peers")).connection
    incr = {"op": "incr", "key": "k", "value": 1}
    connection.send(message("ACTOR_MSG", "$kv", message=incr), message("ASK_REQ", "$kv", id=1, message=incr))
    received = await n9.requests.receive("ASK_RES", id=1)
    match received.get("value"):
        case {"ok": True, "value": 2}:
            pass
        case other:
            raise received.failure("the sum 2, of the message and the ask", repr(other), "value")


@case("M-07", "MSG-1", harm=Harm.PROTOCOL)
async def undeliverable_messages_are_dropped(env: CaseEnv) -> None:
    """A message that has no receiver or cannot be decoded is dropped without an answer.

    given: n1 is running
    when: a client sends messages to a missing named actor, to a missing anonymous one, and one of an unknown
        type to $echo
    expect: no answer and no ERROR; the connection stays open
    why: messages are delivered at most once; a sender that needs an answer uses an ask
    """
    _, client = await start_with_client(env)
    client.connection.inbox.skip()
    for name, value in (
        ("nobody", 1),
        ("@99", None),
        ("$echo", Dataclass("m:Unknown", {"a": 1})),
    ):
        client.connection.send(message("ACTOR_MSG", name, message=value))
    await client.value("$echo", 1)
    client.connection.inbox.expect_none("ASK_RES")
    client.connection.inbox.expect_none("LOOKUP_RES")


@case("M-08", "MSG-5", "VALUE-4", "PEER-6", harm=Harm.PROTOCOL)
async def unexpected_answers_are_ignored(env: CaseEnv) -> None:
    """Unsolicited responses have no effect.

    given: n1 has dialed n2
    when: n2 sends ASK_RES and LOOKUP_RES with unknown ids, twice, on both connections; one holds a wrong
        extension value. Then it asks $sleep, and sends an ASK_RES with the id of its own ask
    expect: no answer but the reply of $sleep; the connections stay open
    why: a response can always arrive after its request has timed out
    """
    scripted, n2, _ = await start_n1(env)
    await scripted.meet(n2, back=True)
    for connection in n2.connections:
        for _ in range(2):
            connection.send(message("ASK_RES", "", id=1, value=Ref("n1", "$echo")))
            connection.send(message("ASK_RES", "", id=2, code="ACTOR_FAILED", error_type="Oops", text="late"))
            connection.send(message("LOOKUP_RES", "$echo", id=1, found=True, actor_class="m:Echo"))
            connection.send(message("ASK_RES", "", id=3, value=Raw(b"\xd4\x63\x00")), detail="malformed")
        await connection.ping()
        connection.inbox.expect_none("ERROR")
    n2.requests.expect_none("ERROR")
    n2.raft.send(message("ASK_REQ", "$sleep", id=4, message=0.05), message("ASK_RES", "", id=4, value=0))
    (await n2.raft.receive("ASK_RES", id=4)).expect(value=0.05)


@case("M-09", "MSG-4", harm=Harm.PROTOCOL)
async def expired_ask_is_not_handled(env: CaseEnv) -> None:
    """An ask that has already timed out on arrival has no effect.

    given: n1 leads a single-node cluster
    when: a client puts 1 with a timeout of an hour, and 2 with a timeout of 0 ms. It asks a missing actor with
        0 ms, too
    expect: the value is still 1 after a third put, to another key; the asks with 0 ms get no answer
    why: its sender has already got a timeout and may have asked another node
    """
    _, client = await start_single_node(env)
    put = {"op": "put", "key": "k"}
    id = client.send_ask("$kv", {**put, "value": 1}, timeout_ms=3_600_000)
    value_of(await client.kv_answer(id), "put")
    late = [client.send_ask(actor, {**put, "value": 2}, timeout_ms=0) for actor in ("$kv", "nobody")]
    await expect_kv(client, None, "put", "after", value=1)  # a get alone could overtake the second put
    await expect_kv(client, 1, "get", "k")
    for received in client.connection.inbox.all:
        if received.kind == "ASK_RES" and received["id"] in late:
            raise received.failure("no answer to an ask with a timeout of 0 ms", "an answer")


@case("M-11", "MSG-8", harm=Harm.LIVENESS)
async def too_large_reply_is_reported(env: CaseEnv) -> None:
    """If a reply is too large for a frame, the ask is answered with REPLY_TOO_LARGE, and the actor continues.

    given: n1 leads a single-node cluster. The value of k is a str of 18 MiB, appended in two halves
    when: a client gets k, and then a small value
    expect: REPLY_TOO_LARGE, then the small value; the connection stays open
    why: without a response, the client assumes that the reply was lost and retries
    """
    _, client = await start_single_node(env)
    for half in (9 * MIB, 18 * MIB):
        await expect_kv(client, half, "append", "k", value="x" * (9 * MIB))
    await expect_kv(client, None, "put", "small", value=1)
    (await client.ask("$kv", {"op": "get", "key": "k"})).expect(code="REPLY_TOO_LARGE")
    await expect_kv(client, 1, "get", "small")


@case("M-27", "MSG-8", harm=Harm.LIVENESS)
async def reply_just_over_the_limit_is_not_sent(env: CaseEnv) -> None:
    """A reply that is one byte too large for a frame is not sent, and does not harm its actor.

    given: n1 is running
    when: a client asks $echo with almost 16 MiB and ten 32-bit floats, such that a reply using 64-bit
        floats exceeds frame_bytes_max by one byte. Then it asks with 1
    expect: REPLY_TOO_LARGE, or a reply in a form that fits into a frame; then 1
    why: the asker would close the connection for such a frame, and lose all its other asks
    """
    _, client = await start_with_client(env)
    rest = encode(message("ASK_RES", "", id=1, value=[bytes(MIB), *[1.5] * 10])).size - MIB
    value = [bytes(FRAME_BYTES_MAX + 1 - rest), *[Raw(b"\xca\x3f\xc0\x00\x00")] * 10]
    received = await client.ask("$echo", value, seconds=3 * env.timeout)  # 16 MiB take a while
    if received.get("code") is not None:
        received.expect(code="REPLY_TOO_LARGE")
    (await client.ask("$echo", 1)).expect(code=None, value=1)


@case("M-16", "MSG-3", level=Level.STRICT, harm=Harm.LIVENESS)
async def too_deep_ask_is_answered(env: CaseEnv) -> None:
    """A node responds to an ask whose message is nested too deeply, since the id is still readable.

    given: n1 is running
    when: a client asks $echo with a message nested three hundred levels deep
    expect: BAD_MESSAGE with the id of the ask
    why: without a response, the client would wait until its timeout
    """
    _, client = await start_with_client(env)
    id = client.send_ask("$echo", Raw(b"\x91" * 300 + b"\xc0"), detail="malformed")
    (await client.connection.receive("ASK_RES", id=id)).expect(code="BAD_MESSAGE")


@case("M-12", "MSG-7", "MSG-11", "KV-1", harm=Harm.PROTOCOL)
async def lookup_finds_local_actors(env: CaseEnv) -> None:
    """A lookup returns found true for actors of this node, and false for all other names.

    given: n1 is running
    when: a client looks up $echo, $sleep and $kv, a missing actor, names like $echo, and a name of 255 bytes
    expect: found is true for the first three names and false for the others. Each response echoes the name and
        id of its request
    why: each node answers only for its own actors
    """
    _, client = await start_with_client(env)
    for name, found in (
        ("$echo", True),
        ("$sleep", True),
        ("$kv", True),
        ("nobody", False),
        ("$ECHO", False),
        ("$ech", False),
        ("$echo ", False),
        ("n" * 255, False),
    ):
        id = client.next_id()
        client.connection.send(message("LOOKUP_REQ", name, id=id))
        received = (await client.connection.receive("LOOKUP_RES", id=id)).expect(found=found)
        if received.message.name != name:
            raise received.failure(f"LOOKUP_RES with the name {name!r}", repr(received.message.name))


@case("M-15", "MSG-10", harm=Harm.CRASH, tools=("proc",), seconds=120)
async def client_that_does_not_read_is_bounded(env: CaseEnv) -> None:
    """A client that never reads its replies uses bounded memory and does not block other clients.

    given: n1 leads a single-node cluster, and the value of k has 1 MiB
    when: a client sends eight hundred gets and reads nothing; another client sends asks
    expect: n1's memory grows by less than 400 MiB; each ask of the other client is answered
    why: one slow client must not use up the memory of the node
    """
    scripted, other = await start_single_node(env)
    await expect_kv(other, None, "put", "k", value=b"x" * MIB)
    non_reader = await scripted.client()
    await non_reader.connection.ping()
    before = peak(scripted.node.process.pid)
    non_reader.connection.pause()
    for _ in range(800):
        non_reader.send_ask("$kv", {"op": "get", "key": "k"})
    for _ in range(20):
        await other.ask("$sleep", 0.05)
        await other.ask("$kv", {"op": "get", "key": "none"})
    most = peak(scripted.node.process.pid)  # the peak, since a node may disconnect and free the memory
    non_reader.connection.reset()
    await asyncio.wait_for(non_reader.connection.closed.wait(), env.timeout)
    if most - before > 400 * MIB:
        raise ExpectationFailed(
            "less than 400 MiB for 800 MiB of unread replies", f"{(most - before) // MIB} MiB"
        )


@case("M-30", "MSG-10", harm=Harm.CRASH, tools=("proc",), seconds=120)
async def client_that_only_writes_gets_backpressure(env: CaseEnv) -> None:
    """A node does not buffer unlimited asks from a client that never reads its replies.

    given: n1 is running
    when: a client reads nothing, and asks $echo with 1 MiB as long as n1 reads, up to four hundred times
    expect: n1's memory grows by less than 200 MiB; then another client is served
    why: a node that stops handling asks but still reads them fills its memory, too
    """
    scripted = await env.scripted()
    non_reader = await scripted.client()
    other = await scripted.client()
    before = memory(scripted.node.process.pid)
    grown = 0
    non_reader.connection.pause()
    for _ in range(400):
        non_reader.send_ask("$echo", bytes(MIB))
        draining = asyncio.create_task(non_reader.connection.drain())
        for _ in range(10):
            if not (await asyncio.wait([draining], timeout=env.scaled(0.05)))[0]:
                await other.connection.ping()  # tell backpressure from a node that is starved of CPU
        grown = memory(scripted.node.process.pid) - before
        if draining.cancel() or grown > 200 * MIB or non_reader.connection.closed.is_set():
            break
    non_reader.connection.reset()
    if grown > 200 * MIB:
        raise ExpectationFailed("less than 200 MiB for a client that does not read", f"{grown // MIB} MiB")
    await other.value("$echo", 1)


@case("M-24", "MSG-10", "MSG-3", harm=Harm.LIVENESS)
async def client_that_reads_late_is_served(env: CaseEnv) -> None:
    """A client that reads its replies late gets all of them, and is served as before.

    given: n1 leads a single-node cluster, and the value of k has 1 MiB
    when: a client sends forty gets, and reads nothing until another client has waited half a second. Then it
        sends one more ask
    expect: the client receives all forty-one replies
    why: a node may apply backpressure to a client that is not reading, but must resume when it does
    """
    scripted, other = await start_single_node(env)
    await expect_kv(other, None, "put", "k", value=b"x" * MIB)
    late = await scripted.client()
    await late.connection.ping()
    late.connection.pause()
    asks = [late.send_ask("$kv", {"op": "get", "key": "k"}) for _ in range(40)]
    await other.value("$sleep", 0.5)
    late.connection.resume()
    await late.kv_answers(*asks)
    await expect_kv(late, MIB + 1, "append", "t", value="x" * (MIB + 1))


@case("M-18", "MSG-13", "FRAME-6", "PAYLOAD-2", harm=Harm.PROTOCOL)
async def context_frame_does_not_affect_delivery(env: CaseEnv) -> None:
    """A built-in actor handles an ask or message regardless of what the preceding CONTEXT frame contains.

    given: n1 leads a single-node cluster
    when: a client asks $echo three times, after a CONTEXT with one value, with a type that no node admits,
        and with bytes that are not msgpack. Then it sends the same CONTEXT, a ping, and an incr as a
        message
    expect: $echo replies each time, and $kv counts each message
    why: a tracing problem must never cause a message to be lost
    """
    _, client = await start_single_node(env)
    for number, values in enumerate((b"\x81\xa1a\x01", b"\x81\xa1a\xc7\x05\x01\x92\xa1x\xa1y\x80", b"\xc1")):
        client.connection.send(message("CONTEXT", "", values=values))
        if await client.value("$echo", number) != number:
            raise ExpectationFailed(f"$echo to reply {number}", "another value")
        client.connection.send(message("CONTEXT", "", values=values))
        await client.connection.ping()
        client.connection.send(message("ACTOR_MSG", "$kv", message={"op": "incr", "key": "k", "value": 1}))
        await expect_kv(client, number + 1, "incr", "k", value=0)


@case("M-17", "MSG-12", "KV-1", harm=Harm.PROTOCOL)
async def unaccepted_type_is_refused(env: CaseEnv) -> None:
    """A message of a type that the actor does not accept is refused before the actor gets it.

    given: n1 runs. $sleep accepts integers and floats
    when: a client sends it "soon", nil and a list, as messages and asks; then it asks for 0 seconds
    expect: ACTOR_FAILED with error_type UnhandledMessage for each ask; then 0
    why: actors are written only for the types that they accept
    """
    _, client = await start_with_client(env)
    for wrong in ("soon", None, [1]):
        client.connection.send(message("ACTOR_MSG", "$sleep", message=wrong))
        received = await client.ask("$sleep", wrong)
        received.expect(code="ACTOR_FAILED", error_type="UnhandledMessage")
    if await client.value("$sleep", 0) != 0:
        raise ExpectationFailed("$sleep to reply 0", "another value")


@case("M-13", "KV-2", "COMMIT-4", harm=Harm.LIVENESS)
async def followers_name_the_leader(env: CaseEnv) -> None:
    """A non-leader rejects all `$kv` requests, and reports the leader if it knows one.

    given: n1 knows no leader; later it follows n2
    when: a client sends each op before and after that, and a malformed request
    expect: not_leader, definite true, and leader nil, later n2; bad_request for the last; no new entry in
        n1's log
    why: clients find the leader this way, and know that they may retry the request
    """
    scripted, n2, _ = await start_n1(env)
    client = await scripted.client()
    fields = {"key": "k", "value": "1", "expect": None}
    for leader in (None, "n2"):
        if leader is not None:
            await scripted.follow(n2)
        for op in ("put", "get", "cas", "append", "delete"):
            answer = await expect_kv_error(client, "not_leader", {"op": op, **fields})
            if answer["leader"] != leader:
                raise ExpectationFailed(f"not_leader with leader {leader!r}", repr(answer))
        await expect_kv_error(client, "not_leader", {"op": "incr", "key": "k", "value": 1})
        await expect_kv_error(client, "bad_request", {"op": "put", "key": "k"})
    (await n2.ask(n2.append(1, (2, 1)))).expect(success=False)
    (await n2.ask(n2.append(1, (1, 1)))).expect(success=True)
