"""`LogClient` executes commands of this node on the replicated log, each exactly once, and reads from it.

How it works. The node opens a session before its first command; each command has the next serial number. The
client sends a command to the leader, and again to the next leader until it has a response. Members recognise
the copies (`casty.replication.sessions`). Commands that wait for a leader are sent again in the order of their
serials. So are commands that an overloaded leader has refused, but only some at a time (`SendWindow`).

What must never happen:

- a command takes effect after a later one of this node. So members execute the requests of a session in the
  order of their serials only, and a new session begins when the old one has no open request;
- a request goes to another cluster than that of its session, where its number may be another client's.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
from collections import OrderedDict
from collections.abc import Callable, Iterable
from heapq import heappop, heappush
from typing import Any, Final, NoReturn

from casty.base.futures import fail, resolve
from casty.cluster.node.node import TICK_SECONDS, Node
from casty.cluster.node.options import FRAME_BYTES_MIN
from casty.cluster.raft_host.applier import Applied
from casty.cluster.raft_host.host import RaftHost
from casty.cluster.raft_host.proposals import COMMAND_OVERHEAD
from casty.cluster.services.leader import PAUSE_SECONDS, Leader
from casty.cluster.services.log_service import ACTOR, Submit, applied_of, index_of, message_of
from casty.errors import (
    ApplyError,
    CastyError,
    CommitUncertainError,
    MessageTooLargeError,
    NotExecutedError,
    OverloadedError,
    ReentrancyError,
    ResultLostError,
    SerializationError,
    StorageError,
    SystemStoppedError,
)
from casty.raft.types import ClusterId, Index, Millis
from casty.replication.compatibility import UnknownMachineError
from casty.replication.lease_table import LEASES
from casty.replication.requests import SESSIONS, ClientRequest
from casty.replication.sessions import LARGE_BYTES, LOST, NOTHING, Limits, Response, Status
from casty.wire.packing import pack
from casty.wire.value_codec import ValueCodec


class SendWindow:
    """Counts the requests of a client, and limits them while the leader is overloaded.

    After a refusal the client sends in rounds. A round begins when all requests have their answers, because a
    request has no effect while an earlier one of its session is missing. A round has twice as many requests as
    the leader has executed in the one before, and at least one. So the leader must refuse few requests.
    """

    def __init__(self) -> None:
        self.is_limited = False
        self.unanswered = 0
        self.executed = 0
        """In this round."""

    def limit(self) -> None:
        """Notes that the leader has refused a request because it is overloaded."""
        if not self.is_limited:
            self.is_limited, self.executed = True, 0

    def release(self, waiting: int) -> int:
        """How many of the waiting requests may be sent now. The limit ends when all of them may."""
        if not self.is_limited:
            return waiting
        if self.unanswered:
            return 0
        size, self.executed = max(1, 2 * self.executed), 0
        self.is_limited = size < waiting
        return min(size, waiting)


LAST_SHARE: Final = 0.1
"""A command stops waiting for an overloaded leader when only this share of its timeout is left. A later attempt
would often end as uncertain."""

SENT_MAX = 1000
"""So many commands of a session may be sent, counted from the first one without a response; others wait. A
session must not forget a response before its client has it (`Limits.responses`)."""

START_BATCH_SIZE = 128
"""`execute_many` starts at most this many commands per loop iteration, so that heartbeats are not delayed."""

IDLE_SECONDS = 1800.0
"""A session that was not used for so long is replaced, because members may soon end it (`Limits.idle`)."""

_UNKNOWN: Final = Millis(0)
"""The time of a request that no leader has appended."""


class _Session:
    """A session of this node, and the numbers of its requests."""

    def __init__(self, number: int, cluster_id: ClusterId | None, now: float) -> None:
        self.number = number
        self.cluster_id = cluster_id
        """Its number means nothing in another cluster."""
        self.has_ended = False
        self.large_bytes = 0
        """The size of the responses that members keep, although this node has them."""
        self._used = now
        """When it got its latest request, by the clock of the event loop."""
        self._last = 0
        self._open: OrderedDict[int, None] = OrderedDict()
        """The requests without a response, in order. In a dict, the first would soon be slow to find."""
        self._given_up: dict[int, int] = {}
        """Requests without a response that nothing waits for, each with the one before it."""

    def is_over(self, now: float) -> bool:
        """Whether another session must replace it. Its open requests end first, so that they keep their
        order."""
        return not self._open and (self.has_ended or now - self._used > IDLE_SECONDS)

    def acknowledgement(self) -> ClientRequest | None:
        """A request without effect that lets members forget large responses; None if none is needed now."""
        if self._open or self.has_ended or self.large_bytes <= LARGE_BYTES:
            return None
        self.large_bytes = 0
        return ClientRequest(pack(None), _UNKNOWN, LEASES, self.number, 0, self._last + 1)

    def begin(self, command: bytes, machine: str, now: float) -> ClientRequest | None:
        """Numbers one more request. Returns None if it must wait for a response to one of the others."""
        requests, serial = self._open, self._last + 1
        first_open = next(iter(requests), serial)
        if self.has_ended or serial - first_open >= SENT_MAX:
            return None
        before = next(reversed(requests), 0)
        requests[serial] = None
        self._last, self._used = serial, now
        if first_open == serial:
            self.large_bytes = 0
        return ClientRequest(command, _UNKNOWN, machine, self.number, serial, first_open, before)

    def again(self, request: ClientRequest) -> ClientRequest:
        """The same request, with what has changed since it was sent: others were executed or given up."""
        first_open, before = next(iter(self._open)), request.after
        while before in self._given_up:
            before = self._given_up[before]
        return request._replace(first_open=first_open, after=before if before >= first_open else 0)

    def end(self, request: ClientRequest, *, is_executed: bool) -> None:
        """The request has a response, or nothing waits for it any longer."""
        del self._open[request.serial]
        if not is_executed:
            self._given_up[request.serial] = request.after
        if self._given_up and len(self._given_up) > len(self._open):
            # `again` needs only those after the first open one.
            first_open = next(iter(self._open), self._last)
            self._given_up = {each: before for each, before in self._given_up.items() if each > first_open}


class _Attempts:
    """What is known about the attempts to execute one command."""

    __slots__ = ("deadline", "is_held", "may_have_effect", "reason")

    def __init__(self, deadline: float | None = None) -> None:
        self.deadline = deadline
        """By the clock of the event loop; None for no limit."""
        self.is_held = False
        """The latest wait was for an overloaded leader."""
        self.may_have_effect = False
        """One of them may have been appended."""
        self.reason = ""
        """Why the last one failed; empty before the first."""


class LogClient:
    """Sends the commands and reads of this node to the leader."""

    def __init__(
        self,
        node: Node,
        leader: Leader,
        host: RaftHost,
        submit: Submit,
        commands: ValueCodec,
        results: ValueCodec,
    ) -> None:
        """`commands` encodes what this node executes, `results` decodes what the state machines return."""
        self.on_request: Callable[[ClientRequest], None] | None = None
        """For `casty.testing`: called in the caller's task with each request that may be sent."""
        self._node = node
        self._leader = leader
        self._host = host
        self._submit = submit
        self._commands = commands
        self._results = results
        self._session: _Session | None = None
        self._queue: list[tuple[int, asyncio.Future[tuple[_Session, ClientRequest]], bytes, str]] = []
        """A heap of the commands that wait for their numbers, each with its ticket and its state machine."""
        self._tickets = itertools.count()
        """The order of the calls. A command keeps its ticket when its session ends."""
        self._read: asyncio.Future[Index] | None = None
        """The reads that share the next question to the leader."""
        self._is_reading = False
        self._is_opening = False
        """A session is being opened."""
        self._opening = _Attempts()
        """To open the session."""
        self._paused: dict[tuple[int, int], asyncio.Future[None]] = {}
        """The requests that wait for the next attempt, by session and serial."""
        self._timer: asyncio.TimerHandle | None = None
        self._window = SendWindow()
        self._ended: CastyError | None = None
        host.peers.leader_observers.append(self._follow_leader)
        node.on_tick(self._acknowledge)

    def end(self, error: CastyError) -> None:
        """Ends all open calls: with this error, or with CommitUncertainError if the command may take effect."""
        self._ended = self._ended or error
        self._window.is_limited = False
        self._resume()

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
        """Like `execute`, but the status of the response may be FAILED.

        The command belongs to this node's session, or to a new one if that has ended before the command. Each
        wait has a timeout of its own. One around all of them would cost much, and the most frequent wait, for a
        command that this node appends, needs none.
        """
        applier = self._host.applier
        await self._node.require_running("execute()")
        await applier.calls.outlive_callback("execute()")
        now = self._node.loop.time()
        attempts, ticket = _Attempts(deadline := now + seconds), next(self._tickets)
        try:
            while True:
                session, request = self._session, None
                if session is not None and not self._queue and not session.is_over(now):
                    request = session.begin(command, machine, now)
                if session is None or request is None:
                    session, request = await self._wait_for_number(ticket, command, machine, deadline)
                if self.on_request is not None:
                    self.on_request(request)
                is_executed = False
                try:
                    if self._paused:
                        await self._wait_for_retry(request, attempts, seconds)  # the others go first
                        request = session.again(request)
                    while (applied := await self._attempt(session, request, attempts)) is None:
                        await self._wait_for_retry(request, attempts, seconds)
                        request = session.again(request)
                    if applier.last_applied < applied.index and self._host.peers.gets_log:
                        async with asyncio.timeout_at(deadline):
                            await applier.applied(applied.index)
                    is_executed = True
                finally:
                    session.end(request, is_executed=is_executed)
                    if self._queue:
                        self._number_waiting()
                if applied.response.status is not Status.EXPIRED:
                    return self._checked(session, applied.response)
                if attempts.may_have_effect:
                    text = "the command may have taken effect; its session has ended, so its result is unknown"
                    raise CommitUncertainError(text)
                now = self._node.loop.time()
        except UnknownMachineError as error:
            raise NotExecutedError(str(error)) from None
        except (TimeoutError, SystemStoppedError, StorageError) as error:
            raise self._outcome(error, attempts, seconds) from None

    def _checked(self, session: _Session, response: Response) -> Response:
        """The response to a command that has taken effect. Raises ResultLostError if it has no result."""
        status, data = response
        session.large_bytes += len(data)
        if status is Status.OUTDATED:  # a later request was executed, which waits for this one
            why = f"the cluster keeps only {Limits().size:,} bytes of results for this node"
        elif status is Status.FAILED and data.startswith(LOST):
            why = data.removeprefix(LOST).decode(errors="replace")
        else:
            return response
        raise ResultLostError(f"the command has taken effect, but {why}")

    def _acknowledge(self) -> None:
        """Lets the members forget large responses, because the next command may come much later."""
        if (session := self._session) is not None and (request := session.acknowledgement()) is not None:
            self._node.create_task(self._send_once(session, request))

    async def _send_once(self, session: _Session, request: ClientRequest) -> None:
        with contextlib.suppress(CastyError, TimeoutError):
            await self._attempt(session, request, _Attempts(self._node.loop.time() + TICK_SECONDS))

    def _outcome(self, error: Exception, attempts: _Attempts, seconds: float) -> Exception:
        """The error of a command that got no response in time, or before this node ended."""
        if isinstance(error, CommitUncertainError):  # a TimeoutError, too
            return error
        late = isinstance(error, TimeoutError)
        why = attempts.reason or self._opening.reason or "there is no answer yet"
        reason = f"within {seconds:g} s: {why}" if late else f"before this node ended: {error}"
        if attempts.may_have_effect:
            return CommitUncertainError(f"the command may have taken effect, but there was no result {reason}")
        if late and (attempts.is_held or self._window.is_limited):
            why = attempts.reason or "earlier commands of this node wait; nothing was appended"
            return OverloadedError(f"the leader has too much to do for a timeout of {seconds:g} s: {why}")
        return NotExecutedError(f"no leader took the command {reason}") if late else error

    async def _wait_for_retry(self, request: ClientRequest, attempts: _Attempts, seconds: float) -> None:
        """Waits until the next attempt. Raises TimeoutError if the command must be given up."""
        end, attempts.is_held = attempts.deadline, self._window.is_limited
        if end is not None and attempts.is_held and not attempts.may_have_effect:
            end -= seconds * LAST_SHARE
        try:
            await self._pause(request, end)
        finally:
            self._paused.pop((request.session, request.serial), None)

    async def _wait_for_number(
        self, ticket: int, command: bytes, machine: str, deadline: float | None
    ) -> tuple[_Session, ClientRequest]:
        """Numbers a command as soon as this node has a session with room for one more request."""
        waiter: asyncio.Future[tuple[_Session, ClientRequest]] = self._node.loop.create_future()
        heappush(self._queue, (ticket, waiter, command, machine))
        self._number_waiting()
        try:
            async with asyncio.timeout_at(deadline):
                return await waiter
        except (asyncio.CancelledError, TimeoutError):
            if waiter.done() and not waiter.cancelled() and waiter.exception() is None:
                session, request = waiter.result()
                session.end(request, is_executed=False)
                self._number_waiting()
            raise

    def _number_waiting(self) -> None:
        """Numbers as many waiting commands as fit into the session. Opens a session if necessary."""
        session = self._session
        if session is not None and not session.is_over(self._node.loop.time()):
            self._number(session)
        elif not self._is_opening:
            self._is_opening = True
            self._node.create_task(self._open_session())

    def _number(self, session: _Session) -> None:
        now = self._node.loop.time()
        while self._queue:
            _, waiter, command, machine = self._queue[0]
            if not waiter.done():
                request = session.begin(command, machine, now)
                if request is None:
                    return
                waiter.set_result((session, request))
            heappop(self._queue)

    async def _attempt(
        self, session: _Session | None, request: ClientRequest, attempts: _Attempts
    ) -> Applied | None:
        """Sends a request to the leader once. Returns None if it must be repeated.

        Raises the error of a request that the leader refuses for good, and TimeoutError at the deadline.
        """
        if session is not None and (session.has_ended or session.cluster_id != self._host.peers.home):
            session.has_ended = True
            return Applied(Index(0), Response(Status.EXPIRED))
        before, attempts.may_have_effect = attempts.may_have_effect, True
        deadline, window = attempts.deadline, self._window
        # The leader must not refuse a repeat by its timeout: only the response ends the uncertainty.
        seconds = None if before or deadline is None else deadline - self._node.loop.time()
        window.unanswered += 1
        try:
            if self._host.proposals.leads:
                applied = await self._host.proposals.outcome(self._submit(request, seconds), deadline)
            else:
                if len(request.command) > FRAME_BYTES_MIN - COMMAND_OVERHEAD:
                    self._host.proposals.check_size(request.command, self._host.peers.leader_frame_max)
                applied = await self._forward(message_of(request, seconds), deadline)
        except OverloadedError as error:
            attempts.may_have_effect, attempts.reason = before, str(error)
            window.limit()
        except _REFUSALS as error:
            if before:
                raise CommitUncertainError(
                    f"the command may have taken effect; a repetition failed: {error}"
                ) from None
            attempts.may_have_effect = False
            raise
        except NotExecutedError as error:
            attempts.may_have_effect, attempts.reason = before, str(error)
        except CastyError as error:
            attempts.reason = str(error)
        else:
            status = applied.response.status
            if status not in (Status.EXPIRED, Status.EARLY):
                window.executed += 1
                return applied
            attempts.may_have_effect = before
            if status is Status.EXPIRED and session is not None:
                session.has_ended = True
                return applied
        finally:
            window.unanswered -= 1
            if window.is_limited and window.executed and not window.unanswered:
                self._node.loop.call_soon(self._resume)  # the next round needs no pause
        return None

    async def _forward(self, message: object, deadline: float | None) -> Applied:
        """Sends a request to another node, which leads."""
        try:
            return applied_of(await self._leader.ask(ACTOR, message, deadline))
        except ResultLostError as error:  # only the answer with a result can be too large for a frame
            return Applied(Index(0), Response(Status.FAILED, LOST + str(error).encode()))

    async def _open_session(self) -> None:
        """Opens a session. If that fails for good, the commands that wait for it get the error."""
        self._opening = _Attempts()
        try:
            while True:
                cluster_id, self._opening.may_have_effect = (
                    self._host.peers.home,
                    False,
                )  # a spare one is harmless
                if (applied := await self._attempt(None, _OPEN, self._opening)) is not None:
                    break
                await self._leader.pause()
        except CastyError as error:
            waiting, self._queue = self._queue, []
            for _, waiter, _, _ in waiting:
                fail(waiter, error)
        else:
            self._opening.reason = ""
            self._session = _Session(applied.index, cluster_id, self._node.loop.time())
            self._number(self._session)
        finally:
            self._is_opening = False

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

    # ---------------------------------------------------------------------------------------------- retries

    async def _pause(self, request: ClientRequest, deadline: float | None) -> None:
        """Waits until the leader changes, or for a moment. Raises TimeoutError at the deadline."""
        if self._ended is not None:
            raise self._ended
        place = request.session, request.serial
        waiter = self._paused[place] = self._node.loop.create_future()
        if self._timer is None:
            self._timer = self._node.loop.call_later(PAUSE_SECONDS, self._resume)
        async with asyncio.timeout_at(deadline):
            await asyncio.shield(waiter)
        if self._ended is not None:
            raise self._ended

    def _resume(self) -> None:
        """Continues with paused requests, in the order of their serials: tasks run as they are woken."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        paused = self._paused
        for place in sorted(paused)[: self._window.release(len(paused))]:
            paused.pop(place).set_result(None)
        if paused:
            self._timer = self._node.loop.call_later(PAUSE_SECONDS, self._resume)

    def _follow_leader(self) -> None:
        """Sends the paused requests to a new leader."""
        if self._host.peers.leader_id is not None:
            self._window.is_limited = False
            self._resume()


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


_OPEN: Final = ClientRequest(pack(None), Millis(0), SESSIONS)
"""Opens a session."""

_REFUSALS: Final = (SerializationError, MessageTooLargeError, ReentrancyError, UnknownMachineError)
"""The errors of a request that was certainly not appended, and that another attempt would get, too."""
