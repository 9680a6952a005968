"""Cases for tables, the values that travel by columns, and for their announcement (VALUE-14, VALUE-15)."""

import datetime

from conformance._protocol import EXT_NAMES, EXT_RAW, EXT_SHARED, EXT_TABLE
from conformance.case import Harm, case
from conformance.cases.common.steps import FENCE_PING_ID, start_with_client
from conformance.cases.common.vectors import with_vector
from conformance.harness.connection import Received
from conformance.harness.env import CaseEnv
from conformance.harness.peer.client import Client
from conformance.harness.vectors import invalid, valid
from conformance.outcome import ExpectationFailed
from conformance.wire.describe import summary
from conformance.wire.message import decode
from conformance.wire.msgpack_reader import read
from conformance.wire.msgpack_writer import Ext, Raw
from conformance.wire.value import pack

ROWS = 100


@case("M-41", "VALUE-15", harm=Harm.PROTOCOL)
async def tables_are_sent_only_if_announced(env: CaseEnv) -> None:
    """A peer whose hello does not announce tables gets every value in its plain form.

    given: n1 is running
    when: a client without `tables` in its hello asks $echo with long lists of maps, of tuples and of dates. If
        n1 announces tables, the client also sends it a table
    expect: each reply equals the value and contains no table. A node without the capability `extensions` may
        refuse the values that need it
    why: a node that was written before tables existed would refuse the reply
    """
    _, client = await start_with_client(env)
    days = [datetime.date(2024, 1, 1) + datetime.timedelta(number) for number in range(ROWS)]
    maps = [{"id": number, "name": "tea"} for number in range(ROWS)]
    _expect_plain(await client.ask("$echo", maps), maps)
    for value in ([(number, "tea") for number in range(ROWS)], [{"day": day} for day in days], {"days": days}):
        received = await client.ask("$echo", value)
        if env.settings.expects("extensions") or received.get("code") != "BAD_MESSAGE":
            _expect_plain(received, value)
    if _announces_tables(client):
        column = ["list", [ROWS], ["date", [day.isoformat() for day in days]]]
        _expect_plain(await client.ask("$echo", Ext(EXT_TABLE, [bytes(ROWS), column])), days)


@case("M-42", "VALUE-14", "VALUE-15", harm=Harm.PROTOCOL, capabilities=("extensions",))
async def announced_tables_are_read(env: CaseEnv) -> None:
    """A node that announces tables reads each one as its plain value, and refuses invalid ones.

    given: n1 is running
    when: a client that announces tables asks $echo with the vectors in the file values-tables. If n1 announces
        tables too, the client also sends the invalid vectors in the file tables
    expect: each reply equals the plain value, or is UNKNOWN_TYPE if the value names a type. A node that does
        not announce tables may answer BAD_MESSAGE instead. Invalid tables are refused, and the connection stays
        open
    why: after the announcement, a peer may send any list as a table. A table of a few bytes can claim billions
        of rows, so a node must check it before it builds them
    """
    scripted = await env.scripted()
    peer = env.peer("n9", member=False)
    peer.reads_tables = True
    client = Client(peer, await peer.dial(scripted.node.address, "n1", "actor"))
    is_announced = _announces_tables(client)
    for vector in valid("values-tables"):
        frame = vector.frame
        assert frame is not None
        received = await client.ask("$echo", Raw(frame.payload))
        if not is_announced and received.get("code") == "BAD_MESSAGE":
            continue
        try:
            if b"shop." in frame.payload:
                received.expect(code="UNKNOWN_TYPE")
            else:
                _expect_value(received, decode(frame)["message"])
        except ExpectationFailed as failure:
            raise with_vector(vector, failure) from None
    if is_announced:
        await _expect_invalid_tables_refused(client)
    else:
        env.note("the node does not announce tables, which are optional (VALUE-15)")


async def _expect_invalid_tables_refused(client: Client) -> None:
    for vector in invalid("tables"):
        frame = vector.frame
        assert frame is not None
        if frame.kind != "ASK_REQ":
            continue
        [value] = [value for key, value in read(frame.payload).pairs if key.value == "message"]
        id = client.send_ask("$echo", Raw(frame.payload[value.start : value.end]), detail="malformed")
        received = await client.connection.receive("ASK_RES", id=id)
        codes = vector.codes | {"UNKNOWN_TYPE"} if b"shop." in frame.payload else vector.codes
        if received.get("code") not in codes:
            wanted = f"an ASK_RES with {' or '.join(sorted(codes))}"
            raise with_vector(vector, received.failure(wanted, summary(received.message)))
    await client.connection.ping(FENCE_PING_ID)


def _announces_tables(client: Client) -> bool:
    hello = client.connection.hello
    return hello is not None and hello.get("tables") is True


def _expect_value(received: Received, wanted: object) -> None:
    received.expect(code=None)
    if pack(received["value"]) != pack(wanted):
        raise received.failure(f"{wanted!r:.200}", f"{received['value']!r:.200}", "value")


def _expect_plain(received: Received, wanted: object) -> None:
    """Require a reply with the value `wanted`, whose bytes contain neither a table nor a shared object."""
    _expect_value(received, wanted)
    payload = received.frame.payload
    nodes = [read(payload)]
    while nodes:
        node = nodes.pop()
        nodes += node.children
        if node.kind != "ext" or node.code in EXT_RAW or node.code not in EXT_NAMES:
            continue
        if node.code in (EXT_TABLE, EXT_SHARED):
            expected = "a plain value, because the client's hello does not announce tables"
            raise received.failure(expected, f"the extension value {EXT_NAMES[node.code]}", "value")
        nodes.append(read(payload, node.body_start, node.end))
