"""The calls that each host makes through the blocking client.

The host's working directory holds the files `seeds` (the cluster's addresses), `records` (the results) and,
when the host should finish, `stop`.
"""

import asyncio
import json
import os
import time
import uuid
from collections.abc import Callable
from pathlib import Path

import casty
from stress.hosts.node import Notes, Read
from stress.hosts.records import TIMEOUTS

client = casty.connect_blocking(Path("seeds").read_text(encoding="utf-8").split(), cluster=Path.cwd().name)
notes = client.ref("notes/all", Notes)
notes.ask(Read(), timeout=TIMEOUTS["query"])  # starts the client before the host forks


def record(kind: str, **fields: object) -> None:
    """Append an event to the file `records`. A single system call keeps concurrent lines from interleaving."""
    with open("records", "ab", buffering=0) as file:
        file.write(
            json.dumps({"kind": kind, "pid": os.getpid(), "at": time.monotonic(), **fields}).encode() + b"\n"
        )


def is_over() -> bool:
    return Path("stop").exists()


def call(kind: str, note: str, before: str) -> None:
    """Make one call of the given kind. Reads must see `before`, the note of an `ask` that has
    already returned.
    """
    timeout = TIMEOUTS[kind]
    match kind:
        case "send":
            notes.send(note, timeout=timeout)
        case "ask":
            assert note in notes.ask(note, timeout=timeout)
        case "query":
            assert before in notes.ask(Read(), timeout=timeout)
        case "observe":
            assert before in next(notes.observe(Read(), timeout=timeout))
        case "lease":
            with client.lease("shared", timeout=timeout) as lease:
                record("enter", token=lease.token)
                time.sleep(0.01)
                record("leave", token=lease.token)
        case "timeout":
            try:
                with client.lease("taken", timeout=timeout):
                    raise AssertionError("the test holds this lease")
            except TimeoutError:
                pass


async def visit_async() -> None:
    """Write and observe a note from the caller's event loop."""
    note = uuid.uuid4().hex[:12]
    stored = await notes.ask_async(note, timeout=TIMEOUTS["ask"])
    assert stored.count(note) == 1
    assert note in await anext(notes.observe_async(Read(), timeout=TIMEOUTS["observe"]))


def visit(after_each: Callable[[], object] = tuple) -> None:
    """Make and record one call of each kind. `send` comes last, because some hosts exit right after a visit."""
    name = uuid.uuid4().hex[:12]
    for kind in TIMEOUTS:
        record("begin", call=kind, id=f"{kind} {name}")
        call(kind, f"{kind} {name}", f"ask {name}")
        record("end", id=f"{kind} {name}", sees_loop=asyncio._get_running_loop() is not None)
        after_each()
