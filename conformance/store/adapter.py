"""Runs an `ADAPTER client` process and validates each line of its output (spec/store.md)."""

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

from conformance.harness.node.pipes import describe_missing_line
from conformance.harness.node.process import log_suffix
from conformance.harness.timeout import input_timeout
from conformance.history.operation import OUTCOMES, Operation, request_of
from conformance.outcome import HarnessError
from conformance.store.network import address_of

ANSWER_SECONDS: Final = 3.0
"""How long an adapter has to answer a request on a typical machine."""
GREETING_SECONDS: Final = 30.0
"""How long an adapter has to start and print its greeting on a typical machine."""

_GREETING: Final = '{"name": "mystore 1.2", "cas": true}'
_VALUES: Final[dict[str, tuple[Any, str]]] = {
    "get": (str | None, "a string or null"),
    "cas": (bool, "true or false"),
    "leader": (bool, "true or false"),
}
OPTIONAL: Final = ("leader", "snapshot", "transfer", "remove", "add")


class AdapterError(HarnessError):
    """The adapter broke its contract (spec/store.md), so the case gives no verdict on the store."""

    def __init__(self, rule: str, expected: str, got: str) -> None:
        super().__init__(f"the adapter breaks {rule} (spec/store.md): expected {expected}, got {got}")


class Greeting(NamedTuple):
    """The first line that an adapter's client prints: the name of the store and what it supports."""

    name: str
    caps: frozenset[str]
    """The supported operations among `cas` and those in `OPTIONAL`."""


def environment_of(number: int, size: int, data: Path) -> dict[str, str]:
    """Return the environment variables for node `number` of a cluster of `size` nodes, and for its clients.

    `data` is the node's data directory. Proxy settings are removed, because the sandbox cannot reach a proxy.
    """
    return {name: value for name, value in os.environ.items() if not name.lower().endswith("_proxy")} | {
        "STORE_NODE": str(number),
        "STORE_ADDRESS": address_of(number),
        "STORE_ADDRESSES": ",".join(map(address_of, range(1, size + 1))),
        "STORE_DATA": str(data),
    }


class AdapterClient:
    """An `ADAPTER client` process that sends requests to one node of the store.

    The process starts on first use. It is restarted after a request times out or after persistent errors.
    """

    def __init__(
        self, command: Sequence[str], number: int, node: int, size: int, data: Path, log: Path, scale: float
    ) -> None:
        self.number = number
        self.node = node
        self.error = ""
        """Why the last request failed, or an empty string if it succeeded."""
        self.asked_at = math.inf
        """When the request in flight was sent, or infinity if there is none."""
        self._command = [*command, "client"]
        self._environment = environment_of(node, size, data)
        self._log = log
        self._scale = scale
        self._failing_since = math.inf
        self._process: asyncio.subprocess.Process | None = None
        self._pipes: list[asyncio.BaseTransport] = []

    async def start(self) -> Greeting:
        """Start the client process and return its greeting.

        Raises:
            AdapterError: The greeting is invalid or does not arrive in time.
        """
        loop = asyncio.get_running_loop()
        seconds = GREETING_SECONDS * self._scale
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
            assert self._process.stdout is not None
            got = await describe_missing_line(self._process.stdout) + log_suffix(self._log)
            raise AdapterError("ADAPTER-2", f"{expected} within {seconds:.1f} s", got) from None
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
        """Start the client process unless it is already running."""
        if self._process is None:
            await self.start()

    async def run(self, op: str, key: str, argument: Any, now: Callable[[], float]) -> Operation:
        """Send a `get`, `put` or `cas` request, and return it with its outcome as a history entry.

        Args:
            op: The name of the operation.
            key: The key to read or write.
            argument: The value for `put`, the pair (expected, new) for `cas`, or None for `get`.
            now: The clock that timestamps the history, in seconds.

        Raises:
            AdapterError: The adapter's answer breaks its contract.
        """
        called, returned, outcome, value = await self._exchange(request_of(op, key, argument), now)
        if op == "get" and outcome == "unknown":
            outcome = "failed"  # a read has no effect
        node = f"n{self.node}"
        return Operation(
            self.number, op, key, argument, called, returned, outcome, value, node, error=self.error
        )

    async def manage(self, op: str, node: int | None) -> bool:
        """Send an administrative request, one of `OPTIONAL`, that may refer to the node numbered `node`.

        Returns:
            Whether the request succeeded. For `leader`, whether this client's node is the leader.

        Raises:
            AdapterError: The adapter's answer breaks its contract.
        """
        *_, outcome, value = await self._exchange({"op": op} | ({"node": node} if node else {}), time.monotonic)
        return outcome == "ok" and value is not False

    async def _exchange(
        self, fields: dict[str, Any], now: Callable[[], float]
    ) -> tuple[float, float, str, Any]:
        """Send one request, and return its call time, return time, outcome and result value."""
        await self.ready()
        assert self._process is not None and self._process.stdin is not None
        with contextlib.suppress(TimeoutError):  # a stray line would be mistaken for the answer
            line, _ = await self._read("no output between requests", 0)
            raise AdapterError("ADAPTER-2", "one answer for each request", f"one more: {line}")
        op = fields["op"]
        request = json.dumps(fields)
        called = now()
        self._process.stdin.write(f"{request}\n".encode())
        self.asked_at = now()
        try:
            line, answer = await self._read(f"an answer to {request}", ANSWER_SECONDS * self._scale)
        except TimeoutError:
            line = ""
            answer = {"outcome": "unknown", "error": "no answer in time (is the output flushed?)"}
            await self.close()
        self.asked_at = math.inf
        returned = now()
        outcome = answer.get("outcome")
        value = None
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
        """Read one line of JSON, and return a description of it for error messages along with its fields.

        Raises:
            TimeoutError: No line arrived within `seconds`.
            AdapterError: The output ended, or the line is not a JSON object. The message quotes `expected`.
        """
        assert self._process is not None and self._process.stdout is not None
        try:
            async with input_timeout(seconds):
                data = await self._process.stdout.readline()
        except ValueError:
            raise AdapterError("ADAPTER-2", expected, "a line of more than 64 KiB") from None
        if not data:
            ending = await self._describe_exit(self._process)
            raise AdapterError("ADAPTER-2", expected, f"{ending}{log_suffix(self._log)}")
        line = f"the line {data.decode(errors='replace').strip()!r:.300}"
        with contextlib.suppress(ValueError, RecursionError):
            if isinstance(fields := json.loads(data), dict):
                return line, cast("dict[str, object]", fields)
        raise AdapterError("ADAPTER-2", f"{expected}, as one JSON object", line)

    async def _describe_exit(self, process: asyncio.subprocess.Process) -> str:
        """Describe how the client process ended, once its output has."""
        try:
            async with asyncio.timeout(self._scale):
                status = await process.wait()
        except TimeoutError:
            return "the end of its output"
        return f"exit status {status}" if status >= 0 else f"termination by signal {-status}"

    async def close(self) -> None:
        """Kill the client process and its children."""
        process = self._process
        self._process = None
        self._failing_since = math.inf
        if process is not None:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            for pipe in self._pipes:  # or `wait` would block on children that inherited them
                pipe.close()
            await process.wait()
