"""The state machines of the nodes of `tools/churn.py`, and the journal of the commands that they were given."""

from __future__ import annotations

import json
import struct
from pathlib import Path
from typing import Any, Final, Protocol
from zlib import crc32

from casty import LogPosition, StateMachine


class Journal:
    """The index of the last command, and a checksum of all commands in their order.

    Each line has both and the command's id, or `restored`. It survives SIGKILL, because it is written at once.
    If two nodes have the same checksum at one index, they were given the same commands up to there.
    """

    HEAD: Final = struct.Struct(">QI")

    def __init__(self, path: Path) -> None:
        self._index = self._checksum = 0
        self._file = path.open("x", buffering=1, encoding="ascii")

    def add(self, index: int, command: str) -> None:
        self._index, self._checksum = index, crc32(command.encode(), self._checksum)
        self._file.write(f"{self._index} {self._checksum} {command}\n")

    def save(self) -> bytes:
        return self.HEAD.pack(self._index, self._checksum)

    def restore(self, data: bytes) -> None:
        self._index, self._checksum = self.HEAD.unpack(data)
        self._file.write(f"{self._index} {self._checksum} restored\n")


class State(Protocol):
    """Values by key, which commands change. `casty.cli.node.kv.KeyValue` is one."""

    def get(self, key: str) -> Any: ...
    def apply(self, command: dict[str, Any]) -> Any: ...
    def snapshot(self) -> bytes: ...
    def restore(self, data: bytes) -> None: ...


class Journaled(StateMachine[dict[str, Any], Any]):
    """A state machine that writes its commands to the journal. All of one node have the same journal.

    Its snapshots contain the place in the journal, so the nodes' journals differ if the snapshots of two state
    machines are not from the same index.
    """

    __slots__ = ("_journal", "state")

    def __init__(self, state: State, journal: Journal) -> None:
        self.state = state
        self._journal = journal

    def apply(self, command: dict[str, Any], at: LogPosition, /) -> Any:
        self._journal.add(at.index, command["id"])
        return self.state.apply(command)

    def snapshot(self) -> bytes:
        return self._journal.save() + self.state.snapshot()

    def restore(self, data: bytes, /) -> None:
        self._journal.restore(data[: Journal.HEAD.size])
        self.state.restore(data[Journal.HEAD.size :])


class Banks:
    """Banks by key. Each has five accounts, between which money moves, and counts the transfers.

    `incr` is a transfer and `get` reads all balances. Both return the number of transfers, so a bank must
    behave like a counter. If the total has changed, they return a text instead.
    """

    ACCOUNTS: Final = 5
    BALANCE: Final = 100
    """Of each account, in the beginning."""

    def __init__(self) -> None:
        self._banks: dict[str, list[int]] = {}
        """The number of transfers, and the balances."""

    def get(self, key: str) -> int | str | None:
        if key not in self._banks:
            return None
        count, *balances = self._banks[key]
        is_complete = sum(balances) == self.ACCOUNTS * self.BALANCE
        return count if is_complete else f"a total of {sum(balances)} after {count} transfers"

    def apply(self, command: dict[str, Any]) -> int | str | None:
        key = command["key"]
        if command["op"] == "incr":
            bank = self._banks.setdefault(key, [0, *[self.BALANCE] * self.ACCOUNTS])
            source, target, amount = command["transfer"]
            bank[0] += 1
            bank[1 + source] -= amount
            bank[1 + target] += amount
        return self.get(key)

    def snapshot(self) -> bytes:
        return json.dumps(self._banks).encode()

    def restore(self, data: bytes) -> None:
        self._banks = json.loads(data)
