"""Cases for the requests of clients: sessions, the time of the log, and their place in snapshots (REQUEST-*,
SESSION-*)."""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import Any, Final, NamedTuple, cast

from conformance.case import Harm, Level, case
from conformance.cases.compaction import take_snapshot
from conformance.cases.snapshot import expect_values, install
from conformance.cases.steps import (
    acknowledge_all,
    alone,
    append_with,
    expect_exit,
    expect_kv,
    follow_n2,
    lead,
    state_bytes,
    tell_machines,
)
from conformance.harness.env import CaseEnv
from conformance.harness.peer.client import Client
from conformance.harness.peer.scripted_cluster import ScriptedCluster, command
from conformance.outcome import ExpectationFailed
from conformance.wire.header import split_header, value_of, with_header
from conformance.wire.message import Entry
from conformance.wire.msgpack_reader import PackedError
from conformance.wire.value import pack

CAPS: Final = ("sessions",)
INSPECTION: Final = ("sessions", "introspect")
AGES: Final = 2**50
"""Milliseconds that no session is idle for."""


class Session(NamedTuple):
    """A session of a client with the leader."""

    client: Client
    number: int

    async def execute(
        self, serial: int, data: bytes, *, first_open: int = 1, after: int | None = None, **optional: int
    ) -> tuple[str, Any]:
        """Sends a command once. Returns the status and the value of the response."""
        request = log_request(self.number, serial, data, first_open=first_open, after=after) | optional
        answer = await ask_log(self.client, request)
        match answer:
            case {"index": int(), "status": str(status), "data": bytes(result)}:
                return status, value_of(result) if status == "ok" else result
            case _:
                raise ExpectationFailed(f"$log to answer {request!r} with index, status and data", repr(answer))

    async def expect(self, wanted: tuple[str, Any], serial: int, data: bytes, **rest: int) -> None:
        """Sends a command once. Raises `ExpectationFailed` unless the response is the wanted one."""
        if (got := await self.execute(serial, data, **rest)) != wanted:
            sent = f"serial {serial} of session {self.number}"
            raise ExpectationFailed(f"the response {wanted!r} to {sent} {rest or ''}".rstrip(), repr(got))


def log_request(
    session: int, serial: int, data: bytes, *, machine: str = "", first_open: int = 1, after: int | None = None
) -> dict[str, Any]:
    """A message for `$log`. `after` is by default the serial before this one."""
    return {
        "op": "execute",
        "machine": machine,
        "session": session,
        "serial": serial,
        "first_open": first_open,
        "after": max(0, serial - 1) if after is None else after,
        "command": data,
    }


OPENING: Final = log_request(0, 0, pack(None), machine="$sessions", first_open=0)
"""Opens a session."""


async def ask_log(client: Client, request: object) -> dict[str, Any]:
    """The answer of `$log`, whatever it is."""
    answer: dict[str, Any] = await client.value("$log", request)
    return answer


async def open_session(client: Client) -> Session:
    """Opens a session with the leader."""
    answer = await ask_log(client, OPENING)
    match answer:
        case {"index": int(index), "status": "ok", "data": bytes(data)} if value_of(data) == index:
            return Session(client, index)
        case _:
            wanted = "$log to open a session: its index, ok, and the index as the data (SESSION-1)"
            raise ExpectationFailed(wanted, repr(answer))


# ------------------------------------------------------------------------------------------- with the leader


