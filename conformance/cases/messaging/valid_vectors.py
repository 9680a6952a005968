"""Cases that check that a node echoes every recorded test value (golden vector) unchanged (VALUE-1)."""

import math
from dataclasses import replace

from conformance.case import Harm, case
from conformance.cases.common.vectors import has_extension_value, start_vector_cluster, with_vector
from conformance.harness.env import CaseEnv
from conformance.harness.peer.client import Client
from conformance.harness.vectors import valid
from conformance.outcome import ExpectationFailed
from conformance.wire.describe import summary
from conformance.wire.extension import Collection
from conformance.wire.frame import Frame
from conformance.wire.message import decode
from conformance.wire.msgpack_writer import Raw
from conformance.wire.value import Ref, pack


@case("M-10", "VALUE-1", "VALUE-13", "PAYLOAD-6", harm=Harm.PROTOCOL)
async def echo_keeps_value_and_type(env: CaseEnv) -> None:
    """$echo replies with the same value and type, whatever msgpack format the value had.

    given: the node under test, n3, is a cluster member
    when: a client sends its `$echo` actor each value in the recorded test frames (golden vectors), and 255
        nested arrays and maps
    expect: each reply equals the value. A value that contains an extension value may be refused instead
    why: values must survive a round trip between languages: 1 is not 1.0, and a tuple is not a list
    """
    scripted, _ = await start_vector_cluster(env)
    client = await scripted.client()
    await _echo_vectors(client, may_refuse_extensions=True)
    for nested in (b"\x91" * 254 + b"\x90", b"\x81\xa1k" * 254 + b"\x80"):
        await client.connection.receive("ASK_RES", id=client.send_ask("$echo", Raw(nested)), code=None)


@case("M-40", "VALUE-1", "VALUE-5", "VALUE-2", harm=Harm.PROTOCOL, capabilities=("extensions",))
async def echo_accepts_extension_values(env: CaseEnv) -> None:
    """A node with the capability `extensions` accepts every valid extension value.

    given: the node under test, n3, is a cluster member
    when: a client sends its `$echo` actor each value in the recorded test frames (golden vectors), and refs to
        actors on n3, on its peer and on an unknown node
    expect: each reply equals the value. Dataclasses and enums get UNKNOWN_TYPE, because the node knows none
    why: applications in Python put tuples, dates and decimals into their messages
    """
    scripted, _ = await start_vector_cluster(env)
    client = await scripted.client()
    await _echo_vectors(client, may_refuse_extensions=False)
    for node_id in ("n3", "n2", "n9"):
        for name in ("$echo", "nobody"):
            received = await client.ask("$echo", Ref(node_id, name))
            if received.get("value") != Ref(node_id, name):
                raise received.failure(f"the ref {node_id}/{name} (VALUE-5)", summary(received.message))


async def _echo_vectors(client: Client, *, may_refuse_extensions: bool) -> None:
    """Send the value of each valid vector to `$echo`, as a message and as an ask, and check the replies."""
    for vector in valid("values-plain", "values-extensions"):
        assert vector.frame is not None
        if "VALUE-10" in vector.rules:  # a node need not read enum members by name (VALUE-4)
            continue
        client.connection.send(replace(vector.frame, name=b"$echo"))
        if "PAYLOAD-6" in vector.rules:  # an ask would nest it one level too deep
            continue
        may_refuse = may_refuse_extensions and has_extension_value(vector.frame.payload)
        try:
            await _expect_echo(client, vector.frame, may_refuse=may_refuse)
        except ExpectationFailed as failure:
            raise with_vector(vector, failure) from None


async def _expect_echo(client: Client, frame: Frame, *, may_refuse: bool) -> None:
    """Send the value in `frame` to the `$echo` actor, and require the same value back or a permitted error."""
    wanted = decode(frame)["message"]
    id = client.send_ask("$echo", Raw(frame.payload))
    received = await client.connection.receive("ASK_RES", id=id)
    is_optional = may_refuse or isinstance(wanted, Collection)  # VALUE-13, VALUE-4
    if is_optional and received.get("code") == "BAD_MESSAGE":
        return
    if b"shop." in frame.payload:
        received.expect(code="UNKNOWN_TYPE")
        return
    received.expect(code=None)
    got = received["value"]
    both_nan = all(isinstance(value, float) and math.isnan(value) for value in (wanted, got))
    if not both_nan and pack(got) != pack(wanted):
        raise received.failure(f"{wanted!r:.200}", f"{got!r:.200}", "value")
