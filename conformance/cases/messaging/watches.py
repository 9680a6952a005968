"""Cases for `$actors`, through which nodes watch and find actors on each other (WATCH-1)."""

from typing import Any, Final

from conformance.case import Harm, case
from conformance.cases.common.steps import expect_exit, start_with_client
from conformance.harness.connection import Received
from conformance.harness.env import CaseEnv
from conformance.harness.peer.client import Client
from conformance.levels import Level
from conformance.outcome import ExpectationFailed
from conformance.wire.message import message

ACTORS: Final = ("actors",)


async def _spawn(client: Client, name: str | None, value: Any = None) -> Received:
    """Ask the `$probes` actor to spawn a test actor that holds `value`, and return the response."""
    return await client.ask("$probes", {"op": "spawn", "name": name, "value": value})


async def _spawn_probes(client: Client, *names: str) -> None:
    """Spawn one test actor ("probe") for each name, and require that to succeed."""
    for name in names:
        (await _spawn(client, name)).expect(value=name)


def _watch(client: Client, name: str) -> int:
    """Start watching the actor `name`, and return the id of the ask that is answered when it terminates."""
    return client.send_ask("$actors", {"op": "watch", "actor": name, "node": client.peer.node_id})


async def _expect_unanswered(client: Client, *ids: int) -> None:
    """Require that the node has not answered the asks with these ids, although it has answered a later one."""
    await client.connection.receive("ASK_RES", id=_watch(client, "nobody"))
    for id in ids:
        client.connection.inbox.expect_none("ASK_RES", id=id)


@case("M-37", "KV-10", level=Level.STRICT, capabilities=ACTORS, harm=Harm.PROTOCOL)
async def probes_are_spawned(env: CaseEnv) -> None:
    """`$probes` spawns named and anonymous probe actors.

    given: n1 is running
    when: a client spawns a probe with the name p and a value, and one without a name. Then it spawns another p
    expect: the first spawn returns the name p and the second a generated id, and both probes reply with their
        values. The second p gets ACTOR_FAILED, and the first keeps its value
    why: the cases for watches use these actors
    """
    _, client = await start_with_client(env)
    (await _spawn(client, "p", [1, {"a": None}])).expect(value="p")
    received = await _spawn(client, None, "x")
    if not isinstance(number := received.get("value"), str) or not number.startswith("@"):
        raise received.failure("the number of the probe, which begins with @", repr(number), "value")
    (await client.ask(number, {"op": "value"})).expect(value="x")
    (await _spawn(client, "p")).expect(code="ACTOR_FAILED")
    (await client.ask("p", {"op": "value"})).expect(value=[1, {"a": None}])


@case("M-33", "MSG-7", "MSG-11", "MSG-12", level=Level.STRICT, capabilities=ACTORS, harm=Harm.PROTOCOL)
async def lookup_finds_only_running_actors(env: CaseEnv) -> None:
    """Lookups find only running actors. An invalid name spawns nothing; a mistyped message stops nothing.

    given: n1 is running
    when: a client spawns probes with 128-character names of 255 and 256 bytes. It sends the first probe a
        message that is not a map, asks for its value and stops it, looking up both probes between steps
    expect: the first replies, and is found only while it runs; the second is never found
    why: other nodes rely on lookups to address their messages
    """
    _, client = await start_with_client(env)
    name = "é" * 127 + "p"
    too_long = "é" * 128
    await _expect_lookup(client, name, "a probe before its start", found=False)
    await _spawn_probes(client, name)
    await _spawn(client, too_long)
    await _expect_lookup(client, too_long, "a name of 256 bytes (MSG-11)", found=False)
    client.connection.send(message("ACTOR_MSG", name, message=7))
    if (received := await client.ask(name, {"op": "value"})).get("code") is not None:
        raise received.failure("a reply after a message that is not a map (MSG-12)", received["code"], "code")
    await _expect_lookup(client, name, "a probe that runs", found=True)
    await client.value(name, {"op": "stop"})
    await client.connection.receive("ASK_RES", id=_watch(client, name))
    await _expect_lookup(client, name, "a probe that has stopped", found=False)


