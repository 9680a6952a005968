"""Runs an `ADAPTER client` process and validates each line of its output (spec/store.md)."""

from __future__ import annotations

import asyncio
import contextlib
import json
import math
import os
import signal
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, Final, NamedTuple, cast

from conformance.harness.node.process import last_words
from conformance.harness.timeout import input_timeout
from conformance.history.operation import OUTCOMES, Operation, request_of
from conformance.outcome import HarnessError
from conformance.store.network import address_of

ANSWER_SECONDS: Final = 3.0
GREETING_SECONDS: Final = 30.0
"""Both on a machine of ordinary speed."""

_GREETING: Final = '{"name": "mystore 1.2", "cas": true}'
_VALUES: Final[dict[str, tuple[Any, str]]] = {
    "get": (str | None, "a string or null"),
    "cas": (bool, "true or false"),
    "leader": (bool, "true or false"),
}
OPTIONAL: Final = ("leader", "snapshot", "transfer", "remove", "add")


class AdapterError(HarnessError):
    """The adapter breaks its contract. That says nothing about the store."""

    def __init__(self, rule: str, expected: str, got: str) -> None:
        super().__init__(f"the adapter breaks {rule} (spec/store.md): expected {expected}, got {got}")


class Greeting(NamedTuple):
    name: str
    caps: frozenset[str]
    """`cas` and the optional operations, if it has them."""


def environment_of(number: int, size: int, data: Path) -> dict[str, str]:
    """The environment of a node, and of its clients. No proxy could reach the sandbox."""
    return {name: value for name, value in os.environ.items() if not name.lower().endswith("_proxy")} | {
        "STORE_NODE": str(number),
        "STORE_ADDRESS": address_of(number),
        "STORE_ADDRESSES": ",".join(map(address_of, range(1, size + 1))),
        "STORE_DATA": str(data),
    }


def said(log: Path) -> str:
    """The end of a log, as a clause; empty if there is nothing."""
    lines = [line.strip()[:300] for line in last_words(log, 3) if line.strip()]
    return f"; its last output: {' | '.join(lines)}" if lines else ""


