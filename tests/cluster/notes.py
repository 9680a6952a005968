"""A state machine that lists its commands, and `Members`, which keeps the one of each node of a `Cluster`."""

from __future__ import annotations

import json
from typing import Any

from casty import DistributedActorSystem, StateMachine
from casty.types import LogPosition


class Notes(StateMachine[Any, Any]):
    """The result of a command is the command itself."""

    def __init__(self) -> None:
        self.lines: list[Any] = []
        self.times: list[float] = []

    def apply(self, command: Any, at: LogPosition) -> Any:
        self.lines.append(command)
        self.times.append(at.time)
        return command

    def snapshot(self) -> bytes:
        return json.dumps(self.lines).encode()

    def restore(self, data: bytes) -> None:
        self.lines = json.loads(data)


class Members(dict[str, Notes]):
    """A `setup` that gives each node a new machine with the name `notes`."""

    def __init__(self, kind: type[Notes] = Notes) -> None:
        self.kind = kind

    def __call__(self, system: DistributedActorSystem) -> None:
        self[str(system.node_id)] = notes = self.kind()
        system.replicate("notes", notes)
