"""A client whose commands take effect exactly once: it repeats each one in its session until it has a response
(spec SESSION-2, SESSION-7)."""

from __future__ import annotations

import asyncio
from typing import Any, Final

from conformance.history.client import RETRY_SECONDS, Client
from conformance.history.operation import Operation, request_of
from conformance.outcome import ExpectationFailed
from conformance.wire.header import value_of
from conformance.wire.message import Message
from conformance.wire.msgpack_writer import is_dict
from conformance.wire.value import pack

COPIES: Final = 0.2
"""The part of the commands that a client sends again although it has the response."""


class SessionClient(Client):
    """Like `Client`, but sends commands to `$log`, to any node that may lead, and reads to `$kv`.

    An outcome is unknown only if no node has answered within `timeout`, or if the session has ended.
    """

    _session = 0
    _serial = 0
    """Of the latest command."""
    _last = 0
    """Of the latest command that has a response. The next one comes after it."""

    async def run(self, op: str, key: str, argument: Any = None) -> Operation:
        """Runs one operation; returns it with the outcome ok, failed or unknown."""
        if op == "get":
            return await super().run(op, key, argument)
        operation = Operation(self.number, op, key, argument, self._now(), None, "failed")
        give_up = operation.called + self._timeout
        if not self._session:
            opened = await self._insist({"machine": "$sessions", "command": pack(None)}, give_up, operation)
            if opened is None:
                return operation
            self._session = opened["index"]
        self._serial += 1
        numbers = {"session": self._session, "serial": self._serial, "first_open": self._serial}
        request = {
            "machine": "",
            "after": self._last,
            "command": pack(request_of(op, key, argument)),
            **numbers,
        }
        operation.outcome = "unknown"
        response = await self._insist(request, give_up, operation)
        if response is not None and self._rng.random() < COPIES:
            response = await self._insist(request, give_up, operation)
        match response:
            case {"status": "ok", "data": bytes(data)}:
                self._last = self._serial
                operation.value, operation.returned = value_of(data), self._now()
                operation.outcome = "failed" if is_dict(operation.value) else "ok"  # KV-7: a bad_request
            case _:
                self._session = self._serial = self._last = 0
        return operation

    async def _insist(
        self, request: dict[str, Any], give_up: float, operation: Operation
    ) -> dict[str, Any] | None:
        """Repeats a request until `$log` answers with a response, and returns that; None if none comes."""
        whole = {"op": "execute", "session": 0, "serial": 0, "first_open": 0, "after": 0, **request}
        while self._now() < give_up:
            operation.node = node = self._choose()
            try:
                said = await self._answer(await self._connect(node), "$log", whole)
            except ExpectationFailed:
                said = None
            if (response := _response(said)) is not None:
                self._favourite = node
                return response
            self._favourite = None
            await asyncio.sleep(self._rng.uniform(*RETRY_SECONDS))
        return None


def _response(said: Message | None) -> dict[str, Any] | None:
    """The response in an answer of `$log`, if it has one."""
    answer = None if said is None else said.get("value")
    return answer if is_dict(answer) and "status" in answer else None