class AdapterClient:
    """Talks to one node. Its process starts when needed, and again after a late answer or lasting errors."""

    def __init__(
        self, command: Sequence[str], number: int, node: int, size: int, data: Path, log: Path, scale: float
    ) -> None:
        self.number = number
        self.node = node
        self.error = ""
        """Why the last request was not acknowledged."""
        self.asked_at = math.inf
        """When the open request was sent; infinite if no request is open."""
        self._command = [*command, "client"]
        self._environment = environment_of(node, size, data)
        self._log = log
        self._scale = scale
        self._failing_since = math.inf
        self._process: asyncio.subprocess.Process | None = None
        self._pipes: list[asyncio.BaseTransport] = []

    async def start(self) -> Greeting:
        """Starts the process. Raises AdapterError."""
        loop, seconds = asyncio.get_running_loop(), GREETING_SECONDS * self._scale
        with self._log.open("ab") as log:
            transport, protocol = await loop.subprocess_exec(
                lambda: asyncio.subprocess.SubprocessStreamProtocol(1 << 16, loop),
                *self._command,
                env=self._environment,
                stderr=log,
                start_new_session=True,
            )
        self._process = asyncio.subprocess.Process(transport, protocol, loop)
        self._pipes = [pipe for pipe in map(transport.get_pipe_transport, (0, 1)) if pipe is not None]
        expected = f"a greeting like {_GREETING}"
        try:
            line, fields = await self._read(expected, seconds)
        except TimeoutError:
            got = f"no line within {seconds:.0f} s (is the output flushed?){said(self._log)}"
            raise AdapterError("ADAPTER-2", expected, got) from None
        offered = fields.get("operations", [])
        known = [each for each in OPTIONAL if isinstance(offered, list) and each in offered]
        if not isinstance(offered, list) or len(known) != len(cast("list[object]", offered)):
            raise AdapterError("ADAPTER-4", f'"operations" with some of {json.dumps(OPTIONAL)}', line)
        if ("add" in known) != ("remove" in known):
            raise AdapterError("ADAPTER-4", '"operations" with both "add" and "remove", or neither', line)
        match fields:
            case {"name": str(name), "cas": bool(has_cas)} if name:
                return Greeting(name, frozenset(known + ["cas"] * has_cas))
            case _:
                raise AdapterError("ADAPTER-2", expected, line)

    async def ready(self) -> None:
        """Starts the process, unless it runs."""
        if self._process is None:
            await self.start()

    async def run(self, op: str, key: str, argument: Any, now: Callable[[], float]) -> Operation:
        """Sends one request for a key. Raises AdapterError."""
        called, returned, outcome, value = await self._exchange(request_of(op, key, argument), now)
        if op == "get" and outcome == "unknown":
            outcome = "failed"  # a read has no effect
        return Operation(self.number, op, key, argument, called, returned, outcome, value, f"n{self.node}")

    async def manage(self, op: str, node: int | None) -> bool:
        """Sends an optional operation. Returns whether it is ok; for `leader`, its value. Raises
        AdapterError."""
        *_, outcome, value = await self._exchange({"op": op} | ({"node": node} if node else {}), time.monotonic)
        return outcome == "ok" and value is not False

    async def _exchange(
        self, fields: dict[str, Any], now: Callable[[], float]
    ) -> tuple[float, float, str, Any]:
        """The times of the request and of its answer, the outcome, and the value."""
        await self.ready()
        assert self._process is not None and self._process.stdin is not None
        with contextlib.suppress(TimeoutError):  # a second answer would be taken for that of this request
            line, _ = await self._read("no output between requests", 0)
            raise AdapterError("ADAPTER-2", "one answer for each request", f"one more: {line}")
        op, request, called = fields["op"], json.dumps(fields), now()
        self._process.stdin.write(f"{request}\n".encode())
        self.asked_at = now()
        try:
            line, answer = await self._read(f"an answer to {request}", ANSWER_SECONDS * self._scale)
        except TimeoutError:
            line, answer = "", {"outcome": "unknown", "error": "no answer in time (is the output flushed?)"}
            await self.close()
        self.asked_at = math.inf
        returned, outcome, value = now(), answer.get("outcome"), None
        if outcome not in OUTCOMES:
            raise AdapterError("ADAPTER-2", f'"outcome": "ok", "failed" or "unknown" for {request}', line)
        if outcome == "ok" and op in _VALUES:
            kind, what = _VALUES[op]
            if not isinstance(value := answer.get("value", ...), kind):
                raise AdapterError("ADAPTER-2", f'"value": {what} for {request}', line)
        self.error = "" if outcome == "ok" else str(answer.get("error") or outcome)[:300]
        self._failing_since = min(self._failing_since, called) if self.error and line else math.inf
        if returned - self._failing_since > ANSWER_SECONDS * self._scale:
            await self.close()  # it may never connect again, or stay with a leader that is cut off
        return called, returned, str(outcome), value

    async def _read(self, expected: str, seconds: float) -> tuple[str, dict[str, object]]:
        """The next line for messages, and its fields. Raises TimeoutError and AdapterError."""
        assert self._process is not None and self._process.stdout is not None
        try:
            async with input_timeout(seconds):
                data = await self._process.stdout.readline()
        except ValueError:
            raise AdapterError("ADAPTER-2", expected, "a line of more than 64 KiB") from None
        if not data:
            raise AdapterError("ADAPTER-2", expected, f"the end of its output{said(self._log)}")
        line = f"the line {data.decode(errors='replace').strip()!r:.300}"
        with contextlib.suppress(ValueError, RecursionError):
            if isinstance(fields := json.loads(data), dict):
                return line, cast("dict[str, object]", fields)
        raise AdapterError("ADAPTER-2", f"{expected}, as one JSON object", line)

    async def close(self) -> None:
        """Kills the process and its children."""
        process, self._process, self._failing_since = self._process, None, math.inf
        if process is not None:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            for pipe in self._pipes:  # `wait` would also wait for each child that has them
                pipe.close()
            await process.wait()