async def _expect_lookup(client: Client, name: str, what: str, *, found: bool) -> None:
    """Look up the actor `name` and require the result `found`. `what` describes it in the failure message."""
    if await client.lookup(name) != found:
        raise ExpectationFailed(f"LOOKUP_RES with found={found} for {what}", f"found={not found}")


@case("M-21", "WATCH-1", level=Level.STRICT, capabilities=ACTORS, harm=Harm.LIVENESS)
async def watchers_are_notified_of_termination(env: CaseEnv) -> None:
    """A node notifies an actor's watchers when the actor stops or fails.

    given: the probes p and q on n1
    when: a client watches both probes and a missing actor, and a second client watches p. The first client
        stops p, makes q fail, and watches p again
    expect: unknown immediately for the missing actor; stopped for p and failed for q, as each terminates;
        then unknown for p. The other client also receives stopped
    why: a watcher would otherwise wait forever for an actor that is gone
    """
    scripted, client = await start_with_client(env)
    await _spawn_probes(client, "p", "q")
    asks = {name: _watch(client, name) for name in ("p", "q")}
    other = await scripted.client()
    shared = _watch(other, "p")
    await _expect_unanswered(client, *asks.values())
    for name, op, reason in (("p", "stop", "stopped"), ("q", "fail", "failed"), ("p", "", "unknown")):
        if op:
            client.send_ask(name, {"op": op})
        id = asks[name] if op else _watch(client, name)
        received = await client.connection.receive("ASK_RES", id=id)
        match received.get("value"):
            case [str(reported), str()] if reported == reason:
                pass
            case got:
                raise received.failure(f"[{reason!r}, text] for {name}", repr(got), "value")
    received = await other.connection.receive("ASK_RES", id=shared)
    match received.get("value"):
        case ["stopped", *_]:
            pass
        case value:
            raise received.failure("['stopped', text] for the other client", repr(value), "value")


@case("M-25", "MSG-3", level=Level.STRICT, capabilities=ACTORS, harm=Harm.LIVENESS)
async def asks_queued_for_a_stopped_actor_are_answered(env: CaseEnv) -> None:
    """If an actor stops, the asks in its mailbox are answered.

    given: the probe p on n1
    when: a client tells p to stop, and asks it three more times in the same write
    expect: nil for the first ask. ACTOR_STOPPED for the others, or ACTOR_NOT_FOUND if p has already stopped
        when they arrive
    why: without an answer, the client waits for its timeout, or forever
    """
    _, client = await start_with_client(env)
    await _spawn_probes(client, "p")
    ops = {client.next_id(): op for op in ("stop", "value", "value", "value")}
    client.connection.send(*(message("ASK_REQ", "p", id=id, message={"op": op}) for id, op in ops.items()))
    for _ in range(len(ops)):
        received = await client.connection.receive("ASK_RES")
        op = ops.pop(received["id"], "nothing")
        code = received.get("code")
        if code not in ((None,) if op == "stop" else ("ACTOR_STOPPED", "ACTOR_NOT_FOUND")):
            wanted = "a reply" if op == "stop" else "ACTOR_STOPPED (MSG-3)"
            raise received.failure(f"{wanted} to the op {op}", f"{code}", "code")


@case("M-23", "PEER-17", level=Level.STRICT, capabilities=ACTORS, harm=Harm.LIVENESS)
async def shutdown_is_announced(env: CaseEnv) -> None:
    """A node notifies its connected peers before it shuts down.

    given: a client is connected with n1
    when: n1 gets SIGTERM
    expect: a PEER_LIST with leaving true, before the connection closes
    why: peers can then redirect their work before the node disappears
    """
    scripted, client = await start_with_client(env)
    await client.connection.ping()
    status = await scripted.node.terminate(env.timeout)
    expect_exit(status, 0, "after SIGTERM (LAUNCH-4)")
    await client.connection.receive("PEER_LIST.peers", leaving=True)