@case("Q-01", "SESSION-2", "SESSION-3", "SESSION-7", "KV-7", capabilities=CAPS)
async def copy_gets_the_stored_response(env: CaseEnv) -> None:
    """A copy of an executed command has no effect, and gets the response of the first one.

    given: n1 leads a cluster of one. A client has two sessions
    when: it adds 5 to n twice, appends to n, and sends copies of all; then it uses the other session, once
        with a timeout_ms of a minute
    expect: 5, 10 and a map with bad_request, and the same for the copies; 11 and 0 in the other session. The 5
        has one byte
    why: a client that gets no answer sends the command again, and would count twice
    """
    _, client = await alone(env)
    one, other = await open_session(client), await open_session(client)
    add, append = command("incr", "n", value=5), command("append", "n", value="x")
    responses = [await one.execute(serial, data) for serial, data in enumerate((add, add, append), 1)]
    match responses:
        case [("ok", 5), ("ok", 10), ("ok", {"code": "bad_request", "text": str()})]:
            pass
        case _:
            raise ExpectationFailed("ok with 5, 10 and {code: bad_request, text}", repr(responses))
    for serial, data in ((3, append), (1, add), (2, add)):
        await one.expect(responses[serial - 1], serial, data)
    if (five := (await ask_log(client, log_request(one.number, 1, add))).get("data")) != pack(5):
        raise ExpectationFailed(f"the response 5 in the canonical form {pack(5)!r} (KV-7)", repr(five))
    await other.expect(("ok", 11), 1, command("incr", "n", value=1))
    await expect_kv(client, 11, "get", "n")
    await other.expect(("ok", 0), 2, command("incr", "n", value=-11), timeout_ms=60_000)


@case("Q-13", "KV-8", "SESSION-5", level=Level.STRICT, harm=Harm.PROTOCOL, capabilities=CAPS)
async def sessions_store_the_same_everywhere(env: CaseEnv) -> None:
    """A session stores a bad_request without a text, and forgets it after a command that is early.

    given: n1 leads a cluster of one. A client has a session, and n is a number
    when: it appends to n. Then it sends a command that is early and has a higher first_open, and a copy of
        the append
    expect: bad_request with an empty text; early; outdated
    why: members that store different responses answer the same copy differently
    """
    _, client = await alone(env)
    session = await open_session(client)
    add, append = command("incr", "n", value=5), command("append", "n", value="x")
    await session.expect(("ok", 5), 1, add)
    await session.expect(("ok", {"code": "bad_request", "text": ""}), 2, append)
    await session.expect(("early", b""), 4, add, first_open=3)
    await session.expect(("outdated", b""), 2, append)


@case("Q-03", "SESSION-7", "REQUEST-2", "REQUEST-4", harm=Harm.PROTOCOL, capabilities=CAPS)
async def log_refuses_what_has_no_effect(env: CaseEnv) -> None:
    """`$log` refuses a command with not_executed or invalid only if it has appended nothing.

    given: n1 leads a cluster of one, and a client has a session
    when: a client sends a command for an unknown state machine, one that is no msgpack value, one without a
        session, two whose numbers do not fit the header, and two malformed requests
    expect: not_executed, then invalid six times, and no new entry in the log. A command with the largest serial
        succeeds
    why: the client may send such a command again with another serial. An entry with an invalid header would end
        Raft on all members
    """
    _, client = await alone(env)
    session = await open_session(client)
    good = command("put", "k", value=1)
    requests = (
        ("not_executed", log_request(session.number, 1, good, machine="orders")),
        ("invalid", log_request(session.number, 1, b"\xc1")),
        ("invalid", log_request(0, 1, good)),
        ("invalid", log_request(session.number, 1 << 63, good, after=0)),
        ("invalid", log_request(session.number, 1, good, first_open=True)),
        ("invalid", {"op": "execute", "command": good}),
        ("invalid", {"op": "swap"}),
    )
    index = (await client.kv("put", "a", value=1))["index"]
    for code, request in requests:
        await expect_code(client, code, request)
    if (after := (await client.kv("put", "a", value=1))["index"]) != index + 1:
        raise ExpectationFailed(f"the next put at index {index + 1}", f"{after}")
    await session.expect(("ok", None), 2**63 - 1, good, after=0)


async def expect_code(client: Client, code: str, request: object) -> None:
    """Raises `ExpectationFailed` unless `$log` answers with this code and a text."""
    match answer := await ask_log(client, request):
        case {"code": str(got), "text": str()} if got == code:
            pass
        case _:
            raise ExpectationFailed(f"$log to answer {request!r} with {code} and a text", repr(answer))


