"""`Caller`: one connection that sends requests, or this node itself. It queues the requests, and sends the
answers.

What must never happen: a client that asks for large replies, or does not read them, holds up the others or
fills the memory. So its requests wait while answers wait for it, and only as many may wait as its `Quota`
allows (spec MSG-10, CLIENT-5).
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, Final

from casty.errors import CastyError, MessageTooLargeError, NodeUnreachableError, SerializationError
from casty.network.endpoint import TICK_SECONDS, Endpoint
from casty.network.quotas import Quota, Usage
from casty.network.send_queue import SendQueue
from casty.raft.types import Millis
from casty.replicated.protocol.requests import (
    FRAME_BYTES,
    ITEM_BYTES,
    LOST,
    REQUEST_TYPES,
    Answer,
    IncomingRequest,
    MessageRequest,
    Owner,
    QueryRequest,
    RequestFrame,
    Response,
    failure,
    refusal,
)
from casty.replicated.scheduling.scheduler import Kind, Scheduler
from casty.values.packing import CHEAP_BYTES_MAX, decoding_cost, too_expensive_error

PROMISED_BYTES_MAX: Final = 4 << 20
"""So many bytes of one caller's answers may wait for their batches: as many as the open batches usually
hold."""

REQUEST_BYTES: Final = 256
"""About what a decoded request takes in memory, besides its data."""


@dataclass(slots=True, eq=False)
class QueuedFrame:
    """Requests of one caller that have arrived together."""

    caller: Caller
    requests: RequestFrame
    account: Usage
    size: int
    """In memory, in bytes. The account has them until the last request has run."""
    arrived: Millis
    may_wait: bool = True
    """Whether its observers may wait for a change."""
    weight_max: int | None = None
    """The limit for decoding each value in its requests; None if they need no check."""
    position: int = 0
    """That of the next request."""
    progress: object = None
    """What its earlier steps have done, if it takes several."""
    queued_at: float = 0.0
    """When the frame joined its queue, on the event loop's monotonic clock."""

    def is_late(self, request: MessageRequest | QueryRequest, now: float) -> bool:
        """Whether a message or query has a budget and has spent it in the queue (spec SESSION-11)."""
        budget = request.budget
        return budget is not None and 1000 * (now - self.queued_at) >= budget

    def respond(self, number: int, outcome: Response | CastyError) -> None:
        """Answers a read."""
        if isinstance(outcome, Response):
            self.caller.respond_soon((number, outcome.status, outcome.data))
        else:
            self.caller.respond_soon(refusal(number, outcome))

    def refuse(self, error: CastyError) -> None:
        """Refuses the requests that have not run."""
        self.account.add(-self.size)
        self.caller.respond([refusal(number, error) for number, *_ in self.requests.items[self.position :]])

    def refuse_name(self, number: int, error: SerializationError) -> None:
        """Refuses a request with an invalid address or key."""
        self.caller.share.refuse("name", str(error))
        self.respond(number, error)

    def refuse_if_too_expensive(self, request: IncomingRequest) -> bool:
        """Refuses a request if decoding its message or its context would cost too much (spec CLIENT-6)."""
        most = self.weight_max
        if most is None or self.progress is not None:
            return False
        for part in request:
            if type(part) is bytes and len(part) > CHEAP_BYTES_MAX and decoding_cost(part, most) > most:
                self.caller.share.refuse("decoding", str(error := too_expensive_error(most)))
                self.respond(request.id, error)
                return True
        return False


type Run = Callable[[QueuedFrame, Any], bool]
"""Does one step for a request. Returns False if it must be called again for the same one.

The request is the `IncomingRequest` that matches the kind of the frame.
"""


class RequestQueue:
    """The frames of one caller for one kind of work, in their order."""

    def __init__(self, caller: Caller, scheduler: Scheduler, kind: Kind, run: Run) -> None:
        self._caller = caller
        self._scheduler = scheduler
        self._kind = kind
        self._run = run
        self._frames: deque[QueuedFrame] = deque()

    def __bool__(self) -> bool:
        return bool(self._frames)

    def add(self, frame: QueuedFrame) -> None:
        frame.queued_at = asyncio.get_running_loop().time()
        self._frames.append(frame)
        self.resume()

    def resume(self) -> None:
        if self._frames:
            self._scheduler.add(self._kind, self._step)

    def refuse(self, error: CastyError) -> None:
        """Refuses all requests that wait."""
        frames, self._frames = self._frames, deque()
        for frame in frames:
            frame.refuse(error)

    def drop(self) -> None:
        """Forgets all requests that wait, without an answer."""
        frames, self._frames = self._frames, deque()
        for frame in frames:
            frame.account.add(-frame.size)

    def _step(self) -> bool:
        frames = self._frames
        if not frames or self._caller.is_busy:
            return False
        frame = frames[0]
        items = frame.requests.items
        if frame.position < len(items):
            frame.position += 1  # before the run, so that a request that raises does not run again
            request = REQUEST_TYPES[frame.requests.kind](*items[frame.position - 1])
            try:
                is_refused = frame.weight_max is not None and frame.refuse_if_too_expensive(request)
                is_done = is_refused or self._run(frame, request)
            except Exception:
                self.resume()  # the scheduler forgets a source that raises, but the other requests still wait
                raise
            if not is_done:
                frame.position -= 1
        if frame.position == len(items) and frames is self._frames:
            frame.account.add(-frames.popleft().size)
        return bool(self._frames)


