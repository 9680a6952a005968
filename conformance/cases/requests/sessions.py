"""Cases for client sessions and their request frames (SESSION-*)."""

from typing import Any, Final

from conformance.case import Harm, case
from conformance.cases.common.sessions import (
    CAPS,
    COUNTER,
    EXPIRED,
    NO_SESSION,
    SESSIONS_MAX,
    SESSIONS_MIN,
    expect_response,
    failed,
    ok,
    open_session,
    open_sessions,
    session_message,
)
from conformance.cases.common.steps import (
    acknowledge_all,
    advertise_machines,
    follow_n2,
    start_as_leader,
    start_single_node,
    wait_for_entry,
)
from conformance.harness.env import CaseEnv
from conformance.harness.peer.client import COUNTER_QUERY, Client, Response
from conformance.harness.peer.scripted_cluster import ScriptedCluster
from conformance.harness.vectors import invalid_requests
from conformance.wire.batch import STORE
from conformance.wire.message import message
from conformance.wire.value import pack

ANSWERS_MAX: Final = 1024
OUTDATED: Final = Response("outdated")
EARLY: Final = Response("early")


async def expect_count(client: Client, wanted: int, address: str = COUNTER) -> None:
    """Query the counter actor at `address`, and require its value to be `wanted`."""
    got = await client.request("query", address, COUNTER_QUERY, None)
    expect_response(got, ok(wanted), f"the query of {address}")


async def enable_store(scripted: ScriptedCluster) -> Client:
    """Enable the leader under test to commit writes of replicated actors, and return a client connected to it.

    A leader appends such writes only if every member can apply them (REQUEST-6). The scripted peers therefore
    advertise that they can, and acknowledge every log entry from now on.
    """
    acknowledge_all(scripted)
    await advertise_machines(scripted, ["", STORE])
    return await scripted.client()


@case("Q-01", "SESSION-2", "SESSION-3", "SESSION-5", "KV-9", capabilities=CAPS)
async def duplicate_gets_the_stored_response(env: CaseEnv) -> None:
    """A duplicate message has no effect and receives the original response.

    given: n1 leads a single-node cluster. A client has two sessions
    when: it adds 5 twice, sends a message that fails and one with a reply of 100,000 bytes, and sends
        duplicates of all. Then it adds 1 in the other session
    expect: the replies 5, 10, ValueError and the large value, and the same replies for the duplicates. The
        other session's add returns 12, so no duplicate took effect
    why: a client retries when it gets no response, so the message would be applied twice
    """
    _, client = await start_single_node(env)
    one, other = await open_sessions(client, 2)
    steps = (
        (session_message(1, ["add", 5]), ok(5)),
        (session_message(2, ["add", 5]), ok(10)),
        (session_message(3, ["fail"]), failed("ValueError")),
        (session_message(4, ["large", 100_000]), ok(bytes(100_000))),
    )
    for sent, wanted in (*steps, *reversed(steps)):
        await one.expect(wanted, sent)
    await other.expect(ok(12), session_message(1, ["add", 1]))


@case("Q-60", "SESSION-2", "SESSION-9", "SESSION-3", capabilities=CAPS)
async def messages_keep_the_order_of_their_client(env: CaseEnv) -> None:
    """A message takes effect only after its predecessor, and never after the client has abandoned it.

    given: n1 leads a single-node cluster, and a client has a session
    when: sequence number 2 arrives before 1, and again after it. The client abandons 3 and sends the empty
        request as 4. Then 3 arrives. The client abandons 5, which arrives with first_open 6, and then sends
        6
    expect: 2 first gets `early`; then 1 and 2 run, and return 1 and 3. The empty request succeeds, the late 3
        and 5 get `outdated`, and 6 returns 67
    why: after a timeout, a query must show conclusively whether the message took effect
    """
    _, client = await start_single_node(env)
    session = await open_session(client)
    await session.expect(EARLY, session_message(2, ["add", 2]))
    await session.expect(ok(1), session_message(1, ["add", 1]))
    await session.expect(ok(3), session_message(2, ["add", 2]))
    await session.expect(ok(None), [4, 2, "", b"", None, None], first_open=4)
    await session.expect(OUTDATED, session_message(3, ["add", 8]), first_open=3)
    await session.expect(OUTDATED, session_message(5, ["add", 32]), first_open=6)
    await session.expect(ok(67), session_message(6, ["add", 64]), first_open=6)


