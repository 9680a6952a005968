"""`Reads`: queries and lists of replicated actors. They use the committed state, and no entry in the log.

A member reads its own copy after a read barrier. Other nodes and light clients ask the leader (spec
REPLICA-11).
"""

from __future__ import annotations

import asyncio
import contextlib
from functools import partial
from itertools import islice
from math import inf
from typing import Any, Final

from casty.base.containers import OrderedSet
from casty.base.futures import resolve
from casty.base.sorted_map import end_of
from casty.errors import ActorUnavailableError, CastyError, NotExecutedError
from casty.log.host import RaftHost
from casty.log.leader_route import Leader
from casty.log.log_service import error_of
from casty.log.read_barriers import ReadBarriers
from casty.log.requests import REPLICAS, ClientRequest
from casty.network.endpoint import Endpoint
from casty.network.node import Node
from casty.raft.types import Millis
from casty.remote.messaging import RemoteMessaging
from casty.replicated import layout
from casty.replicated.deploys import Versions
from casty.replicated.executor import Executor, failure
from casty.replicated.layout import Call
from casty.replicated.leader import RUN_SECONDS
from casty.replicated.log_client import LogClient
from casty.replicated.sessions import Applied, Done, Response, Status
from casty.replicated.store import version_of
from casty.replicated.transaction import UnreadableError
from casty.values.packing import is_map

WAIT_SECONDS = 10.0
"""How long a query waits for a change. Its caller then asks again, so a member that is cut off is noticed."""

BARRIER_SECONDS: Final = 5.0
PAGE_SIZE = 1000

type Message = dict[str, Any]


class LeaderReads:
    """Lets the leader answer."""

    def __init__(self, endpoint: Endpoint, leader: Leader, log: LogClient) -> None:
        self._endpoint = endpoint
        self._leader = leader
        self._log = log

    async def read(self, request: Message, seconds: float | None) -> Message:
        """The answer to a request for `$replicas`, whichever node leads. Raises NotExecutedError after
        `seconds`."""
        await self._endpoint.require_running("a read")
        return await self._leader.retry(partial(self._attempt, request), seconds)

    async def _attempt(self, request: Message) -> Message:
        return checked(await self._leader.ask(REPLICAS, request))

    async def query(self, command: bytes, seconds: float) -> Response:
        """Like `read` for a query, but it shares a frame and a barrier with others (spec SESSION-9)."""
        await self._endpoint.require_running("a read")
        return (await self._leader.request(partial(self._send, command), seconds)).response

    def _send(self, command: bytes, done: Done) -> None:
        self._log.send(ClientRequest(command, machine=REPLICAS), None, done)