class Caller:
    """`send` delivers answers, and raises MessageTooLargeError. `out` is None for this node itself."""

    def __init__(
        self,
        endpoint: Endpoint,
        scheduler: Scheduler,
        owner: Owner,
        share: Quota,
        send: Callable[[list[Answer]], None],
        out: SendQueue | None,
    ) -> None:
        self.owner = owner
        self.share = share
        self.is_busy = False
        """Its requests must wait, because too many of its answers do."""
        self._endpoint = endpoint
        self._scheduler = scheduler
        self._send = send
        self._out = out
        self._queues: dict[Kind, RequestQueue] = {}
        self._promised_bytes = 0
        self._unsent: deque[Answer] = deque()
        self._unsent_bytes = 0
        self._waits_for_reader = False

    def queue(self, kind: Kind, run: Run) -> RequestQueue:
        """The queue for this kind of work. `run` is always the same for one kind."""
        if kind not in self._queues:
            self._queues[kind] = RequestQueue(self, self._scheduler, kind, run)
        return self._queues[kind]

    def refuse(self, kinds: Sequence[Kind], error: CastyError) -> None:
        """Refuses the requests that wait for these kinds of work."""
        for kind in kinds:
            if kind in self._queues:
                self._queues[kind].refuse(error)

    def drop_reads(self) -> None:
        """Forgets the reads of a connection that has ended. A refusal for each would block the event loop."""
        for kind in (Kind.QUERIES, Kind.OBSERVERS, Kind.FEEDS):
            if kind in self._queues:
                self._queues[kind].drop()

    @property
    def has_requests(self) -> bool:
        return any(self._queues.values())

    # --------------------------------------------------------------------------------------------- the limits

    def promise(self, size: int) -> None:
        """Counts an answer that waits for its batch, until `respond` gets it."""
        self._promised_bytes += size
        if self._promised_bytes > PROMISED_BYTES_MAX:
            self.is_busy = True

    # -------------------------------------------------------------------------------------------- the answers

    def respond(self, answers: list[Answer], promised: int = 0) -> None:
        """Sends answers now, as far as the caller reads. `promised` is the sum that `promise` got for them."""
        self._promised_bytes -= promised
        self._unsent += answers
        self._flush()

    def respond_soon(self, answer: Answer) -> None:
        """Sends an answer together with the others of this loop iteration."""
        if not self._unsent:
            self._endpoint.loop.call_soon(self._flush)
        self._unsent.append(answer)
        self._unsent_bytes += len(answer[2]) + ITEM_BYTES
        if self._unsent_bytes >= FRAME_BYTES:
            self._flush()

    def _flush(self) -> None:
        out = self._out
        self._unsent_bytes = 0
        while self._unsent and (out is None or not out.is_paused):
            self._send_frame()
        is_unread = out is not None and out.is_paused and not out.is_closed
        if is_unread or self.share.unsent_bytes:
            self.share.record_unsent(sum([len(data) for _, _, data in self._unsent]) if is_unread else 0)
        if not is_unread:
            self._unsent.clear()
        elif not self._waits_for_reader:
            self._waits_for_reader = True
            self._endpoint.create_task(self._wait_for_reader())
        was_busy, self.is_busy = self.is_busy, is_unread or self._promised_bytes > PROMISED_BYTES_MAX
        if was_busy and not self.is_busy:
            for queue in self._queues.values():
                queue.resume()

    def _send_frame(self) -> None:
        unsent = self._unsent
        answers = [unsent.popleft()]
        free_bytes = FRAME_BYTES - len(answers[0][2])
        while unsent and (free_bytes := free_bytes - len(unsent[0][2]) - ITEM_BYTES) > 0:
            answers.append(unsent.popleft())
        try:
            self._send(answers)
        except MessageTooLargeError as error:  # such an answer is alone
            status, data = failure(LOST, f"the reply cannot be sent: {error}")
            self._send([(answers[0][0], status, data)])

    async def _wait_for_reader(self) -> None:
        assert self._out is not None, "this node reads its own answers at once"
        try:
            if self._out.is_paused and not self._out.is_closed:
                await self._out.wait_writable(lambda: None)
        except NodeUnreachableError:  # the connection has ended, or the client has read nothing for long
            await asyncio.sleep(TICK_SECONDS)
        self._waits_for_reader = False
        self._flush()