@case("Q-61", "SESSION-5", harm=Harm.PROTOCOL, capabilities=CAPS)
async def stored_answers_are_deleted(env: CaseEnv) -> None:
    """A session discards acknowledged responses, and the oldest responses once it exceeds its limit.

    given: n1 leads a single-node cluster. A session has used the sequence numbers 1, 2 and 3, each in its
        own batch
    when: sequence number 4 has first_open 2, and duplicates of 1 and 2 follow. Then the client sends the
        sequence numbers up to 1,026, and duplicates of 2 and 3
    expect: the duplicate of 1 gets `outdated`, and that of 2 its stored reply. At the end, the duplicate of 2
        gets `outdated`, and that of 3 its stored reply
    why: otherwise the store would grow with every message
    """
    _, client = await start_single_node(env)
    session = await open_session(client)
    for sequence_number in (1, 2, 3):
        await session.expect(ok(sequence_number), session_message(sequence_number, ["add", 1]))
    await session.expect(ok(4), session_message(4, ["add", 1]), first_open=2)
    await session.expect(OUTDATED, session_message(1, ["add", 1]))
    await session.expect(ok(2), session_message(2, ["add", 1]))
    sequence_numbers = range(5, 3 + ANSWERS_MAX)
    ids = session.send(*(session_message(sequence_number, ["add", 1]) for sequence_number in sequence_numbers))
    for sequence_number, id in zip(sequence_numbers, ids, strict=True):
        expect_response(await client.response(id), ok(sequence_number), f"sequence number {sequence_number}")
    await session.expect(OUTDATED, session_message(2, ["add", 1]))
    await session.expect(ok(3), session_message(3, ["add", 1]))


