"""A simulated client, which connects to a node as a non-member and sends requests to its actors."""

import asyncio
import time
from collections.abc import Sequence
from typing import Any, Final, NamedTuple

from conformance.harness.connection import Connection, Received
from conformance.harness.peer.answers import checked_kv_answer, checked_raft_answer, is_map
from conformance.harness.peer.peer import Peer
from conformance.outcome import ExpectationFailed
from conformance.wire.describe import response_text
from conformance.wire.message import message
from conformance.wire.msgpack_reader import PackedError
from conformance.wire.value import Dataclass, pack, value_in

COUNTER_QUERY: Final = pack(Dataclass("counter:Get", {}))
"""The message that asks a `$counter` for its value (KV-9)."""


class Response(NamedTuple):
    """A node's response to a request for a replicated actor (SESSION-3)."""

    status: str
    data: bytes = b""

    @property
    def value(self) -> Any:
        """The actor's reply, decoded from `data`. Invalid data fails the case."""
        try:
            return value_in(self.data)
        except PackedError as error:
            raise ExpectationFailed("a response with an encoded reply (REPLICA-1)", str(error)) from None


class Client:
    """A client connection to a node, which numbers its requests and matches responses to them."""

    def __init__(self, peer: Peer, connection: Connection) -> None:
        self.peer = peer
        self.connection = connection
        self._id = 0
        self._responses: dict[int, Response] = {}
        self._seen = 0
        """The number of messages in the inbox that have already been searched for responses."""

    def next_id(self) -> int:
        """Return a request id that has not been used on this connection."""
        self._id += 1
        return self._id

    def send_ask(self, actor: str, value: Any, *, timeout_ms: int | None = None, detail: str = "") -> int:
        """Send `value` to an actor in an ASK_REQ without waiting, and return the request id.

        Pass `detail="malformed"` if the request is deliberately invalid.
        """
        id = self.next_id()
        fields: dict[str, Any] = {"id": id, "message": value}
        if timeout_ms is not None:
            fields = {"id": id, "timeout_ms": timeout_ms, "message": value}
        self.connection.send(message("ASK_REQ", actor, **fields), detail=detail)
        return id

    async def ask(self, actor: str, value: Any, *, seconds: float | None = None) -> Received:
        """Send `value` to an actor, and wait for the ASK_RES, which may be an error."""
        id = self.send_ask(actor, value)
        return await self.connection.receive("ASK_RES", id=id, seconds=seconds)

    async def value(self, actor: str, value: Any, *, seconds: float | None = None) -> Any:
        """Send `value` to an actor and return its reply. An error response fails the case."""
        received = await self.ask(actor, value, seconds=seconds)
        if received.get("code") is not None:
            raise received.failure(
                f"a reply from {actor} to {value!r}", f"{received['code']}: {received.get('text')}"
            )
        return received.get("value")

    async def sleep(self, seconds: float) -> None:
        """Let at least `seconds` pass for the node, after it has read all that this client has sent.

        Unlike `asyncio.sleep`, this also waits for a node that a busy machine has not scheduled.
        """
        await self.connection.ping()
        await asyncio.sleep(seconds)
        await self.connection.ping()

    def send_requests(
        self, kind: str, *items: Sequence[object], session: bytes = b"", first_open: int = 0
    ) -> list[int]:
        """Send `items` as a batch in one REQUESTS frame (SESSION-8), and return the ids assigned to them."""
        ids = [self.next_id() for _ in items]
        numbered = [[id, *item] for id, item in zip(ids, items, strict=True)]
        self.connection.send(message("REQUESTS", "", requests=pack([kind, session, first_open, numbered])))
        return ids

    async def request(self, kind: str, *item: object, session: bytes = b"", first_open: int = 0) -> Response:
        """Send a REQUESTS frame with a single request, and wait for its response."""
        [id] = self.send_requests(kind, item, session=session, first_open=first_open)
        return await self.response(id)

    async def request_with_retries(self, kind: str, *item: object) -> Response:
        """Send a request that needs no session, and retry it while the node answers not_executed (SESSION-3).

        A node that has just started may lead before it serves observers and change feeds (CHECK-2).
        Return the last refusal if the case's timeout expires.
        """
        deadline = time.monotonic() + self.peer.timeout
        response = await self.request(kind, *item)
        while response.status == "not_executed" and time.monotonic() < deadline:
            await self.sleep(0.05)
            response = await self.request(kind, *item)
        return response

    async def response(self, id: int) -> Response:
        """Wait for the response to the batched request `id`. Responses may arrive in any order."""
        self._read_responses()
        while id not in self._responses:
            await self.connection.receive("RESPONSES")
            self._read_responses()
        return self._responses.pop(id)

    async def expect_no_response(self, *ids: int) -> None:
        """Ping the node, then fail the case if it has already responded to any of these batched requests."""
        await self.connection.ping()
        self._read_responses()
        for id in ids:
            if id in self._responses:
                raise ExpectationFailed(f"no response to request {id} yet", response_text(*self._responses[id]))

    def _read_responses(self) -> None:
        new = self.connection.inbox.all[self._seen :]
        self._seen += len(new)
        for received in new:
            if received.kind != "RESPONSES":
                continue
            try:
                for id, status, data in value_in(received["responses"]):
                    if (type(id), type(status), type(data)) != (int, str, bytes):
                        raise TypeError(f"[{id!r}, {status!r}, {data!r:.40}]")
                    self._responses[id] = Response(status, data)
            except (PackedError, TypeError, ValueError) as error:
                raise received.failure(
                    "an array of [id, status, data] (SESSION-8)", str(error), "responses"
                ) from None

    async def kv(self, op: str, key: str, **rest: Any) -> dict[str, Any]:
        """Send an operation to the replicated dictionary `$kv`, and return its reply, even an error (KV-2)."""
        return await self.kv_answer(self.send_ask("$kv", {"op": op, "key": key, **rest}))

    async def kv_answer(self, id: int) -> dict[str, Any]:
        """Wait for the reply to the `$kv` request `id`, and fail the case if it is malformed (KV-2)."""
        (answer,) = await self.kv_answers(id)
        return answer

    async def kv_answers(self, *ids: int) -> list[dict[str, Any]]:
        """Wait for the replies to several `$kv` requests, and return them in the order of `ids`."""
        found: dict[int, dict[str, Any]] = {}
        await self._collect_kv_answers(ids, found)
        return [found[id] for id in ids]

    async def kv_answers_until_closed(self, *ids: int) -> list[dict[str, Any] | None]:
        """Like `kv_answers`, but return None for each reply that is missing when the node disconnects."""
        found: dict[int, dict[str, Any]] = {}
        try:
            await self._collect_kv_answers(ids, found)
        except ExpectationFailed as failure:
            if not failure.is_cut_off:
                raise
        return [found.get(id) for id in ids]

    async def _collect_kv_answers(self, ids: Sequence[int], found: dict[int, dict[str, Any]]) -> None:
        while len(found) < len(ids):
            (missing, *_) = [id for id in ids if id not in found]
            only = {"id": missing} if len(found) == len(ids) - 1 else {}
            received = await self.connection.receive("ASK_RES", **only)
            if received["id"] in ids:
                found[received["id"]] = _kv_answer_in(received)

    async def raft(self, op: str, **rest: Any) -> Any:
        """Send an operation such as "status" to the introspection actor `$raft`, and return the reply.

        A malformed reply fails the case (KV-3).
        """
        return checked_raft_answer(op, await self.value("$raft", {"op": op, **rest}))

    def send_change(self, add: Sequence[str] = (), remove: Sequence[str] = (), *, seconds: float = 10.0) -> int:
        """Ask the `$cluster` actor to add and remove voters, and return the request id without waiting."""
        request = {"op": "change", "add": [*add], "learn": [], "remove": [*remove], "seconds": float(seconds)}
        return self.send_ask("$cluster", request)

    def send_transfer(self, to: str | None) -> int:
        """Ask the `$cluster` actor to transfer leadership, and return the request id without waiting."""
        return self.send_ask("$cluster", {"op": "transfer", "to": to})

    async def cluster_answer(self, id: int) -> dict[str, Any]:
        """Wait for the reply to the `$cluster` request `id`, and fail the case if it has no valid `result`."""
        received = await self.connection.receive("ASK_RES", id=id)
        answer = received.get("value")
        if not is_map(answer) or answer.get("result") not in ("done", "busy", "refused", "uncertain"):
            got = received.get("text") or repr(answer)
            raise received.failure("a $cluster reply that is a map with the key result (spec/launch.md)", got)
        return answer

    async def lookup(self, actor: str) -> bool:
        """Ask the node whether it runs an actor with this name (MSG-7)."""
        id = self.next_id()
        self.connection.send(message("LOOKUP_REQ", actor, id=id))
        found: bool = (await self.connection.receive("LOOKUP_RES", id=id))["found"]
        return found


def _kv_answer_in(received: Received) -> dict[str, Any]:
    if received.get("code") is not None:
        raise received.failure("a reply from $kv (KV-2)", f"{received['code']}: {received.get('text')}")
    return checked_kv_answer(received.get("value"))
