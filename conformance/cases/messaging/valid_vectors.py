"""The case that checks that a node echoes every recorded test value (golden vector) unchanged (VALUE-1)."""

from __future__ import annotations

import math
from dataclasses import replace

from conformance.case import Harm, case
from conformance.cases.common.vectors import start_vector_cluster, with_vector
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


@case("M-10", "VALUE-1", "VALUE-5", "VALUE-2", "PAYLOAD-6", harm=Harm.PROTOCOL)
async def echo_keeps_value_and_type(env: CaseEnv) -> None:
    """$echo replies with the same value and type, whatever msgpack format the value had.

    given: the node under test, n3, is a cluster member
    when: a client sends its `$echo` actor each value in the recorded test frames (golden vectors), 255 nested
        arrays, and refs to actors on n3, on its peer and on an unknown node
    expect: each reply equals the value. Dataclasses and enums get UNKNOWN_TYPE, because the node knows none
    why: values must survive a round trip between languages: 1 is not 1.0, and a tuple is not a list
    """
    scripted, _ = await start_vector_cluster(env)
    client = await scripted.client()
    for vector in valid("values-plain", "values-extensions"):
        assert vector.frame is not None
        if "VALUE-10" in vector.rules:  # only replicated actors get these values
            continue
        client.connection.send(replace(vector.frame, name=b"$echo"))
        if "PAYLOAD-6" in vector.rules:  # an ask would nest it one level too deep
            continue
        try:
            await _expect_echo(client, vector.frame)
        except ExpectationFailed as failure:
            raise with_vector(vector, failure) from None
    for nested in (b"\x91" * 254 + b"\x90", b"\x81\xa1k" * 254 + b"\x80", b"\xd5\x03\x91\xc0"):
        await client.connection.receive("ASK_RES", id=client.send_ask("$echo", Raw(nested)), code=None)
    for node_id in ("n3", "n2", "n9"):
        for name in ("$echo", "nobody"):
            received = await client.ask("$echo", Ref(node_id, name))
            if received.get("value") != Ref(node_id, name):
                raise received.failure(f"the ref {node_id}/{name} (VALUE-5)", summary(received.message))


async def _expect_echo(client: Client, frame: Frame) -> None:
    """Send the value in `frame` to the `$echo` actor, and require the same value back or a permitted error."""
    wanted = decode(frame)["message"]
    id = client.send_ask("$echo", Raw(frame.payload))
    received = await client.connection.receive("ASK_RES", id=id)
    if b"shop." in frame.payload:
        received.expect(code="UNKNOWN_TYPE")
        return
    if isinstance(wanted, Collection) and received.get("code") == "BAD_MESSAGE":  # VALUE-4
        return
    received.expect(code=None)
    got = received["value"]
    both_nan = all(isinstance(value, float) and math.isnan(value) for value in (wanted, got))
    if not both_nan and pack(got) != pack(wanted):
        raise received.failure(f"{wanted!r:.200}", f"{got!r:.200}", "value")
