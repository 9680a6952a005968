"""`LogClient`: the commands and reads of one node. It takes them to the leader, which may be this node."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from functools import partial
from typing import Any, NoReturn

from casty.base.futures import fail, resolve, settle
from casty.cluster.node.node import Node
from casty.cluster.node.options import FRAME_BYTES_MIN
from casty.cluster.raft_host.host import RaftHost
from casty.cluster.raft_host.proposals import COMMAND_OVERHEAD
from casty.cluster.services.batches import RequestSender
from casty.cluster.services.leader import Leader
from casty.cluster.services.log_service import ACTOR, Submit, applied_of, index_of, message_of
from casty.cluster.services.session import SessionClient
from casty.errors import (
    ApplyError,
    CastyError,
    CommitUncertainError,
    NotExecutedError,
    ResultLostError,
    SerializationError,
    StorageError,
    SystemStoppedError,
)
from casty.raft.types import ClusterId, Index
from casty.replication.lease_table import LEASES
from casty.replication.requests import REPLICAS, ClientRequest
from casty.replication.sessions import LOST, NOTHING, Applied, Done, Response, Status
from casty.wire.value_codec import ValueCodec

START_BATCH_SIZE = 128
"""`execute_many` starts at most this many commands per loop iteration, so that heartbeats are not delayed."""


class LogClient:
    """Sends the commands and reads of this node to the leader."""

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
        """`commands` encodes what this node executes, `results` decodes what the state machines return."""
        self._node = node
        self._leader = leader
        self._host = host
        self._submit = submit
        self._commands = commands
        self._results = results
        self._sender = sender
        self.session = SessionClient(self)
        self._read: asyncio.Future[Index] | None = None
        """The reads that share the next question to the leader."""
        self._is_reading = False
        host.peers.leader_observers.append(self._follow_leader)
        node.on_tick(self.session.acknowledge)

    # ------------------------------------------------------------------------------------------- commands

    async def execute(self, command: object, machine: str, seconds: float) -> Any:
        """See `LogReplicationMixin.execute`."""
        data = self.encode(command)
        self._host.applier.machines.check(machine, command)
        response = await self.response_to(data, machine, seconds)
        if response is NOTHING:  # frequent on the leader
            return None
        if response.status is Status.OK:
            return self.decode(response.data)
        raise ApplyError(f"the command is committed, but the state machine failed: {response.data.decode()}")

    def decode(self, data: bytes) -> Any:
        """The result of a command. Raises ResultLostError if this node cannot decode it."""
        try:
            return self._results.decode(data)
        except SerializationError as error:
            raise ResultLostError(
                f"the command has taken effect, but its result cannot be decoded: {error}"
            ) from error

    async def execute_many(self, commands: Iterable[object], machine: str, seconds: float) -> list[Any]:
        """See `LogReplicationMixin.execute_many`."""
        loop, calls = asyncio.get_running_loop(), list[asyncio.Task[Any]]()
        deadline = loop.time() + seconds
        try:
            for command in commands:
                # Eager, so that a call that is made after this one does not overtake it.
                calls.append(asyncio.Task(self.execute(command, machine, seconds), loop=loop, eager_start=True))
                if len(calls) % START_BATCH_SIZE == 0:
                    await asyncio.sleep(0)
                    seconds = round(max(0.0, deadline - loop.time()), 2)
            results = await asyncio.gather(*calls, return_exceptions=True)
        except BaseException:
            for call in calls:
                call.cancel()
            raise
        for place, result in enumerate(results):
            if isinstance(result, BaseException):
                _raise_for_all(result, place, results)
        return results

    def encode(self, command: object) -> bytes:
        """The bytes of a command. Raises SerializationError if some member could not read it, and
        MessageTooLargeError."""
        data = self._commands.encode(command)
        self._host.compatibility.check_types(data)  # the leader may not know that another member is older
        self._host.proposals.check_size(data)
        return data

    async def response_to(self, command: bytes, machine: str, seconds: float) -> Response:
        """Like `execute`, but the status of the response may be FAILED."""
        applier = self._host.applier
        await self._node.require_running("execute()")
        await applier.calls.outlive_callback("execute()")
        outcome: asyncio.Future[Applied] = self._node.loop.create_future()
        call = self.session.begin(command, machine, seconds, partial(settle, outcome))
        try:
            applied = await outcome
        except asyncio.CancelledError:
            self.session.give_up(call)
            raise
        # A query does not need this wait, because it has a read barrier.
        if applier.last_applied < applied.index and machine != REPLICAS and self._host.peers.gets_log:
            try:
                async with asyncio.timeout_at(call.deadline):
                    await applier.applied(applied.index)
            except (TimeoutError, SystemStoppedError, StorageError) as error:
                why = str(error) or f"that takes more than {seconds:g} s"
                text = (
                    f"the command may have taken effect, but there was no result: it is not applied here: {why}"
                )
                raise CommitUncertainError(text) from None
        return applied.response

    @property
    def home(self) -> ClusterId | None:
        """See `Route`."""
        return self._host.peers.home

    def send(self, request: ClientRequest, seconds: float | None, done: Done) -> None:
        """See `Route`."""
        host = self._host
        if host.proposals.leads:
            self._submit(request, seconds, done)
            return
        connection = self._leader.connection()
        if len(request.command) > FRAME_BYTES_MIN - COMMAND_OVERHEAD:
            host.proposals.check_size(request.command, host.peers.leader_frame_max)
        if connection.server is not None and host.compatibility.can_apply(connection.server, REPLICAS):
            self._sender.send(connection, request, seconds, done)
        else:
            self._node.create_task(self._ask(message_of(request, seconds), done), eager=True)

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

    def _follow_leader(self) -> None:
        """Gives up the requests to a former leader, because it may never answer."""
        if (leader := self._host.peers.leader_id) is not None:
            self._sender.abandon(lambda connection: connection.node_id != leader, "no longer leads")
            self._node.loop.call_soon(self.session.follow_leader)

    async def renew(self, name: str, token: int, seconds: float) -> int:
        """Renews a lease, apart from the commands of this node. Returns 0 if another node has taken it.

        Raises NotExecutedError if no leader has answered within `seconds`, and the errors of `execute`.
        """

        async def attempt() -> int:
            if self._host.proposals.leads:
                return await self._host.proposals.renew(name, token, None)
            return index_of(await self._leader.ask(ACTOR, {"op": "renew", "name": name, "token": token}))

        try:
            return await self._leader.retry(attempt, seconds)
        except SerializationError:  # the leader does not know this op
            index: int = await self.execute(["renew", name, token], LEASES, seconds)
            return index

    # ---------------------------------------------------------------------------------------------- reads

    async def read_barrier(self, seconds: float) -> None:
        """See `LogReplicationMixin.read_barrier`."""
        await self._host.require_member("read_barrier()")
        if why := self._host.health.outvoted:
            await asyncio.sleep(0)  # a loop of retries must let others run
            raise NotExecutedError(f"this node serves no reads: {why}")
        try:
            async with asyncio.timeout(seconds):
                if self._read is None:
                    self._read = self._node.loop.create_future()
                    if not self._is_reading:
                        self._node.create_task(self._read_for_all())
                index = await asyncio.shield(self._read)
                await self._host.wait_applied(index)
        except TimeoutError:
            raise NotExecutedError(f"no leader has answered a read within {seconds:g} s") from None

    async def _read_for_all(self) -> None:
        """Asks the leader for all reads that have come, again and again while there are more."""
        self._is_reading = True
        try:
            while self._read is not None:
                waiting, self._read = self._read, None
                try:
                    resolve(waiting, await self._leader.retry(self._read_index, None))
                except CastyError as error:
                    fail(waiting, error)
        finally:
            self._is_reading = False

    async def _read_index(self) -> Index:
        """The leader's commit index, confirmed by a majority after this call (thesis §6.4)."""
        if self._leader.require() == self._node.identity.node_id:
            return await self._host.read_index()
        return index_of(await self._leader.ask(ACTOR, {"op": "read"}))


def _raise_for_all(error: BaseException, place: int, results: list[Any]) -> NoReturn:
    """Raises the first error of `execute_many`, but never one that denies the effect of other commands."""
    done = sum(
        isinstance(each, ApplyError | ResultLostError) or not isinstance(each, BaseException)
        for each in results
    )
    unknown = sum(isinstance(each, CommitUncertainError) for each in results)
    text = f"{done:,} of {len(results):,} commands have taken effect, and {unknown:,} more may have"
    text += f"; the first error is that of commands[{place}]"
    if (done or unknown) and not isinstance(
        error, ApplyError | ResultLostError | CommitUncertainError | asyncio.CancelledError
    ):
        raise CommitUncertainError(f"{text}, which has no effect ({type(error).__name__})") from error
    error.add_note(text)
    raise error
