"""wire-dump decodes the writes and requests of replicated actors, relying only on the specification."""

import asyncio
import json
import re
from dataclasses import dataclass
from random import Random
from typing import Any
from uuid import UUID

import pytest

from casty import ApplicationError, Job, JobContext
from casty.replicated.store.state_machine import Store
from casty.testing import Cluster
from conformance.harness.vectors import sessions
from conformance.wire.batch import Batch
from conformance.wire.describe import details
from conformance.wire.message import Entry, Message, encode, message
from conformance.wire.replicas import batch_lines
from conformance.wire.value import Dataclass, pack
from tests.conformance.valid_messages import valid
from tests.replicated.scripts import Context, Scripted, World, do
from tests.support import ROOT
from tests.tools.wire_dump.running import Tool


@dataclass
class Hold:
    who: str
    seats: int = 1


@dataclass
class Mail(Job[int]):
    to: str


async def send_mail(job: Mail, ctx: JobContext) -> int:
    if job.to != "ann":
        raise ApplicationError("no such user")
    if ctx.attempt == 1:
        ctx.report_progress("connecting")
        raise OSError("busy")
    return 1


def append(batch: bytes) -> Message:
    return valid("APPEND_ENTRIES_REQ", prev_log_index=6, entries=[Entry(5, "command", batch)], leader_commit=6)


async def reserve(self: Scripted, ctx: Context) -> int:
    self.value = 9
    self.rows.update({"a": Hold("ann"), -300: 1, UUID(int=1): 2})
    ctx.send_after(1, do(lambda self, ctx: [self.rows.pop(key) for key in list(self.rows)]))
    ctx.send_every(3600, do(lambda self, ctx: None))
    await ctx.ref("it/b").send(do(lambda self, ctx: 1 / 0))
    ctx.enqueue(Mail("ann"))
    ctx.enqueue(Mail("bob"))
    return 7


WRITES = {
    "actor it/a, version STAMP",
    "  value = 9",
    "  rows = table 0",
    "it/a table 0[-300] = 1",
    "it/a table 0['a'] = Hold(who='ann', seats?=1)",
    "it/a table 0[00000000-0000-0000-0000-000000000001] = 2",
    "timer STAMP of it/a at TIME: Do",
    "timer STAMP of it/a at TIME, every 3,600,000 ms: Do",
    "session ID: owner '', last sequence number 1, used at TIME",
    "replies of session ID up to sequence number 1",
    "  serial 1: ok 7",
    "delete message STAMP from it/a to it/b",
    "dead letter STAMP from it/a to it/b at TIME: Do, error 'ZeroDivisionError: division by zero'",
    "delete it/a table 0[-300]",
    "delete it/a table 0['a']",
    "delete it/a table 0[00000000-0000-0000-0000-000000000001]",
    "delete timer STAMP of it/a at TIME",
    "idempotency key 'k' of it/a until TIME: Do → ok 7",
    "index of it since STAMP: complete, forgotten none",
    "change STAMP of it: 'a' changed",
    "change STAMP of it: 'a' deleted",
    "delete change STAMP of it",
    "job STAMP of it/a in $jobs/Mail",
    "$jobs/Mail table 0[job STAMP]: Mail(to='ann') of it/a id=UUID, timeout 60,000 ms, max_attempts nil, "
    "max_crashes 20, key 'it/a'",
    "$jobs/Mail table 3[key 'it/a']: slots 0, next job STAMP, backlog 1",
    "$jobs/Mail table 4[key 'it/a', job STAMP]: waiting",
    "$jobs/Mail table 5[key 'it/a', count 2]: waiting",
    "progress of job STAMP = 'connecting'",
    "delete progress of job STAMP",
    "$jobs/Mail table 1[job STAMP]: paused, serial 1, attempts 1, problem 'OSError: busy'",
    "$jobs/Mail table 2[job STAMP]: waiting",
    "delete $jobs/Mail table 2[job STAMP]",
    "timer STAMP of $jobs/Mail at TIME: due job STAMP",
    "dead letter STAMP from it/a to $jobs/Mail at TIME: enqueue job STAMP Mail(to='bob') of it/a id=UUID, "
    "error 'no such user'",
    "delete all jobs of it/a",
    "delete all timers of it/a",
    "delete actor it/a",
    "delete replies of session ID up to sequence number 1",
}
PLACEHOLDERS = {
    "Do": r"[\w.]+:Do\(script=\d+\)",
    "UUID": r"(?<=id=)[0-9a-f-]{36}",
    "TIME": r"\d{4}-\S+Z",
    "STAMP": r"\d+\.\d+",
    "ID": "[0-9a-f]{8}…",
}


