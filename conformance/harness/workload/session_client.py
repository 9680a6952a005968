"""A client that gets exactly-once increments by retrying within a session (SESSION-2, KV-9)."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any, Final

from conformance.harness.peer.client import COUNTER_QUERY, Response
from conformance.harness.peer.client import Client as ActorClient
from conformance.harness.workload.client import RETRY_SECONDS, Client
from conformance.history.operation import Operation
from conformance.outcome import ExpectationFailed
from conformance.wire.value import pack

REPLICATED: Final = "$counter"
"""The prefix of history keys that name replicated counters rather than keys of `$kv`."""
COPIES: Final = 0.2
"""The fraction of increments that are sent again after their response, to test deduplication."""
FINAL: Final = ("ok", "failed", "expired", "outdated")
"""The response statuses that a retry would not change."""


def is_replicated(key: str) -> bool:
    """Return whether a key in a history names a replicated counter."""
    return key.startswith(REPLICATED)


class SessionClient(Client):
    """A workload client that also increments replicated counters exactly once, by retrying in a session.

    An increment's outcome is unknown only if no node responds within `timeout`, or if the session has expired.
    """

    _session = b""
    _serial = 0
    """The sequence number of the latest message in the session."""

    async def run(self, op: str, key: str, argument: Any = None) -> Operation:
        """Run one operation, and return its history record with the outcome "ok", "failed" or "unknown"."""
        if not is_replicated(key):
            return await super().run(op, key, argument)
        operation = Operation(self.number, op, key, argument, self._now(), None, "failed")
        address = key.replace("-", "/", 1)
        if op == "get":
            query = (address, COUNTER_QUERY, None)
            response = await self._insist(lambda client: client.request("query", *query), operation)
        else:
            response = await self._add(address, operation)
        if response is not None and response.status == "ok":
            if type(response.value) is not int:
                raise ExpectationFailed("a $counter to reply with an integer (KV-9)", repr(response.value))
            operation.outcome = "ok"
            operation.value = response.value or None  # as for a missing key of `$kv`
            operation.returned = self._now()
        return operation

    async def _add(self, address: str, operation: Operation) -> Response | None:
        if not self._session:
            opened = await self._insist(lambda client: client.request("open"), operation)
            if opened is None:
                return None
            self._session = opened.data
            self._serial = 0
        self._serial += 1
        item = (self._serial, self._serial - 1, address, pack(["add", operation.argument]), None, None)

        def send(client: ActorClient) -> Awaitable[Response]:
            return client.request("message", *item, session=self._session, first_open=self._serial)

        operation.outcome = "unknown"
        response = await self._insist(send, operation)
        if response is not None and self._rng.random() < COPIES:
            response = await self._insist(send, operation)
        if response is None or response.status != "ok":
            self._session = b""
        return response

    async def _insist(
        self, send: Callable[[ActorClient], Awaitable[Response]], operation: Operation
    ) -> Response | None:
        """Retry a request until it gets a final response and return that, or return None after the timeout."""
        while self._now() < operation.called + self._timeout:
            operation.node = node = self._choose()
            try:
                response = await send(await self._connect(node))
            except ExpectationFailed:
                response = None
            if response is not None and response.status in FINAL:
                self._favourite = node
                return response
            self._favourite = None
            await asyncio.sleep(self._rng.uniform(*RETRY_SECONDS))
        return None