@case("Q-62", "SESSION-4", "SESSION-1", capabilities=CAPS)
async def sessions_are_closed_and_evicted(env: CaseEnv) -> None:
    """A client can close its session, and the least recently used session is evicted at the limit.

    given: n1 leads a single-node cluster
    when: a client closes a session twice, and uses it. It opens two sessions and then 1,022 others. It keeps
        using the first while it opens more, up to 8,193
    expect: both closes succeed, and the closed session answers `expired`. The second session survives among
        1,024, but is evicted in the end. The first, which was used more recently, survives
    why: a client must learn that the leader no longer recognizes its duplicates
    """
    _, client = await start_single_node(env)
    closed = await open_session(client)
    for _ in range(2):
        await closed.close()
    await closed.expect(EXPIRED, session_message(1, ["add", 1]))
    first, second = [await open_session(client) for _ in range(2)]
    duplicate = session_message(1, ["add", 1])
    await second.expect(ok(1), duplicate)
    await client.sleep(0.01)  # the store's clock has a resolution of 1 ms
    await open_sessions(client, SESSIONS_MIN - 2)
    await second.expect(ok(1), duplicate)  # a duplicate does not count as a use

    batch_size = SESSIONS_MIN // 2
    batches = [1] + [batch_size] * ((SESSIONS_MAX - SESSIONS_MIN) // batch_size)
    for number, count in enumerate(batches, 1):
        await client.sleep(0.01)
        await first.expect("ok", session_message(number, ["add", 1]))
        await open_sessions(client, count)
    await second.expect(EXPIRED, duplicate)
    await first.expect("ok", session_message(len(batches) + 1, ["add", 1]))


@case("Q-04", "SESSION-8", "SESSION-3", harm=Harm.PROTOCOL, capabilities=CAPS)
async def only_the_leader_executes_requests(env: CaseEnv) -> None:
    """A non-leader answers not_executed to every request that requires a batch.

    given: n1 follows n2
    when: a client opens a session, sends a message, closes a session, renews a lease, and sends a heartbeat
    expect: not_executed five times; n1's log has no new entry
    why: the client can then retry with the leader, knowing that the request had no effect
    """
    scripted, n2, _ = await follow_n2(env)
    client = await scripted.client()
    requests: tuple[tuple[str, bytes, list[Any]], ...] = (
        ("open", b"", []),
        ("message", NO_SESSION, session_message(1, ["add", 1])),
        ("close", NO_SESSION, []),
        ("renew", b"", ["$lease/job", 7]),
        ("heartbeat", b"", ["$jobs/shop:Charge", pack(["heartbeat"])]),
    )
    for kind, session, fields in requests:
        expect_response(await client.request(kind, *fields, session=session), "not_executed", kind)
    (await n2.ask(n2.append(1, (2, 1)))).expect(success=False)


@case("Q-45", "SESSION-8", harm=Harm.PROTOCOL, capabilities=CAPS)
async def requests_of_one_frame_keep_their_order(env: CaseEnv) -> None:
    """The messages in a REQUESTS frame run in order, and each gets its own response.

    given: n1 leads a single-node cluster, and a client has a session
    when: one frame holds a message that adds 1, its duplicate, one that adds 2, one that is out of order,
        and one with the largest sequence number
    expect: the replies 1, 1 and 3, the status `early`, and the reply 11, each with the id of its request
    why: a client batches concurrent messages and relies on their order
    """
    _, client = await start_single_node(env)
    session = await open_session(client)
    steps = (
        (session_message(1, ["add", 1]), ok(1)),
        (session_message(1, ["add", 1]), ok(1)),
        (session_message(2, ["add", 2]), ok(3)),
        (session_message(4, ["add", 4]), EARLY),
        (session_message(2**63 - 1, ["add", 8], after=2), ok(11)),
    )
    ids = session.send(*(sent for sent, _ in steps))
    for id, (sent, wanted) in zip(ids, steps, strict=True):
        expect_response(await client.response(id), wanted, f"request {id} with sequence number {sent[0]}")


@case("Q-63", "SESSION-8", harm=Harm.PROTOCOL, capabilities=CAPS)
async def malformed_frame_runs_nothing(env: CaseEnv) -> None:
    """A malformed REQUESTS frame is rejected as a whole.

    given: n1 leads a single-node cluster, and a client has a session
    when: it sends the invalid requests of the vectors, a frame with a valid message before an invalid one,
        and a large and a small one with 4,097 requests. Then it adds 1 with the first sequence number
    expect: BAD_PAYLOAD for each frame, and no response. The final add returns 1, so none of the messages took
        effect
    why: a client could not tell which of the messages have taken effect
    """
    scripted, client = await start_single_node(env)
    session = await open_session(client)
    valid = [7, *session_message(1, ["add", 5])]
    own = (pack(["message", session.id, 1, items]) for items in ([valid, valid[:-1]], [valid] * 4097))
    for requests in (*invalid_requests(), *own, pack(["open", b"", 0, [[7]] * 4097])):
        sender = await scripted.client()
        sender.connection.send(message("REQUESTS", "", requests=requests), detail="malformed")
        (await sender.connection.receive("ERROR", "RESPONSES")).expect(code="BAD_PAYLOAD")
    await session.expect(ok(1), session_message(1, ["add", 1]))


def _stop_acknowledging(scripted: ScriptedCluster) -> None:
    """Make the scripted peers keep responding to the leader, but acknowledge no entry sent after this call."""
    appends = [
        each for peer in scripted.peers for each in peer.requests.all if each.kind == "APPEND_ENTRIES_REQ"
    ]
    last = max(each["prev_log_index"] + len(each["entries"]) for each in appends)
    for peer in scripted.peers:
        peer.stored = last


@case("Q-64", "REPLICA-8", "REPLICA-11", "SESSION-3", capabilities=CAPS)
async def answers_wait_for_the_commit(env: CaseEnv) -> None:
    """Responses never expose uncommitted state, even for duplicates, failures, closed sessions or queries.

    given: n1 is the leader, and a client has three sessions. n2 and n3 acknowledge no new entry
    when: it adds 5, sends a duplicate and a message that fails, and closes a session and uses it. A query
        follows. Then n2 and n3 acknowledge
    expect: 0 for the query, and no other response at first; then 5, 5, ValueError, ok and expired
    why: the next leader may lack the batch, and none of these answers would then be true
    """
    scripted, _, _ = await start_as_leader(env)
    client = await enable_store(scripted)
    one, other, closed = await open_sessions(client, 3)
    _stop_acknowledging(scripted)
    wanted: dict[int, Response | str] = {}
    for session, sent, response in (
        (one, session_message(1, ["add", 5]), ok(5)),
        (one, session_message(1, ["add", 5]), ok(5)),
        (other, session_message(1, ["fail"]), failed("ValueError")),
    ):
        wanted[session.send(sent)[0]] = response
        await client.connection.ping()
    wanted[client.send_requests("close", (), session=closed.id)[0]] = "ok"
    wanted[closed.send(session_message(1, ["add", 1]))[0]] = EXPIRED
    await client.sleep(env.scaled(0.1))
    await expect_count(client, 0)
    await client.expect_no_response(*wanted)
    acknowledge_all(scripted)
    for id, expected in wanted.items():
        expect_response(await client.response(id), expected, f"request {id}")


@case("Q-65", "REPLICA-8", "SESSION-3", capabilities=CAPS)
async def deposed_leader_does_not_know_the_outcome(env: CaseEnv) -> None:
    """A message whose batch is appended but uncommitted is answered with uncertain when the term ends.

    given: n1 is the leader, and has sent the batch of a message to n2, which does not acknowledge it
    when: n3 sends a heartbeat of the next term
    expect: the message gets the status `uncertain`
    why: n2 may commit the batch. After not_executed, the client would believe that it has no effect
    """
    scripted, n2, n3 = await start_as_leader(env)
    client = await enable_store(scripted)
    session = await open_session(client)
    _stop_acknowledging(scripted)
    [id] = session.send(session_message(1, ["add", 5]))
    await wait_for_entry(scripted, n2, n2.stored + 1)
    await n3.ask(n3.append(scripted.term + 1, (1, scripted.term)))
    expect_response(await client.response(id), "uncertain", "a message whose batch is not committed")


@case("Q-95", "SESSION-11", capabilities=CAPS)
async def late_requests_are_shed(env: CaseEnv) -> None:
    """A request that has spent its budget is shed, unless it has already run.

    given: n1 leads a single-node cluster, and has added 5 with an idempotency key
    when: a client sends, with a budget of 0, a duplicate, a retry with the key, a new message, the empty
        request and a query. It retries the new message with a large budget
    expect: $OverloadedError for the new message, its duplicate and the query, and ok for the others.
        The counter stays at 5
    why: a client reports that a shed message had no effect, so it must neither have run nor run later
    """
    _, client = await start_single_node(env)
    session = await open_session(client)
    shed = failed("$OverloadedError")
    await session.expect(ok(5), [*session_message(1, ["add", 5], key="k"), 60_000])
    await session.expect(ok(5), [*session_message(1, ["add", 5], key="k"), 0])
    await session.expect(ok(5), [*session_message(2, ["add", 5], key="k"), 0])
    await session.expect(shed, [*session_message(3, ["add", 1]), 0])
    await session.expect(shed, [*session_message(3, ["add", 1]), 60_000])
    await session.expect(ok(None), [*session_message(4, [], to=""), 0])
    response = await client.request("query", COUNTER, COUNTER_QUERY, None, 0)
    expect_response(response, shed, "a query with a budget of 0")
    await expect_count(client, 5)
