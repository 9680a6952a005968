"""The case for `$topics`, through which nodes exchange subscriptions and published messages (TOPIC-1)."""

from typing import Final

from conformance.case import Harm, case
from conformance.cases.common.replicated_store import canonicalize
from conformance.cases.common.steps import start_n1
from conformance.harness.connection import Connection
from conformance.harness.env import CaseEnv
from conformance.harness.peer.peer import Peer
from conformance.levels import Level
from conformance.outcome import ExpectationFailed, Skip
from conformance.wire.message import message
from conformance.wire.value import pack

TOPICS: Final = "$topics"


def _send(connection: Connection, *operations: list[object]) -> None:
    connection.send(*(message("ACTOR_MSG", TOPICS, message=each) for each in operations))


async def _expect(peer: Peer, wanted: list[object], *, size: int) -> list[object]:
    """Require that the next operation in the node's stream has `size` items, and begins with `wanted`."""
    received = await peer.requests.receive("ACTOR_MSG")
    match received["message"]:
        case [*items] if len(items) == size and canonicalize(pack(items[: len(wanted)])) == pack(wanted):
            return items
        case other:
            raise received.failure(f"{size} items that begin with {wanted!r}", repr(other), "message")


@case("M-43", "TOPIC-2", "TOPIC-1", level=Level.STRICT, capabilities=("actors",), harm=Harm.PROTOCOL)
async def subscriber_gets_only_what_follows_live(env: CaseEnv) -> None:
    """A node lists its subscriptions, confirms a peer's, and then sends only what that peer subscribes to.

    given: the probe p on n1 subscribes to the topic t, and publishes its messages again on t/echo
    when: n2 opens a stream, and publishes 1 on t. It joins t/echo, sends a second sync, and publishes 2
    expect: open, the join of p, sync and live from n1. Then live for the second sync, and only 2 on t/echo
    why: a subscriber relies on every message after live, and on being told of any that it has missed
    """
    scripted, n2, _ = await start_n1(env)
    client = await scripted.client()
    (await client.ask("$probes", {"op": "spawn", "name": "p", "topic": "t"})).expect(value="p")
    if (await client.ask(TOPICS, ["probe"])).get("code") is not None:
        raise Skip("the node has no topics")
    await scripted.meet(n2)
    stream = await n2.dial(scripted.node.address, "n1", "actor")
    env.setup.end()
    probe = (await n2.requests.receive("ASK_REQ")).expect(message=["probe"])
    probe.connection.send(message("ASK_RES", TOPICS, id=probe["id"], value=None))
    await _expect(n2, ["open"], size=1)
    await _expect(n2, ["join", "t", "p"], size=3)
    _, number = await _expect(n2, ["sync"], size=2)
    _send(stream, ["open"], ["sync", 1], ["live", number, []], ["message", "t", pack(1)])
    await _expect(n2, ["live", 1], size=3)
    for _ in range(round(100 * env.timeout)):  # a slow node must not echo 1 only after the join
        if (await client.ask("p", {"op": "value"})).get("value") == 1:
            break
        await client.sleep(0.01)
    else:
        raise ExpectationFailed("the probe to get the message 1", "it has not", seconds=env.timeout)
    _send(stream, ["join", "t/echo", ""], ["sync", 2], ["message", "t", pack(2)])
    await _expect(n2, ["live", 2], size=3)
    await _expect(n2, ["message", "t/echo", pack(2)], size=3)
