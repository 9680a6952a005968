"""Cases for `$kv` commands: the results of cas, incr and append (KV-6), and undecodable commands (KV-4)."""

from typing import Any
from zlib import crc32

from conformance.case import Harm, case
from conformance.cases.common.steps import expect_exit, expect_kv, expect_kv_error, follow_n2, start_single_node
from conformance.harness.env import CaseEnv
from conformance.harness.peer.scripted_cluster import command
from conformance.wire.message import Entry

INTEGER_MAX = 2**64 - 1
INTEGER_MIN = -(2**63)


@case("K-20", "KV-6", harm=Harm.SAFETY, stricter="state machine")
async def cas_compares_kind_and_value(env: CaseEnv) -> None:
    """The `cas` operation compares both type and value, and nil also matches a missing key.

    given: n1 leads a single-node cluster
    when: a client calls cas with an expected value of another type, with 0.0 for -0.0, and with nil for a
        missing key and for a key that holds nil
    expect: cas returns false if the types differ, and true if type and value match
    why: a node that treats true as 1 diverges from the others
    """
    _, client = await start_single_node(env)
    for current, expected, done in (
        (1, True, False),
        (1, 1.0, False),
        (True, 1, False),
        (0, False, False),
        ("1", b"1", False),
        ("", None, False),
        (None, 0, False),
        (1, 1, True),
        (1.5, 1.5, True),
        (b"\0", b"\0", True),
        (0.0, -0.0, True),
        (None, None, True),
        (2**63, 2**63, True),
    ):
        await expect_kv(client, None, "put", "k", value=current)
        await expect_kv(client, done, "cas", "k", expect=expected, value="swapped")
        await expect_kv(client, "swapped" if done else current, "get", "k")
    await expect_kv(client, True, "cas", "not there", expect=None, value=1)
    await expect_kv(client, False, "cas", "not there either", expect=0, value=1)
    await expect_kv(client, None, "get", "not there either")


@case("K-21", "KV-6", harm=Harm.SAFETY, stricter="state machine")
async def incr_adds_exactly(env: CaseEnv) -> None:
    """The `incr` operation returns an integer for two integers, otherwise a float, and rejects invalid sums.

    given: n1 leads a single-node cluster
    when: a client adds numbers near the 64-bit limits, floats to integers, integers to 0.0, and
        incompatible values such as 1 and an empty str
    expect: exact integers, and floats; bad_request and an unchanged value if the sum exceeds 64 bits or is NaN
    why: languages differ here: one wraps around, another rounds, a third uses larger integers
    """
    _, client = await start_single_node(env)
    sums: list[tuple[Any, Any, Any]] = [
        (None, 5, 5),
        (2**53, 1, 2**53 + 1),
        (INTEGER_MAX - 1, 1, INTEGER_MAX),
        (INTEGER_MIN + 1, -1, INTEGER_MIN),
        (1, 1.5, 2.5),
        (1, 1.0, 2.0),
        (0.5, 1, 1.5),
        (0.0, 5, 5.0),
        (1e308, 1e308, float("inf")),
    ]
    for current, by, total in sums:
        await expect_kv(client, None, "put", "n", value=current)
        await expect_kv(client, total, "incr", "n", value=by)
        await expect_kv(client, total, "get", "n")
    invalid_sums: list[tuple[Any, Any]] = [(INTEGER_MAX, 1), (INTEGER_MIN, -1), (float("inf"), float("-inf"))]
    for current, by in (*invalid_sums, (True, 1), (False, 1), ("1", 1), ("", 1)):
        await expect_kv(client, None, "put", "n", value=current)
        await expect_kv_error(client, "bad_request", {"op": "incr", "key": "n", "value": by})
        await expect_kv(client, current, "get", "n")
    await expect_kv(client, 7, "incr", "not there", value=7)


