"""`LogClient`: the commands of one node or light client. It takes them to the leader."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from functools import partial
from typing import Any, NoReturn

from casty.base.futures import fail, settle
from casty.errors import (
    ApplyError,
    CastyError,
    CommitUncertainError,
    ResultLostError,
    SerializationError,
    StorageError,
    SystemStoppedError,
)
from casty.log.host import RaftHost
from casty.log.leader_route import Leader
from casty.log.log_service import ACTOR, Submit, applied_of, index_of, message_of
from casty.log.proposals import check_size
from casty.log.requests import REPLICAS, ClientRequest
from casty.network.endpoint import Endpoint
from casty.network.node import Node
from casty.raft.types import ClusterId, Index, NodeId
from casty.replicated.batches import RequestSender, check_frame
from casty.replicated.lease_table import LEASES
from casty.replicated.session_client import Command, SessionClient
from casty.replicated.sessions import LOST, NOTHING, Applied, Done, Response, Status
from casty.values.value_codec import ValueCodec

START_BATCH_SIZE = 128
"""`execute_many` starts at most this many commands per loop iteration, so that heartbeats are not delayed."""


class LogClient:
    """Sends commands to a leader in another process."""

    def __init__(
        self,
        endpoint: Endpoint,
        leader: Leader,
        sender: RequestSender,
        commands: ValueCodec,
        results: ValueCodec,
    ) -> None:
        """`commands` encodes what is executed, `results` decodes what the state machines return."""
        self._endpoint = endpoint
        self._leader = leader
        self._sender = sender
        self._commands = commands
        self._results = results
        self._spans = None if endpoint.tracing is None else endpoint.tracing.instrumentation
        self.session = SessionClient(self)
        leader.observers.append(self._follow_leader)
        endpoint.on_tick(self.session.acknowledge)

    async def execute(self, command: object, machine: str, seconds: float, *, has_span: bool = False) -> Any:
        """See `LogReplicationMixin.execute`."""
        if self._spans is not None and not has_span and not machine.startswith("$"):
            with self._spans.around_execute("execute", machine, type(command)):
                return await self.execute(command, machine, seconds, has_span=True)
        data = self.encode(command, machine)
        await self.admit("execute()")
        outcome: asyncio.Future[Applied] = self._endpoint.loop.create_future()
        call = self.session.begin(data, machine, seconds, partial(settle, outcome))
        return await self._result(call, outcome)

    async def execute_many(self, commands: Iterable[object], machine: str, seconds: float) -> list[Any]:
        """See `LogReplicationMixin.execute_many`."""
        if self._spans is None:
            return await self._execute_many(commands, machine, seconds)
        with self._spans.around_execute("execute_many", machine, None):
            return await self._execute_many(commands, machine, seconds)

    async def _execute_many(self, commands: Iterable[object], machine: str, seconds: float) -> list[Any]:
        await self.admit("execute()")
        loop, session = self._endpoint.loop, self.session
        deadline, calls = loop.time() + seconds, list[tuple[Command | None, asyncio.Future[Applied]]]()
        results: list[Any] = []
        try:
            for command in commands:
                call, outcome = None, loop.create_future()
                try:
                    call = session.begin(
                        self.encode(command, machine), machine, seconds, partial(settle, outcome)
                    )
                except CastyError as error:
                    fail(outcome, error)
                calls.append((call, outcome))
                if len(calls) % START_BATCH_SIZE == 0:
                    await asyncio.sleep(0)
                    seconds = round(max(0.0, deadline - loop.time()), 2)
            for call, outcome in calls:
                try:
                    results.append(await (outcome if call is None else self._result(call, outcome)))
                except CastyError as error:
                    results.append(error)
        finally:
            for call, _ in calls[len(results) :]:
                if call is not None:
                    session.give_up(call)
        for place, result in enumerate(results):
            if isinstance(result, CastyError):
                _raise_for_all(result, place, results)
        return results

    async def _result(self, call: Command, outcome: asyncio.Future[Applied]) -> Any:
        try:
            applied = await outcome
        except asyncio.CancelledError:
            self.session.give_up(call)
            raise
        await self._catch_up(applied.index, call)
        response = applied.response
        if response is NOTHING:  # frequent on the leader
            return None
        if response.status is Status.OK:
            return self.decode(response.data)
        raise ApplyError(f"the command is committed, but the state machine failed: {response.data.decode()}")

    async def admit(self, call: str) -> None:
        """Raises if the caller may not wait for a command now."""
        await self._endpoint.require_running(call)

    async def _catch_up(self, index: Index, call: Command) -> None:
        """Waits until the caller can see the effect of a command."""

    def encode(self, command: object, machine: str) -> bytes:
        """The bytes of a command. Raises SerializationError and MessageTooLargeError."""
        data = self._commands.encode(command)
        check_size(data, self._endpoint.wire.frame_bytes_max)
        return data

    def decode(self, data: bytes) -> Any:
        """The result of a command. Raises ResultLostError if it cannot be decoded here."""
        try:
            return self._results.decode(data)
        except SerializationError as error:
            raise ResultLostError(
                f"the command has taken effect, but its result cannot be decoded: {error}"
            ) from error

    @property
    def home(self) -> ClusterId | None:
        """See `Route`."""
        return self._leader.home

    def send(self, request: ClientRequest, seconds: float | None, done: Done) -> None:
        """See `Route`."""
        self._sender.send(self._leader.connection(), request, seconds, done)

    def _follow_leader(self, leader: NodeId) -> None:
        """Gives up the requests to a former leader, because it may never answer."""
        self._sender.abandon(lambda connection: connection.node_id != leader, "no longer leads")
        self._endpoint.loop.call_soon(self.session.follow_leader)

    async def renew(self, name: str, token: int, seconds: float) -> int:
        """Renews a lease, apart from the other commands. Returns 0 if another holder has taken it.

        Raises NotExecutedError if no leader has answered within `seconds`, and the errors of `execute`.
        """
        try:
            return await self._leader.retry(partial(self._renew_once, name, token), seconds)
        except SerializationError:  # the leader does not know this op
            index: int = await self.execute(["renew", name, token], LEASES, seconds)
            return index

    async def _renew_once(self, name: str, token: int) -> int:
        return index_of(await self._leader.ask(ACTOR, {"op": "renew", "name": name, "token": token}))


class NodeLogClient(LogClient):
    """The commands of a node. It may lead, and it applies the log itself."""

    def __init__(
        self,
        node: Node,
        leader: Leader,
        host: RaftHost,
        submit: Submit,
        sender: RequestSender,
        commands: ValueCodec,
        results: ValueCodec,
    ) -> None:
        super().__init__(node, leader, sender, commands, results)
        self._host = host
        self._submit = submit

    async def admit(self, call: str) -> None:
        await self._endpoint.require_running(call)
        await self._host.applier.calls.outlive_callback(call)

    async def _catch_up(self, index: Index, call: Command) -> None:
        applier = self._host.applier
        if applier.last_applied >= index or not self._host.peers.gets_log:
            return
        try:
            async with asyncio.timeout_at(call.deadline):
                await applier.applied(index)
        except (TimeoutError, SystemStoppedError, StorageError) as error:
            why = str(error) or f"that takes more than {call.seconds:g} s"
            text = f"the command may have taken effect, but there was no result: it is not applied here: {why}"
            raise CommitUncertainError(text) from None

    def encode(self, command: object, machine: str) -> bytes:
        data = super().encode(command, machine)
        self._host.compatibility.check_types(data)  # the leader may not know that another member is older
        self._host.applier.machines.check(machine, command)
        return data

    def send(self, request: ClientRequest, seconds: float | None, done: Done) -> None:
        host = self._host
        if host.proposals.leads:
            self._submit(request, seconds, done)
            return
        connection = self._leader.connection()
        if connection.server is not None and host.compatibility.can_apply(connection.server, REPLICAS):
            self._sender.send(connection, request, seconds, done)
        else:
            check_frame(request.command, connection)
            self._endpoint.create_task(self._ask(message_of(request, seconds), done), eager=True)

    async def _ask(self, message: object, done: Done) -> None:
        """Sends a request to a leader that takes no batches."""
        outcome: Applied | CastyError
        try:
            outcome = applied_of(await self._leader.ask(ACTOR, message))
        except ResultLostError as error:  # only the answer with a result can be too large for a frame
            outcome = Applied(Index(0), Response(Status.FAILED, LOST + str(error).encode()))
        except CastyError as error:
            outcome = error
        done(outcome)

    async def _renew_once(self, name: str, token: int) -> int:
        if self._host.proposals.leads:
            return await self._host.proposals.renew(name, token, None)
        return await super()._renew_once(name, token)


def _raise_for_all(error: BaseException, place: int, results: list[Any]) -> NoReturn:
    """Raises the first error of `execute_many`, but never one that denies the effect of other commands."""
    done = sum(
        isinstance(each, ApplyError | ResultLostError) or not isinstance(each, BaseException)
        for each in results
    )
    unknown = sum(isinstance(each, CommitUncertainError) for each in results)
    text = f"{done:,} of {len(results):,} commands have taken effect, and {unknown:,} more may have"
    text += f"; the first error is that of commands[{place}]"
    if (done or unknown) and not isinstance(error, ApplyError | ResultLostError | CommitUncertainError):
        raise CommitUncertainError(f"{text}, which has no effect ({type(error).__name__})") from error
    error.add_note(text)
    raise error