@case("Q-04", "SESSION-7", "READ-3", harm=Harm.PROTOCOL, capabilities=CAPS)
async def only_the_leader_takes_requests(env: CaseEnv) -> None:
    """`$log` of a node that does not lead answers not_executed.

    given: n1 follows n2
    when: a client opens a session, executes a command, and asks for a read index
    expect: not_executed three times; the log of n1 has no new entry
    why: the client then asks the leader, and knows that nothing has happened
    """
    scripted, n2, _ = await follow_n2(env)
    client = await scripted.client()
    for request in (OPENING, log_request(7, 1, command()), {"op": "read"}):
        await expect_code(client, "not_executed", request)
    (await n2.ask(n2.append(1, (2, 1)))).expect(success=False)


@case("Q-05", "REQUEST-1", "REQUEST-2", "REQUEST-3", "SESSION-1", harm=Harm.PROTOCOL, capabilities=CAPS)
async def leader_appends_the_header(env: CaseEnv) -> None:
    """A leader writes its clock and the client's numbers into the header of a command.

    given: n2 and n3 elected n1
    when: a client opens a session, executes two commands, and opens two more sessions
    expect: entries of kind command. Each has a header with the time between the request and the answer. Those
        for $sessions have four limits, whatever the client sent. The others have the numbers and the bytes of
        the client
    why: followers of other implementations read them
    """
    scripted, n2, _ = await lead(env)
    await tell_machines(scripted, [""])
    acknowledge_all(scripted)
    client = await scripted.client()
    began = now_ms()
    session = await open_session(client)
    data = command("append", "t", value="x", later=[1])
    await session.expect(("ok", 1), 1, data)
    await session.expect(("ok", 2), 7, data, first_open=2, after=1)
    for _ in range(2):
        await open_session(client)
    ended = now_ms()
    first = ["$sessions", 0, 0, 0, 0]
    wanted = (first, ["", session.number, 1, 1, 0], ["", session.number, 7, 2, 1], first, first)
    for index, numbers in enumerate(wanted, session.number):
        received = await append_with(scripted, n2, index)
        entry: Entry = received["entries"][index - received["prev_log_index"] - 1]
        try:
            header, rest = split_header(entry.data)
        except ValueError as error:
            raise received.failure("a command with a header", str(error), "entries") from None
        if header is None or pack(header[1:]) != pack(numbers):
            raise received.failure(f"the header [time, {numbers}]", f"{header!r}", "entries")
        if not isinstance(header[0], int) or not began <= header[0] <= ended:
            raise received.failure(f"a time from {began} to {ended}", f"{header[0]!r}", "entries")
        if numbers != first and rest != data:
            raise received.failure(f"the command {data.hex()}", rest.hex(), "entries")
        limits: Any = value_of(rest) if numbers == first else [0] * 4
        if not isinstance(limits, list) or list(map(type, cast("list[object]", limits))) != [int] * 4:
            raise received.failure("four integers, the leader's limits (SESSION-1)", f"{limits!r}", "entries")


def now_ms() -> int:
    return time.time_ns() // 1_000_000


# ------------------------------------------------------------------------------------------------ in the log


def opening(at: int, *limits: int) -> Entry:
    """An entry that opens a session at this time, with the limits sessions, idle, responses and size."""
    return Entry(1, "command", with_header([at, "$sessions", 0, 0, 0, 0], pack([*limits])))


def request(at: int, session: int, serial: int, data: bytes, *, first_open: int = 1) -> Entry:
    """An entry with a command of a session, which comes after the serial before it."""
    return Entry(1, "command", with_header([at, "", session, serial, first_open, serial - 1], data))


def putting(at: int, session: int, serial: int, key: str) -> Entry:
    """An entry with a command that sets a key to 1."""
    return request(at, session, serial, command("put", key, value=1))


async def follow_log(env: CaseEnv, log: Sequence[Entry]) -> ScriptedCluster:
    """Starts n1 as a follower of n2, and waits until it has applied this log from index 2 on."""
    scripted, _, _ = await follow_n2(env, log, commit=1 + len(log))
    await scripted.applied(1 + len(log))
    return scripted


