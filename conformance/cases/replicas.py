"""Cases for the state machine of replicated actors (REPLICA-*). The suite writes the runs, as a leader does."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Final

from conformance.case import Harm, case
from conformance.cases.requests import (
    AGES,
    ask_log,
    expect_code,
    follow_log,
    log_request,
    open_session,
    opening,
    sent_snapshot,
)
from conformance.cases.snapshot import install
from conformance.cases.steps import alone, follow_n2, state_bytes
from conformance.harness.env import CaseEnv
from conformance.harness.peer.scripted_cluster import command
from conformance.outcome import ExpectationFailed
from conformance.wire.header import split_header, value_of, with_header
from conformance.wire.message import Entry, message
from conformance.wire.value import pack

REPLICAS: Final = "$replicas"
CAPS: Final = ("replicas", "introspect", "snapshot")
ACTOR: Final = b"aevent/x"
LIMITS: Final = [9, AGES, 9, 999]


def stamp(number: int) -> bytes:
    """A stamp of term 1."""
    return (1).to_bytes(8) + number.to_bytes(8)


def record(number: int) -> bytes:
    """The value of an actor with this version, whose attribute has the same number."""
    return stamp(number) + pack({"n": pack(number)})


def run(origin: Sequence[object], read: bytes | None, new: bytes | None, *writes: list[bytes]) -> list[object]:
    """A run of the actor. It replies with its record."""
    return [[*origin], ACTOR, read, new, [*writes], "ok", pack(new)]


def batch(*runs: list[object]) -> Entry:
    """An entry with these runs."""
    return Entry(1, "command", with_header([1000, REPLICAS, 0, 0, 0, 0], pack([*runs])))


def state_of(keys: Mapping[bytes, bytes]) -> bytes:
    """The state in the form of REPLICA-5."""
    return b"".join(pack(key) + pack(keys[key]) for key in sorted(keys))


def expect_keys(snapshot: bytes, keys: Mapping[bytes, bytes], sessions: object = None) -> None:
    """Raises `ExpectationFailed` unless the snapshot has exactly these keys and this table of sessions."""
    wanted = f"a snapshot with the sessions {sessions!r} and this state of {REPLICAS}: {state_of(keys)!r}"
    try:
        header, rest = split_header(snapshot)
        _, table, sizes = header or []
        states: dict[str, bytes] = {}
        for machine, size in sizes:
            states[machine], rest = rest[:size], rest[size:]
    except (ValueError, TypeError) as error:
        raise ExpectationFailed(wanted, f"{snapshot!r}: {error}") from None
    if (table, states.get(REPLICAS)) != (sessions, state_of(keys)):
        raise ExpectationFailed(wanted, f"{table!r} and {states.get(REPLICAS)!r}")


async def snapshot_after(env: CaseEnv, *log: Entry) -> bytes:
    """The snapshot of a node that has applied this log as a follower."""
    return await sent_snapshot(await follow_log(env, log), 1 + len(log))


@case("Q-40", "REPLICA-3", "REPLICA-4", "REPLICA-2", capabilities=CAPS)
async def run_needs_the_version_that_it_read(env: CaseEnv) -> None:
    """A run takes effect only if its actor still has the version that it has read.

    given: n1 follows n2
    when: a batch creates an actor. Its next runs have read no actor, the version of the run before, and nil.
        Then one has read the right version, and has only a new version and a row
    expect: a snapshot with the first attributes, the last version, and only the last row
    why: the other runs were computed from a state that never existed
    """
    rows = [[b"revent/x\0\0\0i\x81" + bytes([n]), pack([pack(n), pack(n)])] for n in range(1, 5)]
    runs = batch(
        run([], b"", record(1)),
        run([], b"", record(2), rows[0]),
        run([], stamp(2), record(3), rows[1]),
        run([], None, None, rows[2]),
        run([], stamp(1), stamp(4), rows[3]),
    )
    expect_keys(await snapshot_after(env, runs), {ACTOR: stamp(4) + record(1)[16:], rows[3][0]: rows[3][1]})


@case("Q-41", "REPLICA-3", "REPLICA-4", "SESSION-2", capabilities=CAPS)
async def run_needs_its_session(env: CaseEnv) -> None:
    """The run of a request takes effect only if its session executes it. A conflict leaves the serial open.

    given: n1 follows n2, and the log has opened a session
    when: runs come for serial 1, for its copy, for serial 3, and for a session that is not open. Then serial 2
        comes with a wrong version, and with the right one
    expect: a snapshot with the effects and the responses of the first run and of the last one
    why: a message would take effect twice, out of order, or never
    """
    first = batch(
        run([2, 1, 1, 0], b"", record(1)),
        run([2, 1, 1, 0], stamp(1), record(2)),
        run([2, 3, 1, 2], stamp(1), record(3)),
        run([9, 1, 1, 0], stamp(1), record(4)),
        run([2, 2, 1, 1], stamp(4), record(5)),
    )
    data = await snapshot_after(
        env, opening(1000, *LIMITS), first, batch(run([2, 2, 1, 1], stamp(1), record(6)))
    )
    stored = [[1, "ok", pack(record(1))], [2, "ok", pack(record(6))]]
    expect_keys(data, {ACTOR: record(6)}, [LIMITS, [[2, 1000, 2, 1, stored]]])


@case("Q-42", "REPLICA-3", "REPLICA-4", capabilities=CAPS)
async def stored_message_must_be_the_first(env: CaseEnv) -> None:
    """The run of a stored message takes effect only if that is the first of its channel.

    given: n1 follows n2, and the outbox has two messages in one channel
    when: runs with the right version come for the second message, the first, the first again, and the second
    expect: a snapshot with the effect of the last run, and without the messages
    why: a message would overtake an earlier one, or take effect twice
    """
    channel = b"oevent/x\0\0shop\0"
    one, two, letter = channel + stamp(1), channel + stamp(2), bytes(8) + pack([pack(1), None, bytes(16)])
    runs = batch(
        run([], b"", None, [one, letter], [two, letter]),
        run([channel, two], b"", record(3), [two]),
        run([channel, one], b"", record(4), [one]),
        run([channel, one], stamp(4), record(5), [one]),
        run([channel, two], stamp(4), record(6), [two]),
    )
    expect_keys(await snapshot_after(env, runs), {ACTOR: record(6)})


@case("Q-43", "REPLICA-5", "REPLICA-4", "REQUEST-5", capabilities=CAPS)
async def snapshot_replaces_the_keys(env: CaseEnv) -> None:
    """An installed snapshot replaces all keys, and the next snapshot has the same bytes for them.

    given: n1 follows n2, and has applied a run of an actor
    when: it installs a snapshot with 300 other actors. Then a run deletes a range of them
    expect: a snapshot with exactly the remaining actors, in the order of their bytes
    why: members of different implementations restore each other's snapshots
    """
    scripted, n2, _ = await follow_n2(env, [batch(run([], b"", record(1)))], commit=2)
    await scripted.applied(2)
    keys = {f"aevent/{chr(0x100 + n)}".encode(): record(2 + n) for n in range(300)}
    states = {"": state_bytes({}), REPLICAS: state_of(keys)}
    header: list[Any] = [1000, None, [[name, len(state)] for name, state in states.items()]]
    await install(scripted, n2, (20, 1), with_header(header, *states.values()))
    start, *inside, stop = sorted(keys)[10:20]
    await scripted.replicate(
        n2, (20, 1), [batch([[], b"", b"", None, [[start, None, stop]], "ok", b""])], commit=21
    )
    await scripted.applied(21)
    await (await scripted.client()).raft("snapshot")  # the election restarts n1, which would hide old keys
    expect_keys(await sent_snapshot(scripted, 21), {key: keys[key] for key in keys.keys() - {start, *inside}})


@case("Q-44", "REPLICA-1", "REPLICA-11", harm=Harm.PROTOCOL, capabilities=("replicas",))
async def leader_without_the_class_fails_the_message(env: CaseEnv) -> None:
    """A leader never appends the command of a client as a batch. Without the class, the message fails.

    given: n1 leads a cluster of one, and has no class of replicated actors
    when: a client sends a batch, and two addresses that no actor can have. It sends a message twice, and then
        as a query, and asks for the keys
    expect: invalid three times; failed with $ActorNotFoundError three times; no version, and no keys
    why: a client could write any key, or end Raft on all members
    """
    _, client = await alone(env)
    session = (await open_session(client)).number
    for wrong in ([run([], b"", record(1))], ["event/", pack(1), None], ["event/\0", pack(1), None]):
        await expect_code(client, "invalid", log_request(session, 1, pack(wrong), machine=REPLICAS))
    call = pack(["event/x", pack(1), None])
    answers = [await ask_log(client, log_request(session, 1, call, machine=REPLICAS)) for _ in range(2)]
    query = await client.value(REPLICAS, {"op": "query", "command": call})
    for answer in (*answers, query):
        match answer:
            case {"status": "failed", "data": bytes(data)} if data.split(b": ")[0] == b"$ActorNotFoundError":
                pass
            case _:
                raise ExpectationFailed("the response failed with $ActorNotFoundError", repr(answer))
    found = await client.value(REPLICAS, {"op": "keys", "name": "event", "prefix": "", "after": None})
    if query.get("version") != b"" or found != {"keys": []}:
        raise ExpectationFailed("an empty version and no keys (REPLICA-11)", f"{query!r} and {found!r}")


@case("Q-45", "SESSION-8", harm=Harm.PROTOCOL, capabilities=("replicas",))
async def requests_of_one_frame_keep_their_order(env: CaseEnv) -> None:
    """The requests of a REQUESTS frame are executed in their order, and each gets its response.

    given: n1 leads a cluster of one, and a client has a session
    when: one frame has a command that adds 1 to a number, its copy, one that adds 2, and one without a session
    expect: ok with 1, 1 and 3, and invalid, each with the id of its request
    why: a client sends all commands of one moment together, and relies on their order
    """
    _, client = await alone(env)
    session = (await open_session(client)).number
    requests = [
        [id, None, "", number, serial, 1, serial - 1, command("incr", "n", value=serial)]
        for id, number, serial in ((7, session, 1), (9, session, 1), (5, session, 2), (6, 0, 3))
    ]
    client.connection.send(message("REQUESTS", "", requests=pack(requests)))
    got: list[tuple[int, str, object]] = []
    while len(got) < len(requests):
        responses = value_of((await client.connection.receive("RESPONSES"))["responses"])
        got += [
            (id, status, value_of(data) if status == "ok" else index) for id, index, status, data in responses
        ]
    if sorted(got) != (wanted := [(5, "ok", 3), (6, "invalid", 0), (7, "ok", 1), (9, "ok", 1)]):
        raise ExpectationFailed(f"the ids, statuses and results {wanted}", repr(got))
