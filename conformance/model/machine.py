"""The state that a log means: `$kv`, the time of the log and the sessions (spec/requests.md)."""

from __future__ import annotations

from dataclasses import dataclass, field
from functools import lru_cache
from typing import Any, Final, NamedTuple

from conformance.model.basics import Log, Violation, require_equal
from conformance.wire.header import split_header, value_of, with_header
from conformance.wire.msgpack_reader import PackedError
from conformance.wire.value import pack

SESSIONS: Final = "$sessions"

type Response = tuple[str, bytes]
"""Status and data (SESSION-3)."""


class Command(NamedTuple):
    """The header of a command (REQUEST-2), and the user's value."""

    time: int
    machine: str
    session: int
    serial: int
    first_open: int
    after: int
    value: Any


@lru_cache(maxsize=512)
def read_command(data: bytes) -> Command:
    """Raises `Violation` if the data is no command."""
    try:
        header, rest = split_header(data)
        time, machine, session, serial, first_open, after = header or (0, "", 0, 0, 0, 0)
        return Command(time, machine, session, serial, first_open, after, value_of(rest))
    except (ValueError, PackedError) as error:
        raise Violation("REQUEST-2", "a command that every member can read", got=str(error)) from None


class Limits(NamedTuple):
    """The limits of all sessions (SESSION-1). `idle` is in milliseconds, `size` in bytes."""

    sessions: int
    idle: int
    responses: int
    size: int


@dataclass(slots=True)
class Session:
    """One row of the table (SESSION-6)."""

    used: int
    last: int = 0
    first_open: int = 1
    stored: dict[int, Response] = field(default_factory=dict[int, Response])

    def forget(self, limits: Limits) -> None:
        """Drops responses, the oldest first (SESSION-5)."""
        for serial in list(self.stored):
            size = sum(len(data) for _, data in self.stored.values())
            if serial < self.first_open or len(self.stored) > limits.responses or size > limits.size:
                del self.stored[serial]


class Machine:
    """The state after a log."""

    def __init__(self, log: Log) -> None:
        self.values: dict[str, Any] = {}
        self.time = 0
        self.limits = Limits(0, 0, 0, 0)
        self.sessions: dict[int, Session] = {}
        """By their numbers, the least recently used first."""
        self.response: Response = ("ok", b"")
        """The response to the last command."""
        for index, entry in enumerate(log, 1):
            if entry.kind == "command":  # COMMIT-3
                self.response = self._apply(index, read_command(entry.data))

    def _apply(self, index: int, command: Command) -> Response:
        self.time = max(self.time, command.time)  # REQUEST-3
        if command.machine == SESSIONS:  # SESSION-1
            self.limits = Limits(*command.value)
            self.sessions[index] = Session(self.time)
            self._expire()
            return "ok", pack(index)
        if not command.session:
            return self._execute(command)
        self._expire()
        session = self.sessions.pop(command.session, None)
        if session is None:
            return "expired", b""
        self.sessions[command.session] = session  # SESSION-4: it is used, even if nothing is executed
        session.used, session.first_open = self.time, max(session.first_open, command.first_open)
        response: Response = ("early", b"")
        if command.serial <= session.last:  # a copy (SESSION-3)
            response = session.stored.get(command.serial, ("outdated", b""))
        elif command.after <= session.last:  # SESSION-2
            response = session.stored[command.serial] = self._execute(command)
            session.last = command.serial
        session.forget(self.limits)
        return response

    def _expire(self) -> None:
        """Ends sessions, the least recently used first (SESSION-4)."""
        for number, session in list(self.sessions.items()):
            if len(self.sessions) > self.limits.sessions or self.time - session.used > self.limits.idle:
                del self.sessions[number]

    def _execute(self, command: Command) -> Response:
        """KV-6, for commands that the state allows. The generator makes no others."""
        result: object = None
        match command.value if command.machine == "" else None:
            case {"op": "get", "key": str(key)}:
                result = self.values.get(key)
            case {"op": "put", "key": str(key), "value": value}:
                self.values[key] = value
            case {"op": "incr", "key": str(key), "value": int(value)}:
                result = self.values[key] = self.values.get(key, 0) + value
            case {"op": "append", "key": str(key), "value": str(value)}:
                self.values[key] = self.values.get(key, "") + value
                result = len(self.values[key])
            case {"op": "delete", "key": str(key)}:
                result = self.values.pop(key, None) is not None
            case _:
                pass  # KV-4: any other value changes nothing
        return "ok", pack(result)

    def dictionary(self) -> bytes:
        """The state of `$kv` (KV-5)."""
        return pack([[key, self.values[key]] for key in sorted(self.values)])

    def table(self) -> list[Any] | None:
        """The sessions as a snapshot has them (SESSION-6)."""
        rows = [
            [number, it.used, it.last, it.first_open, [[serial, *got] for serial, got in it.stored.items()]]
            for number, it in self.sessions.items()
        ]
        return [[*self.limits], rows] if rows else None

    def snapshot(self) -> bytes:
        """The data of a snapshot (REQUEST-5)."""
        state = self.dictionary()
        if not self.time and not self.sessions:
            return state
        return with_header([self.time, self.table(), [["", len(state)]]], state)

    def check_snapshot(self, data: bytes) -> None:
        """Raises `Violation` unless the node's snapshot holds this state."""
        try:
            header, rest = split_header(data)
            whole: list[Any] = header or [0, None, [["", len(rest)]]]
            time, table, sizes = whole
            states: dict[str, bytes] = {}
            for name, size in sizes:
                states[name], rest = rest[:size], rest[size:]
        except (ValueError, TypeError) as error:
            raise Violation("REQUEST-5", "a snapshot that can be read", got=str(error)) from None
        require_equal(time, self.time, "REQUEST-5", "the time of the log in its snapshot")
        require_equal(table, self.table(), "SESSION-6", "the sessions in its snapshot")
        require_equal(states.get("", pack([])), self.dictionary(), "KV-5", "$kv in its snapshot")