@case("Q-06", "SESSION-4", "REQUEST-3", "SESSION-1", capabilities=INSPECTION)
async def sessions_end_by_the_log(env: CaseEnv) -> None:
    """Sessions end by the limits and the time in the log, and by no clock of a member.

    given: n1 follows n2. The log allows two sessions, which end after more than 100 ms without a command
    when: it opens a third session; it has commands 100 and 101 ms after the last use of their sessions, which
        may be a copy; and it has commands with an earlier time than those before. Then it allows one session,
        with the entry that opens another one
    expect: only commands of open sessions take effect, and an earlier time counts as the highest one so far
    why: a command that takes effect on some members only makes their states differ for good
    """
    limits = 2, 100, 8, 999
    log = [
        opening(1000, *limits),  # 2
        opening(1000, *limits),  # 3
        putting(1000, 2, 1, "a"),  # now 3 is the least recently used one
        opening(1000, *limits),  # 5: ends 3
        putting(1000, 3, 1, "third"),
        putting(1100, 2, 2, "b"),
        putting(1100, 5, 1, "c"),  # 100 ms later: just in time
        putting(1150, 2, 3, "d"),
        putting(1201, 5, 2, "late"),  # 101 ms later
        opening(7, *limits),  # 11, at the time 1201
        putting(8, 11, 1, "e"),
        putting(1300, 11, 2, "f"),  # 99 ms after 1201
        putting(0, 2, 4, "later"),  # 150 ms after 1150
        putting(1350, 11, 2, "copy"),
        putting(1450, 11, 3, "g"),  # 100 ms after the copy
        opening(1450, 1, 100, 8, 999),  # 17: ends 11
        putting(1450, 11, 4, "ended"),
    ]
    scripted = await follow_log(env, log)
    await expect_values(scripted, **dict.fromkeys("abcdefg", 1))


@case("Q-07", "REQUEST-4", capabilities=INSPECTION)
async def commands_wait_for_their_state_machine(env: CaseEnv) -> None:
    """A member that lacks the state machine of a command applies neither it nor any later entry.

    given: n1 follows n2 and has a put, a command for the state machine "orders", and another put
    when: n2 commits them, and sends heartbeats
    expect: n1 applies the first put only, and still follows n2
    why: the state machine may come later, and must then get the command
    """
    unknown = with_header([0, "orders", 0, 0, 0, 0], pack(1))
    log = [Entry(1, "command", data) for data in (command(key="a"), unknown, command(key="b"))]
    scripted, n2, _ = await follow_n2(env, log, commit=4)
    await scripted.applied(2)
    for _ in range(10):
        (await n2.ask(n2.append(1, (4, 1), commit=4))).expect(success=True)
        await scripted.expect_status(last_applied=2, commit_index=4)
    await expect_values(scripted, a=1)


@case("Q-08", "REQUEST-2", "REQUEST-1", "COMMIT-5", capabilities=CAPS)
async def invalid_header_ends_the_node(env: CaseEnv) -> None:
    """A node ends if it must apply a command with an invalid header.

    given: n1 follows n2 and has a command whose header has one number less
    when: n2 commits it
    expect: exit status 74
    why: if one node reads it in its own way, the states differ
    """
    await _expect_unreadable(env, with_header([0, "", 0, 0, 0], command()))


@case("Q-31", "REQUEST-2", "COMMIT-5", capabilities=CAPS)
async def longer_header_ends_the_node(env: CaseEnv) -> None:
    """A node does not ignore an additional field in the header of a command.

    given: n1 follows n2 and has a command whose header has one number more
    when: n2 commits it
    expect: exit status 74
    why: the field may change what the command does on a node that knows it
    """
    await _expect_unreadable(env, with_header([0, "", 0, 0, 0, 0, 0], command()))


async def _expect_unreadable(env: CaseEnv, data: bytes) -> None:
    scripted, n2, _ = await follow_n2(env, [Entry(1, "command", data)])
    n2.request(n2.append(1, (2, 1), commit=2))
    expect_exit(await scripted.node.exited(env.timeout), 74, "after a command with an invalid header")


# --------------------------------------------------------------------------------------------- in a snapshot


def snapshot(at: int, sessions: object, state: dict[str, Any]) -> bytes:
    """The data of a snapshot with a header (REQUEST-5)."""
    data = state_bytes(state)
    return with_header([at, sessions, [["", len(data)]]], data)