@pytest.mark.extended
@pytest.mark.usefixtures("failing_actors")
async def test_the_batches_of_a_leader_are_readable(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """[REPLICA-2, REPLICA-6, REPLICA-7, REPLICA-14, SESSION-10, JOB-3, CHANGES-1] No key is left undecoded."""
    batches: list[bytes] = []
    apply = Store.apply

    def record(store: Store, data: bytes, decoded: Any = None) -> bool:
        batches.append(data)
        return apply(store, data, decoded)

    def setup(system: Any) -> None:
        system.register_type(Hold, "Hold")
        system.register_type(Mail, "Mail")
        system.replicate("it", Scripted, changes=True)
        system.worker(Mail, send_mail)

    monkeypatch.setattr(Store, "apply", record)
    world = World(cluster)
    await world.start(setup)
    await world.client.ref("it/a", Scripted).ask(do(reserve), idempotency_key="k")
    await asyncio.sleep(2)
    await world.ask("it/a", do(lambda self, ctx: ctx.stop()))
    text = "\n".join(line for batch in batches for line in batch_lines(append(batch)))
    for name, pattern in PLACEHOLDERS.items():
        text = re.sub(pattern, name, text)
    assert text.startswith("entry 7: batch STAMP after none, at TIME\n")
    assert WRITES - {line.removeprefix("  ") for line in text.splitlines()} == set()
    assert "bin " not in text


def batch_of(id: str) -> bytes:
    vectors = json.loads((ROOT / "spec" / "vectors" / "replicas.json").read_text(encoding="utf-8"))["vectors"]
    [vector] = [each for each in vectors if each["id"] == id]
    return bytes.fromhex(vector["entries"][0]["data"])


def test_the_headers_of_commands_are_readable(tool: Tool) -> None:
    """[EXECUTE-1]"""
    commands, _ = sessions()
    opened, _, keyed = (tool(encode(append(data)).encode(), "-d3").out for data in commands[:3])
    assert "open session=61616161… capacity=2 time=1000 version=0" in opened
    assert "'value': 2} session=61616161… sequence=2 key='order-7' time=1000 version=0" in keyed


def test_the_keys_of_operators_and_deploys_are_readable() -> None:
    """[REPAIR-6, VALUE-11, ERASE-1, FORMAT-1]"""
    keys = {b"morder": pack([None, None, 3, 0]), b"nLine": pack([["a:Line", "b:Line"]]), b"w": pack([1, 9])}
    keys[b"$format"] = (5).to_bytes(8)
    assert list(batch_lines(append(Batch(b"", bytes(16), 0, [], keys).encode())))[1:] == [
        "  migration of order = [nil, nil, 3, 0]",
        "  name collisions of Line = [['a:Line', 'b:Line']]",
        "  last erasure = [1, 9]",
        "  store format = 5",
    ]


@pytest.mark.parametrize(
    ("id", "line"),
    [
        ("STORE-UNUSED", "entry 7: command {}"),
        ("STORE-STRICT", "entry 7: strict command {}"),
        ("STORE-RECOVERED", "entry 7: command {}, recovered from index 14"),
        ("STORE-RECOVERED-STRICT", "entry 7: strict command {}, recovered from index 14"),
    ],
)
def test_the_tool_decodes_a_command_in_each_form(id: str, line: str, tool: Tool) -> None:
    """[REQUEST-1, RESTORE-2]"""
    shown = tool("decode", encode(append(batch_of(id))).encode().hex(), "-d2").out
    assert line.format({"op": "put", "key": "a", "value": 1}) in shown
    assert "batches" not in shown


def test_the_tool_counts_the_writes_and_lists_them_on_request(tool: Tool) -> None:
    frame, jobs = (encode(append(batch_of(id))).encode().hex() for id in ("STORE-KINDS", "STORE-JOBS"))
    assert "+1 entry 7 batches 7 (2.9 after none, 20 writes) commit=6" in tool("decode", frame, "-d1").out
    lines = [line.strip() for line in tool("decode", frame, "-d2").out.splitlines()]
    assert "message 2.4 from event/x to payments at 1970-01-01T00:00:01.000Z: ['add', 5]" in lines
    assert "last token = 7" in lines
    assert "outcome of job 2.1: casty:Failed(job=shop:Charge(cents=250), error=shop:SoldOut('tea', left=0)" in (
        tool("decode", jobs, "-d2").out
    )


@pytest.mark.extended
@pytest.mark.parametrize("id", ["STORE-KINDS", "STORE-JOBS"])
def test_a_damaged_batch_raises_nothing(id: str) -> None:
    batch = batch_of(id)
    random = Random(1)
    for at in range(len(batch)):
        damaged = append(batch[:at] + random.randbytes(1) + batch[at + 1 :])
        assert all(line.isprintable() for line in (details(damaged), *batch_lines(damaged)))


def requests(kind: str, *item: object, session: bytes = b"") -> Message:
    return message("REQUESTS", "", requests=pack([kind, session, 3, [[5, *item]]]))


def queue_request(*fields: object) -> Message:
    return requests("message", 1, 0, "$jobs/shop:Pay", pack([*fields]), None, None, session=bytes(16))


def responses(data: bytes, status: str = "ok") -> Message:
    return message("RESPONSES", "", responses=pack([[5, status, data]]))


PAY = pack(Dataclass("shop:Pay", {"card": "4111"}))
CALL = ("it/a", PAY, None)
VERSION = (2).to_bytes(8) + (6).to_bytes(8)
CURSOR = bytes(24) + VERSION
ERROR = pack(Dataclass("casty:Error", {"value": ["shop:Refused", "no", [], {"card": "4111"}]}))
REPORT = pack(["report", VERSION, 1, "done", PAY])
FRAMES = {
    "message session=00000000… first_open=3 id=5 serial=4 after=2 it/a ← PAY key='k'": requests(
        "message", 4, 2, *CALL, "k", session=bytes(16)
    ),
    "query id=5 it/a ← PAY": requests("query", *CALL),
    "observe id=5 it/a ← PAY known=2.6": requests("observe", *CALL, VERSION),
    "id=5 ok PAY": responses(PAY),
    "id=5 ok PAY version=2.6": responses(pack([VERSION, PAY])),
    "id=5 ok PAY version=00000000…": responses(pack([b"#" + VERSION, PAY])),
    "changes id=5 it ← PAY after=2.6 up_to_date": requests("changes", "it", PAY, None, CURSOR, True),
    "id=5 ok changes ['a': ok PAY, 'b': deleted] after=2.6 up_to_date": responses(
        pack([[[CURSOR, "a", "ok", PAY], [CURSOR, "b", "deleted", b""]], CURSOR, True])
    ),
    "id=5 rejected shop:Refused('no', card='4111')": responses(pack(["Refused", "no", ERROR]), "rejected"),
    "ACTOR_FAILED error=shop:Refused('no', card='4111')": message(
        "ASK_RES", "", id=5, code="ACTOR_FAILED", error=ERROR
    ),
    "$jobs/shop:Pay ← report job 2.6 serial=1 done PAY": requests(
        "message", 1, 0, "$jobs/shop:Pay", REPORT, None, None, session=bytes(16)
    ),
    "← progress [job 2.6 serial=1 PAY]": queue_request("progress", [VERSION, 1, PAY]),
    "← heartbeat [job 2.6 serial=1]": requests(
        "heartbeat", "$jobs/shop:Pay", pack(["heartbeat", [VERSION, 1]])
    ),
    "← take 9 concurrency_per_key=1 rate_limit=nil heartbeat_timeout=15": queue_request("take", 9, 1, None, 15),
    "serial=1 retry after 2,500 ms": queue_request("report", VERSION, 1, "retry", (2500).to_bytes(8)),
    "progress=PAY]": responses(pack([[VERSION, 2, 1, bytes(16), "it/a", PAY, None, 1000, PAY]])),
    "id=5 ok [job 2.6 serial=2 attempt=1 PAY of it/a id=00000000-0000-8000-8000-000000000000]": responses(
        pack([[VERSION, 2, 1, bytes(16), "it/a", PAY, None, 1000]])
    ),
}


@pytest.mark.parametrize("text", FRAMES)
def test_requests_and_responses_are_decoded_unless_they_are_redacted(text: str, tool: Tool) -> None:
    """[REPLICA-1, REPLICA-11, SESSION-8, VALUE-9, JOB-1, CHANGES-2]"""
    frame = encode(FRAMES[text]).encode()
    plain = tool(frame)
    hidden = tool(frame, "--redact", "it/a.card", "-d3")
    assert (plain.status, hidden.status) == (0, 0)
    assert text.replace("PAY", "shop:Pay(card='4111')") in plain.out
    assert FRAMES[text].kind in hidden.out
    assert "4111" not in hidden.out