@case("K-22", "KV-6", harm=Harm.SAFETY, stricter="state machine")
async def lengths_count_code_points(env: CaseEnv) -> None:
    """The `append` operation returns the new length in code points. `delete` returns true for a nil value.

    given: n1 leads a single-node cluster
    when: a client appends characters of one to four bytes, puts nil under a key and deletes it twice, and puts
        NaN
    expect: append returns lengths in code points, not in bytes or UTF-16 units. The first delete returns true
        and the second false. Putting NaN gets bad_request
    why: results must be the same on every node
    """
    _, client = await start_single_node(env)
    length = 0
    for more in ("a", "ß", "☃", "𝄞", "", "e\u0301"):
        length += len(more)
        await expect_kv(client, length, "append", "t", value=more)
    await expect_kv(client, None, "put", "nil", value=None)
    await expect_kv(client, True, "delete", "nil")
    await expect_kv(client, False, "delete", "nil")
    await expect_kv_error(client, "bad_request", {"op": "put", "key": "nan", "value": float("nan")})
    if env.settings.expects("extensions"):  # only the extension type bigint can hold this number
        await expect_kv_error(client, "bad_request", {"op": "put", "key": "big", "value": 2**64})
    await expect_kv(client, None, "get", "nan")


@case("K-23", "KV-4", harm=Harm.SAFETY, stricter="state machine")
async def node_exits_on_undecodable_command(env: CaseEnv) -> None:
    """A node exits rather than apply a command that is not valid msgpack.

    given: n1 follows n2 and has such a command in its log, not yet committed
    when: n2 commits it
    expect: exit status 74
    why: if one node skips the command and another does not, their states differ
    """
    scripted, n2, _ = await follow_n2(env, [Entry(1, "command", b"\xc1")])
    n2.request(n2.append(1, (2, 1), commit=2))
    status = await scripted.node.exited(env.timeout)
    expect_exit(status, 74, "after a command that is not msgpack")


@case("K-29", "KV-4", "REQUEST-1", harm=Harm.SAFETY, capabilities=("replicas",))
async def node_exits_on_truncated_command(env: CaseEnv) -> None:
    """A node exits rather than apply a truncated application command.

    given: n1 follows n2 and has a put without its last byte
    when: n2 commits it
    expect: exit status 74
    why: applying part of a command would make the nodes' states diverge. K-23 does not test this path, because
        a node with a replicated store takes that case's command for a batch
    """
    scripted, n2, _ = await follow_n2(env, [Entry(1, "command", command()[:-1])])
    n2.request(n2.append(1, (2, 1), commit=2))
    expect_exit(await scripted.node.exited(env.timeout), 74, "after a value that is incomplete")


@case("K-24", "COMMIT-5", harm=Harm.SAFETY, capabilities=("introspect", "skip"))
async def only_the_named_entry_is_skipped(env: CaseEnv) -> None:
    """A node skips an unreadable command only if its settings give the command's index, term and checksum.

    given: n1 follows n2. It has a command that is not msgpack, followed by a valid one
    when: n1 runs four times: with no command to skip, with the wrong checksum, with the wrong term, and
        with the command correctly identified. Each time n2 commits both commands
    expect: exit status 74 three times; then the valid command is applied
    why: if one node skips the command and another does not, their states differ permanently
    """
    data = b"\xc1"
    scripted, n2, _ = await follow_n2(env, [Entry(1, "command", data), Entry(1, "command", command())])
    names = (f"2:1:{crc32(data) ^ 1:08x}", f"2:2:{crc32(data):08x}")
    for name in (None, *names):
        if name is not None:
            await scripted.rejoin(n2, environment={"CF_SKIP_ENTRY": name})
        n2.request(n2.append(1, (3, 1), commit=3))
        status = await scripted.node.exited(env.timeout)
        expect_exit(status, 74, f"with CF_SKIP_ENTRY={name}")
    await scripted.rejoin(n2, environment={"CF_SKIP_ENTRY": f"2:1:{crc32(data):08x}"})
    n2.request(n2.append(1, (3, 1), commit=3))
    await scripted.applied(3)