@case("S-61", "REQUEST-5", "REQUEST-3", "SESSION-4", capabilities=(*INSPECTION, "snapshot"))
async def installed_snapshot_replaces_the_sessions(env: CaseEnv) -> None:
    """The time of the log and the open sessions are those of the latest snapshot.

    given: n1 follows n2, and gets a snapshot with the time 1000 and session 5, which ends after 100 ms
    when: the log goes on with a command of session 5 at the time 1. At 1090, it opens another session, and has
        one more command of session 5. Then n1 gets a snapshot without sessions, and a third one
    expect: the first two commands take effect, the last does not
    why: on the members that have read the log, the time never falls, and the session has ended
    """
    scripted, n2, _ = await follow_n2(env)
    table: Any = [[2, 100, 8, 99], [[5, 1000, 0, 1, []]]]
    await install(scripted, n2, (20, 1), snapshot(1000, table, {"n": 7}))
    add = command("incr", "n", value=1)
    log = [request(1, 5, 1, add), opening(1090, 2, 100, 8, 99), request(1090, 5, 2, add)]
    await scripted.replicate(n2, (20, 1), log, commit=23)
    await scripted.applied(23)
    await expect_values(scripted, n=9)
    await install(scripted, n2, (40, 1), state_bytes({"n": 1}))
    await scripted.replicate(n2, (40, 1), [request(1090, 5, 3, add)], commit=41)
    await scripted.applied(41)
    await expect_values(scripted, n=1)


@case("S-67", "REQUEST-1", capabilities=(*INSPECTION, "snapshot"))
async def first_five_bytes_delimit_the_header(env: CaseEnv) -> None:
    """A header may be long, and only the first byte says whether there is one.

    given: n1 follows n2
    when: it gets a snapshot whose header has more than 65,535 bytes, and then a command without a header that
        contains the byte 0xc1
    expect: the state of the snapshot, changed by the command
    why: stored responses make a header long, and the data of a user may contain any byte
    """
    scripted, n2, _ = await follow_n2(env)
    table: Any = [[2, AGES, 8, 99_999], [[5, 1000, 1, 1, [[1, "ok", pack("x" * 70_000)]]]]]
    await install(scripted, n2, (20, 1), snapshot(1000, table, {"n": 7}))
    await scripted.replicate(n2, (20, 1), [Entry(1, "command", command(value=0xC1))], commit=21)
    await scripted.applied(21)
    await expect_values(scripted, k=0xC1, n=7)


@case("S-70", "REQUEST-4", capabilities=(*INSPECTION, "snapshot"))
async def unknown_state_in_a_snapshot_is_not_dropped(env: CaseEnv) -> None:
    """A member applies nothing after a snapshot with the state of a machine that it lacks.

    given: n1 follows n2
    when: it gets a snapshot up to 20 with a state of the machine "orders", and n2 commits a put after it
    expect: n1 does not apply the put. It waits, or ends with exit status 74
    why: its own next snapshot would lack that state, and it may send that snapshot to others
    """
    scripted, n2, _ = await follow_n2(env)
    client, status, state = await scripted.client(), await scripted.status(), state_bytes({})
    data = with_header([0, None, [["", len(state)], ["orders", 1]]], state, pack(1))
    try:
        await install(scripted, n2, (20, 1), data)
        await scripted.replicate(n2, (20, 1), [Entry(1, "command", command())], commit=21)
        await client.value("$sleep", env.scaled(0.3))
        status = await scripted.status()
    except ExpectationFailed:
        expect_exit(await scripted.node.exited(env.timeout), 74, "of a node that no longer follows n2")
    await scripted.node.kill()  # it may be about to end
    if status["last_applied"] > 20:
        raise ExpectationFailed('entry 21 to wait for the state machine "orders"', "it is applied")


async def sent_snapshot(scripted: ScriptedCluster, last: int) -> bytes:
    """Elects a follower that has applied its log up to `last`, and lets it compact that log. Returns the data
    of the snapshot that it sends to n2."""
    n2, n3 = scripted.peers
    firsts = await scripted.make_leader()
    n3.stored = 2**32
    n3.acknowledge(firsts["n3"])
    await scripted.applied(last + 1)
    await (await scripted.client()).raft("snapshot")
    n2.acks_heartbeats = False
    n2.requests.skip()  # they are answered
    return await take_snapshot(scripted, n2, last + 1)