class Reads(LeaderReads):
    """The reads of a node. A member answers from its own copy, also for others."""

    def __init__(
        self,
        node: Node,
        host: RaftHost,
        remote: RemoteMessaging,
        leader: Leader,
        log: LogClient,
        barriers: ReadBarriers,
        executor: Executor,
        versions: Versions,
    ) -> None:
        super().__init__(node, leader, log)
        self._node = node
        self._host = host
        self._remote = remote
        self._barriers = barriers
        self._executor = executor
        self._versions = versions
        self._store = host.applier.machines.actors
        self._changes: dict[bytes, OrderedSet[asyncio.Future[None]]] = {}
        """The queries that wait for a change, by the key of their actor."""
        self._queries: list[tuple[Call, Done]] = []
        """Those that share the next barrier."""

    @property
    def _has_copy(self) -> bool:
        host = self._host
        is_able = host.peers.gets_log and not host.health.impairment and bool(self._executor.entity_types)
        return is_able or host.proposals.leads

    async def _attempt(self, request: Message) -> Message:
        return await (self.answer(request) if self._has_copy else super()._attempt(request))

    def _send(self, command: bytes, done: Done) -> None:
        if self._has_copy:
            self.submit(command, done)
        else:
            super()._send(command, done)

    def submit(self, command: bytes, done: Done) -> None:
        """Answers a query from this member's copy. Raises SerializationError if it has another form."""
        self._queries.append((Call.decode(command), done))
        if len(self._queries) == 1:
            self._node.create_task(self._answer_all())

    async def _answer_all(self) -> None:
        queries, self._queries = self._queries, []
        try:
            await self.barrier()
        except CastyError as error:
            for _, done in queries:
                done(error)
            return
        time, end = self._node.loop.time, -inf
        index, now = self._host.applier.last_applied, Millis(0)
        for call, done in queries:
            if time() > end:
                if now:
                    await asyncio.sleep(0)
                end, now = time() + RUN_SECONDS, self._host.health.now()
            try:
                done(Applied(index, self._executor.run(self._store.data, call, now, None).response))
            except UnreadableError:
                self._node.create_task(self._answer_slowly(call, done))

    async def _answer_slowly(self, call: Call, done: Done) -> None:
        """Answers a query that another member may have to run."""
        try:
            answer = await self.answer({"op": "query", "command": call.encode()})
        except CastyError as error:
            done(error)
        else:
            done(Applied(self._host.applier.last_applied, response_in(answer)))

    async def barrier(self) -> None:
        """Waits until this member has applied all that was committed. Raises NotExecutedError."""
        await self._barriers.wait(BARRIER_SECONDS)
        if self._host.applier.lack and not self._host.applier.machines.is_active:
            raise NotExecutedError(f"node {self._node.known_as} applies nothing: {self._host.applier.lack}")

    async def answer(self, request: Message) -> Message:
        """Answers a valid request from this member's copy."""
        await self.barrier()
        if request["op"] == "keys":
            return {"keys": self._keys(request["name"], request["prefix"], request["after"])}
        call = Call.decode(request["command"])
        key, known = layout.actor_key(call.address), request.get("known")
        if known == version_of(self._store.data.get(key)) and not await self._has_changed(key):
            return {"version": known}
        data = self._store.data
        try:
            _, version, response, *_ = self._executor.run(data, call, self._host.health.now(), None)
        except UnreadableError as error:
            can_run = self._versions.able(data, call, error)
            for server in self._host.health.serving if not request.get("forwarded") else ():
                if can_run(server):
                    return await self._forward(server.node_id, request)
            version, response = version_of(data.get(key)), failure(error.kind, str(error))
        return {"version": version, "status": response.status.value, "data": response.data}

    async def _forward(self, node_id: Any, request: Message) -> Message:
        try:
            async with asyncio.timeout(BARRIER_SECONDS + WAIT_SECONDS):
                return checked(
                    await self._remote.ask_remote(node_id, REPLICAS, request | {"forwarded": True}, None)
                )
        except (ActorUnavailableError, TimeoutError) as error:
            raise NotExecutedError(f"{node_id} can run the query, but has not answered: {error}") from None

    async def _has_changed(self, key: bytes) -> bool:
        """Waits until the actor has another version, but not for long."""
        waiters, change = self._changes.setdefault(key, OrderedSet()), self._node.loop.create_future()
        waiters.add(change)
        self._store.observers[key] = partial(_resolve_all, waiters)
        try:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(WAIT_SECONDS):
                    await change
            return not change.cancelled()
        finally:
            waiters.discard(change)
            if not waiters:
                del self._changes[key]
                self._store.observers.pop(key, None)

    def _keys(self, name: str, prefix: str, after: str | None) -> list[str]:
        """The next page of keys."""
        data, head = self._store.data, layout.actor_key(f"{name}/")
        first = head + prefix.encode()
        start = first if after is None else max(first, head + after.encode() + b"\0")
        keys = [key[len(head) :].decode() for key, _ in islice(data.items(start, end_of(first)), PAGE_SIZE)]
        has_empty_key = after is None and not prefix and data.get(layout.actor_key(name)) is not None
        return ["", *keys] if has_empty_key else keys


def _resolve_all(waiters: OrderedSet[asyncio.Future[None]]) -> None:
    for waiter in waiters:
        resolve(waiter, None)


def response_in(answer: Message) -> Response:
    """The response in the answer to a query."""
    return Response(Status(answer["status"]), answer["data"])


def checked(answer: object) -> Message:
    """The answer of `$replicas`. Raises the error for its code."""
    if not is_map(answer) or "code" in answer:
        raise error_of(answer)
    return answer
