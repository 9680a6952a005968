"""wire-dump shows what replicated actors write. It reads their bytes by the specification alone."""

from __future__ import annotations

import asyncio
import json
import re
from dataclasses import dataclass
from pathlib import Path
from random import Random
from typing import Any
from uuid import UUID

import pytest

from casty.cluster.system import parts_of
from casty.replicated.store import Batch, Run
from conformance.wire.describe import details
from conformance.wire.header import with_header
from conformance.wire.message import Entry, Message, encode, message
from conformance.wire.replicas import run_lines
from conformance.wire.value import Dataclass, pack
from tests.replicated.scripts import Context, Scripted, World, do, in_world
from tests.support import ROOT
from wire_dump.cli import main


@dataclass
class Hold:
    who: str
    seats: int = 1


def append(batch: bytes) -> Message:
    entry = Entry(1, "command", with_header([0, "$replicas", 0, 0, 0, 0], batch))
    fields = {"prev_log_index": 6, "prev_log_term": 1, "leader_commit": 6}
    return message("APPEND_ENTRIES_REQ", "n1", term=1, seq=1, entries=[entry], **fields)


async def reserve(self: Scripted, ctx: Context) -> int:
    self.value = 9
    self.rows.update({"a": Hold("ann"), -300: 1, UUID(int=1): 2})
    ctx.send_after(1, do(lambda self, ctx: [self.rows.pop(key) for key in list(self.rows)]))
    ctx.send_every(3600, do(lambda self, ctx: None))
    await ctx.ref("it/b").send(do(lambda self, ctx: 1 / 0))
    return 7


RUNS = """\
entry 7, run 1: session 2, serial 1; it/a, version none → 1.3
  notes = []
  value = 9
  rows = table 0
  table 0[-300] = 1
  table 0['a'] = Hold(who='ann', seats?=1)
  table 0[00000000-0000-0000-0000-000000000001] = 2
  timer 1.1 at TIME: Do
  repeating timer 1.2 at TIME: Do, interval 3,600,000 ms
  message 1.4 from it/a to it/b at TIME: Do
  reply 7
entry 7, run 2: message 1.4 from it/a to it/b; it/b, version none
  delete message 1.4 from it/a to it/b
  dead letter 1.4 from it/a to it/b at TIME: Do, error 'ZeroDivisionError: division by zero'
entry 7, run 3: timer 1.1; it/a, version 1.3 → 1.5
  delete table 0[-300]
  delete table 0['a']
  delete table 0[00000000-0000-0000-0000-000000000001]
  delete timer 1.1
entry 7, run 4: session 2, serial 2; it/a, version 1.5 → deleted
  delete all rows of it/a
  delete all timers of it/a
  reply nil
"""


@in_world
async def test_the_runs_of_a_leader_are_readable(world: World) -> None:
    """REPLICA-2, REPLICA-6, REPLICA-7, REPLICA-14: each kind of origin and of write. Damage raises nothing."""

    def setup(system: Any) -> None:
        system.register_type(Hold, "Hold")
        system.replicate("it", Scripted)

    await world.start(setup)
    runs: list[Run] = []
    leader = world.cluster.systems[await world.cluster.leader()]
    parts_of(leader).raft_host.applier.machines.actors.on_effect = runs.append
    await world.ask("it/a", do(reserve))
    await asyncio.sleep(2)
    await world.ask("it/a", do(lambda self, ctx: ctx.stop()))
    batch, random = Batch.of(runs, [run.encode() for run in runs]), Random(1)
    text = "".join(f"{line}\n" for line in run_lines(append(batch)))
    text = re.sub(r"[\w.]+:Do\(script=\d+\)", "Do", re.sub(r"\d{4}-\S+Z", "TIME", text))
    term = int.from_bytes((runs[0].record or b"")[:8])
    assert text == RUNS.replace(" 1.", f" {term}.").replace("session 2", f"session {runs[0].origin[0]!r}")
    for at in range(len(batch)):
        damaged = append(batch[:at] + random.randbytes(1) + batch[at + 1 :])
        assert all(line.isprintable() for line in (details(damaged), *run_lines(damaged)))


def shown(frame: Message, capsys: pytest.CaptureFixture[str], *options: str) -> str:
    assert main(["decode", encode(frame).encode().hex(), *options]) == 0
    return capsys.readouterr().out


def test_the_tool_counts_the_runs_and_lists_them_on_request(capsys: pytest.CaptureFixture[str]) -> None:
    vectors = json.loads((ROOT / "spec" / "vectors" / "replicas.json").read_text())["vectors"]
    [vector] = [each for each in vectors if each["id"] == "RUNS-VERSION"]
    frame = append(bytes.fromhex(vector["batches"][0]["data"]))
    assert "+1 entry 7 requests 7 (5 runs) commit=6" in shown(frame, capsys, "-d1")
    assert "entry 7, run 5: session 2, serial 2; not run\n" in shown(frame, capsys, "-d2")


PAY = pack(Dataclass("shop:Pay", {"card": "4111"}))
CALL, SHOWN = pack(["it/a", PAY, None]), "shop:Pay(card='4111')"
EXECUTE = {"op": "execute", "machine": "$replicas", "session": 3, "serial": 1, "command": CALL}
RELAY = {"op": "relay", "kind": "ask", "actor": "it", "node": None, "message": PAY, "context": None}
FRAMES = {
    "session=3 serial=1 it/a ←": message("ASK_REQ", "$log", id=1, message=EXECUTE),
    "query it/a ←": message("ASK_REQ", "$replicas", id=1, message={"op": "query", "command": CALL}),
    "id=5 session=3 serial=1 it/a ←": message(
        "REQUESTS", "", requests=pack([[5, None, "$replicas", 3, 1, 1, 0, CALL]])
    ),
    "id=5 query it/a ←": message("REQUESTS", "", requests=pack([[5, None, "$replicas", 0, 0, 0, 0, CALL]])),
    "relay ask it ←": message("ASK_REQ", "$actors", id=1, message=RELAY),
    "relayed from n2": message("ASK_RES", "", id=1, value={"node": "n2", "value": PAY}),
    "id=5 index=9 ok": message("RESPONSES", "", responses=pack([[5, 9, "ok", PAY]])),
}


@pytest.mark.parametrize("text", FRAMES)
def test_commands_and_responses_are_decoded_unless_they_are_redacted(
    text: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """REPLICA-1, SESSION-8, SESSION-9, CLIENT-5."""
    file = tmp_path / "frame"
    file.write_bytes(encode(FRAMES[text]).encode())
    assert main([str(file)]) == 0
    assert f"{text} {SHOWN}" in capsys.readouterr().out
    assert main([str(file), "--redact", "it/a.card"]) == 0
    said = capsys.readouterr().out
    assert FRAMES[text].kind in said
    assert "4111" not in said