def expect_contents(data: bytes, at: int, sessions: object, states: dict[str, object]) -> None:
    """Raises `ExpectationFailed` unless a snapshot has this time, these sessions and these states (REQUEST-5).

    The formats are the node's choice, except in the state of `$kv` (KV-5).
    """
    words = "a snapshot with the time, sessions and states"
    wanted = f"{words} {[at, sessions, list(states.items())]!r}"
    try:
        header, rest = split_header(data)
        got_at, got_sessions, sizes = header or []
        got: list[tuple[str, object]] = []
        for machine, size in sizes:
            got.append((machine, state := value_of(rest[:size])))
            if machine == "" and rest[:size] != pack(state):
                raise ValueError("the state of $kv does not have the canonical form (KV-5)")
            rest = rest[size:]
    except (ValueError, TypeError, PackedError) as error:
        raise ExpectationFailed(wanted, f"{data!r}: {error}") from None
    if rest:
        raise ExpectationFailed(wanted, f"{len(rest)} bytes after the last state")
    if (found := f"{words} {[got_at, got_sessions, got]!r}") != wanted:  # as texts, 1, 1.0 and true differ
        raise ExpectationFailed(wanted, found)


@case("Q-09", "REQUEST-5", "SESSION-6", "SESSION-5", "SNAP-8", capabilities=(*INSPECTION, "snapshot"))
async def sent_snapshot_has_the_sessions(env: CaseEnv) -> None:
    """The snapshot of a leader has the time of the log and the table of all open sessions.

    given: n1 has applied a log with two sessions. They store two responses of at most 4 bytes in all, and eight
        from the entry on that opens a third session. n1 leads, and has compacted its log
    when: n2 refuses AppendEntries, because it has only entry 1
    expect: a snapshot whose header has the highest time, the limits, and each session with its last use, its
        last serial, first_open and the responses that it still stores, the least recently used one first
    why: a follower of another implementation must take the same decisions from it
    """
    limits, later = [9, AGES, 2, 4], [9, AGES, 8, 4]
    text = [command("append", "t", value="x") for _ in range(4)]
    log = [
        opening(1000, *limits),  # 2
        opening(2000, *limits),  # 3
        *(request(3000, 2, serial, data) for serial, data in enumerate(text, 1)),  # stores 3 and 4
        request(2500, 3, 1, text[0]),
        request(2500, 3, 2, text[0], first_open=2),  # the client has the response 1
        request(4000, 3, 5, text[0]),  # early
        opening(4000, *later),  # 11: the responses 1 and 2 of session 2 stay forgotten
        request(4000, 3, 3, text[0], first_open=3),
        request(4000, 11, 1, command("put", "k", value="x")),
        request(4000, 11, 2, command("get", "k")),
        request(4000, 11, 3, command("get", "t")),  # 8 bytes: too long to be stored
    ]
    data = await sent_snapshot(await follow_log(env, log), 1 + len(log))
    rows: Any = [
        [2, 3000, 4, 1, [[3, "ok", pack(3)], [4, "ok", pack(4)]]],
        [3, 4000, 3, 3, [[3, "ok", pack(7)]]],
        [11, 4000, 3, 1, []],
    ]
    expect_contents(data, 4000, [later, rows], {"": [["k", "x"], ["t", "x" * 7]]})


@case("Q-12", "REQUEST-5", "REQUEST-3", "SNAP-8", capabilities=(*INSPECTION, "snapshot"))
async def sent_snapshot_has_the_time(env: CaseEnv) -> None:
    """The snapshot of a leader has the time of the log also if no session is open.

    given: n1 has applied two commands without a session, of the times 5000 and 7. n1 leads, and has compacted
        its log
    when: n2 refuses AppendEntries, because it has only entry 1
    expect: a snapshot whose header has the time 5000 and no sessions
    why: sessions that are opened later would end at another entry on n2
    """
    log = [Entry(1, "command", with_header([at, "", 0, 0, 0, 0], command(key="k"))) for at in (5000, 7)]
    data = await sent_snapshot(await follow_log(env, log), 3)
    expect_contents(data, 5000, None, {"": [["k", 1]]})
