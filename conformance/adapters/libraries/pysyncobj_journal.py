#!/usr/bin/env python3
"""Library adapter for PySyncObj with a journal and without snapshots (spec/library.md).

PySyncObj has no storage interface, so it writes real files in a temporary directory. Whenever a request changes
them, the adapter reports a copy of all files as one synced write, ahead of the request's other effects. A crash
therefore resembles `kill -9` between two requests. This adapter cannot detect a missing or late sync.

Half of the trials send entries in small batches. The option `--large-batches` keeps the default size in all of
them, which avoids two known bugs of version 0.3.17 (see ../../LIBRARIES.md).
"""

import argparse
import ast
import json
import pickle
import random
import sys
from collections.abc import Sequence
from importlib import import_module, metadata
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final

# PySyncObj has no type annotations.
syncobj: Any = import_module("pysyncobj.syncobj")
transport: Any = import_module("pysyncobj.transport")

type Json = dict[str, Any]

CLOCK_STEP_SECONDS: Final = 0.11
"""Slightly more than the heartbeat interval, so that one step makes a leader send heartbeats."""
SMALL_BATCH_BYTES: Final = 40
"""A limit that puts two or three entries in a message. Under a lower one, the library would split entries."""
LARGE_BATCH_BYTES: Final = 2**16
"""The library's default limit on the entries in a message, which no trial reaches."""
NEVER: Final = 10**9
"""A number of entries or seconds that no trial reaches."""
REGULAR_COMMAND: Final = 0
"""The first byte of a log entry that holds a call to a replicated method."""


class Transport(transport.Transport):  # type: ignore[misc]  # the base class is untyped
    """A PySyncObj transport that hands each outgoing message to the suite instead of sending it."""

    def __init__(self, effects: list[Json]) -> None:
        transport.Transport.__init__(self, None, None, None)
        self._effects = effects

    def send(self, node: Any, message: Json) -> bool:
        # Messages contain bytes and tuples, which survive `repr` but not JSON.
        self._effects.append({"send": repr(message), "to": node.id, "text": describe(message)})
        return True


class StateMachine(syncobj.SyncObj):  # type: ignore[misc]  # the base class is untyped
    """A PySyncObj replicated object that only reports each applied command to the suite."""

    effects: list[Json]

    @syncobj.replicated  # type: ignore[untyped-decorator]  # PySyncObj is untyped
    def execute(self: Any, command: str) -> None:
        self.effects.append({"apply": command, "index": self.raftLastApplied + 1})


class Node:
    """One PySyncObj node with a fake clock and network. It starts with the files in the suite's `request`."""

    def __init__(self, request: Json, batch_limits: Sequence[int]) -> None:
        self._directory = TemporaryDirectory()
        self._folder = Path(self._directory.name)
        self._saved_files: dict[str, str] = request["records"][-1] if request["records"] else {}
        for name, content in self._saved_files.items():
            (self._folder / name).write_bytes(bytes.fromhex(content))

        # The library reads the time through this one function, and draws its timeouts from `random`.
        self._now = 0.0
        syncobj.monotonicTime = lambda: self._now
        random.seed(request["seed"])

        settings = syncobj.SyncObjConf(
            autoTick=False,  # no background thread: the library runs only inside `doTick`
            journalFile=str(self._folder / "journal"),
            appendEntriesBatchSizeBytes=random.Random(request["seed"]).choice(batch_limits),
            logCompactionMinEntries=NEVER,
            logCompactionMinTime=NEVER,
            commandsWaitLeader=False,
        )
        # The library iterates over sets of nodes. With integer ids, every process does so in the same order.
        own_id = request["node"]
        peers = [syncobj.Node(number) for number in range(1, request["size"] + 1) if number != own_id]
        self._effects: list[Json] = []
        self._transport: Any = Transport(self._effects)
        self._machine: Any = StateMachine(syncobj.Node(own_id), peers, settings, transport=self._transport)
        self._machine.effects = self._effects
        for peer in peers:
            self._transport._onNodeConnected(peer)

    def handle(self, request: Json) -> Json:
        """Carry out the suite's request, and return what the node did and its term, vote, role and log."""
        match request["op"]:
            case "start":
                pass
            case "timeout":
                while not self._effects:
                    self._now += CLOCK_STEP_SECONDS
                    self._machine.doTick()
            case "receive":
                message = ast.literal_eval(request["message"])
                self._transport._onMessageReceived(syncobj.Node(request["from"]), message)
            case "propose":
                self._machine.execute(request["command"])
            case unknown:
                raise ValueError(f"unknown op {unknown!r}")
        self._machine.doTick()

        effects = self._save_files() + self._effects
        self._effects.clear()
        # The library has no public accessor for its log or its vote.
        log = self._machine._SyncObj__raftLog[:]
        return {
            "effects": effects,
            "term": self._machine.raftCurrentTerm,
            "vote": self._machine._SyncObj__votedForNodeId or 0,
            "leads": self._machine._isLeader(),
            "first": log[0][1],
            "log": [[term, decode_command(data)] for data, _index, term in log],
        }

    def close(self) -> None:
        """Stop the instance and delete its files."""
        self._machine.destroy()
        self._directory.cleanup()

    def _save_files(self) -> list[Json]:
        """Return a write and a sync that copy the library's files to the simulated disk, or [] if unchanged."""
        files = {path.name: path.read_bytes().hex() for path in self._folder.iterdir()}
        if files == self._saved_files:
            return []
        self._saved_files = files
        return [{"write": files}, {"sync": True}]


def decode_command(data: bytes) -> str:
    """Return the command in a log entry, or an empty string for the library's own entries."""
    if data[0] != REGULAR_COMMAND:
        return ""
    _method, arguments = pickle.loads(data[1:])
    return str(arguments[0])


def describe(message: Json) -> str:
    """Return the text that stands for a message in the suite's reports. Entries appear as index@term."""
    fields = dict(message)
    kind = fields.pop("type")
    if "entries" in fields:
        fields["entries"] = "[" + " ".join(f"{index}@{term}" for _data, index, term in fields["entries"]) + "]"
    return " ".join([kind, *(f"{name}={value}" for name, value in fields.items())])


def main() -> None:
    """Print the adapter's name and features, then answer the suite's requests until standard input closes."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--large-batches", action="store_true", help="use only the default batch size")
    batch_limits = [SMALL_BATCH_BYTES, LARGE_BATCH_BYTES]
    if parser.parse_args().large_batches:
        batch_limits = [LARGE_BATCH_BYTES]

    # The library sends all messages to a peer over one TCP connection, and relies on their order.
    greeting = {"name": f"PySyncObj {metadata.version('pysyncobj')}", "ordered": True}
    print(json.dumps(greeting), flush=True)
    node: Node | None = None
    for line in sys.stdin:
        request = json.loads(line)
        if request["op"] == "start":
            if node is not None:
                node.close()
            node = Node(request, batch_limits)
        assert node is not None, "the first request must be start"
        print(json.dumps(node.handle(request)), flush=True)


if __name__ == "__main__":
    main()
