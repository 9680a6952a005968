"""Tests that wire-dump escapes control characters from a hostile trace, and fits summaries in 80 columns."""

import json
import re
from pathlib import Path

import pytest

from tests.tools.wire_dump.running import Tool

TRACE = Path(__file__).parent / "data" / "trace.jsonl"
HOSTILE = "\x1b[2J\x1b[8m\x1b]0;x\x07\x9b2J\x7f\r\u202e"
OWN_COLOUR = re.compile(r"\x1b\[(0|2|3[1-6])m")
TEXT_FIELDS = ("node", "mark", "text", "dialler", "listener", "lane", "from", "to", "detail", "how", "problem")


def hostile_trace() -> bytes:
    """Return a trace with control characters in every text field, and at the start of strings in its frames."""
    header, *lines = TRACE.read_text(encoding="utf-8").splitlines()
    records = [json.loads(line) for line in lines[:60]]
    last = {"t": records[-1]["t"], "conn": 4, "from": "n1"}
    records.append(last | {"event": "raw", "to": "n3", "bytes": b"\x1b[2J".hex(), "problem": "junk"})
    records.append(last | {"event": "closed", "how": "reset"})
    for record in records:
        for name in TEXT_FIELDS:
            if isinstance(record.get(name), str):
                record[name] += HOSTILE
        if "bytes" in record:
            data = bytes.fromhex(record["bytes"])
            for word in (b"casty", b"actor", b"127.0"):
                data = data.replace(word, "\x1bc\x9bJ".encode())
            record["bytes"] = data.hex()
    return "".join(f"{line}\n" for line in [header, *map(json.dumps, records)]).encode()


@pytest.mark.parametrize(
    "command",
    [
        "FILE -d4 --color never",
        "FILE -d4 --color always",
        "FILE -d4 -o json",
        "FILE -o fields=src,dst,name,cluster",
        "follow FILE",
        "follow FILE 4",
        "stats FILE",
        "stats FILE -o json",
        "check FILE",
        "check FILE -o json",
        "replay FILE --from nobody --to 127.0.0.1:1",
    ],
)
def test_control_characters_from_a_trace_are_shown_escaped(command: str, tool: Tool) -> None:
    result = tool(*(hostile_trace() if word == "FILE" else word for word in command.split()))
    output = result.out + result.err
    assert r"\x1b" in output or r"\u001b" in output, output
    if "--color always" in command:
        output = OWN_COLOUR.sub("", output)
    assert {c for c in output if not c.isprintable()} <= {"\n", "\t"}


@pytest.mark.parametrize("command", ["--help", "stats", "follow", "check"])
def test_help_and_summaries_fit_80_columns(command: str, tool: Tool, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLUMNS", "80")
    assert max(map(len, tool(command, TRACE).lines)) <= 80
