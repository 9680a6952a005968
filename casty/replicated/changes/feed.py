"""Serves change feeds from a member's store, one page at a time (spec CHANGES-2).

All of a reader's state is in its cursor, so a slow or disconnected reader costs the cluster nothing.

The store may change while a page is being built. This is harmless, because a changed actor moves to the end of
the index. A reader that reaches the end has therefore seen the current state of every actor.
"""

from collections.abc import Callable, Collection
from dataclasses import dataclass, field
from functools import partial
from typing import Final, NamedTuple

from casty.base.addresses import has_key
from casty.base.text import shown
from casty.errors import CastyError, SerializationError
from casty.replicated.execution.executor import Executor
from casty.replicated.execution.telemetry import Telemetry
from casty.replicated.execution.transaction import UnreadableError
from casty.replicated.protocol.requests import (
    CURSOR_EXPIRED,
    FRAME_BYTES,
    GONE,
    ITEM_BYTES,
    LOST,
    NOT_FOUND,
    OK,
    UNCHANGED,
    FeedRequest,
    OutcomeCallback,
    Response,
    failure,
)
from casty.replicated.scheduling.observers import Observers
from casty.replicated.scheduling.request_queues import QueuedFrame
from casty.replicated.store import ids
from casty.replicated.store import keys as store_keys
from casty.replicated.store.change_index import DELETED, FeedState, feed_state_key, last_change_key
from casty.replicated.store.clock import LogClock
from casty.replicated.store.keys import CHANGES
from casty.replicated.store.pending import View
from casty.replicated.store.state_machine import REVISION_BYTES, Store
from casty.serialization.packing import pack

PAGE_STEPS: Final = 256
"""The maximum number of index entries per page, which bounds the delay for a client's other reads."""

_NO_REVISION: Final = bytes(REVISION_BYTES)
_FEED_BYTES: Final = 8

type Forward = Callable[[QueuedFrame, tuple[str, bytes, bytes | None], UnreadableError, OutcomeCallback], bool]
"""Forwards a query that this version cannot run to a member that can. Returns False if there is none."""


class Cursor(NamedTuple):
    """A reader's position in a change feed."""

    feed: bytes
    """A hash of the cluster, index and query, used to reject a cursor from another feed."""
    start: bytes
    """The latest revision when the reader started. The reader does not need earlier deletions."""
    position: bytes

    @classmethod
    def decode(cls, data: bytes) -> Cursor:
        return cls(data[:_FEED_BYTES], data[_FEED_BYTES:-REVISION_BYTES], data[-REVISION_BYTES:])

    def encode(self) -> bytes:
        return b"".join(self)


@dataclass(slots=True)
class _Page:
    """A page of changes under construction."""

    cursor: Cursor
    items: list[tuple[bytes, str, str, bytes]] = field(default_factory=list[tuple[bytes, str, str, bytes]])
    size: int = 0
    steps: int = 0

    def add(self, cursor: Cursor, key: str, response: Response) -> bool:
        """Append an item, or return False if the page is full."""
        self.size += 2 * ITEM_BYTES + 4 * len(key) + len(response.data)
        if self.items and self.size > FRAME_BYTES:
            return False
        self.items.append((cursor.encode(), key, response.status, response.data))
        self.cursor = cursor
        return True

    def end_with(self, cursor: Cursor, key: str, done: OutcomeCallback, outcome: Response | CastyError) -> None:
        """Finish the page with the result of a forwarded query.

        The other member's store may be ahead of ours, so any further item needs a new read barrier.
        """
        if isinstance(outcome, Response):
            self.add(cursor, key, outcome)
            outcome = self.response(is_last=False)
        done(outcome)

    def response(self, *, is_last: bool) -> Response:
        return Response(OK, pack((self.items, self.cursor.encode(), is_last)))


class Feeds:
    """Answers change feed requests. `declared` lists the actor types replicated with `changes=True`."""

    def __init__(
        self,
        store: Store,
        clock: LogClock,
        executor: Executor,
        telemetry: Telemetry,
        observers: Observers,
        declared: Collection[str],
        cluster_id: Callable[[], bytes | None],
        forward: Forward,
    ) -> None:
        self._store = store
        self._clock = clock
        self._executor = executor
        self._telemetry = telemetry
        self._observers = observers
        self._declared = declared
        self._cluster_id = cluster_id
        self._forward = forward

    def read(self, frame: QueuedFrame, request: FeedRequest) -> bool:
        """Add one item to the page for `request`. Return False if the page needs more steps."""
        done = partial(frame.respond, request.id)
        page = frame.progress if isinstance(frame.progress, _Page) else self._begin(frame, request)
        frame.progress = None
        if isinstance(page, _Page):
            frame.progress = page if self._step(frame, page, request, done) else None
        elif isinstance(page, Response):
            done(self._telemetry.report_if_failed(request.actor_type, page, request.context))
        elif page is not None:
            done(page)
        return frame.progress is None

    def _begin(self, frame: QueuedFrame, request: FeedRequest) -> _Page | Response | CastyError | None:
        """Start handling a change feed request.

        Return a new page to fill, or the outcome if it is already known. Return None if the request has to
        wait for an actor to change.
        """
        _, name, query, _, known, is_up_to_date = request
        if not store_keys.is_address(name) or has_key(name):
            text = f"cannot read the changes of {shown(name)}; expected the name of an actor type"
            frame.caller.quota.refuse("name", text)
            return SerializationError(text)
        if (forbidden := frame.caller.check_role(name, query)) is not None:
            return forbidden
        data = self._store.data
        keys = (feed_state_key(name), last_change_key(name))
        switch = FeedState.find(data, name)
        if switch is None and name not in self._declared:
            return failure(NOT_FOUND, f"{name!r} has no change feed: call replicate({name!r}, …, changes=True)")
        if switch is None or switch.unindexed is not None:
            return self._wait(keys, frame, request)
        try:
            self._executor.check_query(self._view(), name, query, frame.caller.owner)
        except UnreadableError as error:
            return failure(error.kind, str(error))
        # Deriving the id from all of these invalidates a cursor when any of them changes.
        feed = ids.derive(self._cluster_id(), name, switch.revision, ids.fingerprint(query))[:_FEED_BYTES]
        last = data.get(last_change_key(name)) or _NO_REVISION
        if known is None:
            cursor = Cursor(feed, last, _NO_REVISION)
        else:
            cursor = Cursor.decode(known)
        if cursor.feed != feed or len(cursor.start) != REVISION_BYTES:
            text = "the cursor belongs to another query or predates a restore"
            return failure(CURSOR_EXPIRED, text)
        if is_up_to_date and frame.may_wait and self._next_key(name, cursor) is None:
            return self._wait(keys, frame, request)
        return _Page(cursor)

    def _wait(self, keys: tuple[bytes, ...], frame: QueuedFrame, request: FeedRequest) -> Response | None:
        if not frame.may_wait:
            return Response(UNCHANGED)
        self._observers.add(keys, frame, request)
        return None

    def _next_key(self, name: str, cursor: Cursor) -> bytes | None:
        prefix = store_keys.prefix_of(CHANGES, name)
        return self._store.data.first(prefix, prefix + cursor.position + b"\0")

    def _step(self, frame: QueuedFrame, page: _Page, request: FeedRequest, done: OutcomeCallback) -> bool:
        """Process the next entry in the change index, and return whether the page needs more steps.

        The finished page is passed to the `done` callback.
        """
        name = request.actor_type
        query = request.message
        context = request.context
        data = self._store.data
        switch = FeedState.find(self._store.data, name)
        if switch is None or switch.forgotten > max(page.cursor.start, page.cursor.position):
            text = "the cursor is too old: a later deletion is no longer recorded"
            expired = failure(CURSOR_EXPIRED, text)
            done(self._telemetry.report_if_failed(name, expired, context))
            return False
        index_key = self._next_key(name, page.cursor)
        if index_key is None or page.steps == PAGE_STEPS:
            done(page.response(is_last=index_key is None))
            return False
        value = data.get(index_key) or b""
        cursor = page.cursor._replace(position=index_key[-REVISION_BYTES:])
        key = value[1:].decode()
        address = store_keys.address_of(name, key)
        response: Response | None
        if value.startswith(DELETED):
            # A reader that started after the deletion never saw the actor.
            is_news = cursor.position > cursor.start and data.get(store_keys.actor_key(address)) is None
            response = Response(GONE) if is_news else None
        else:
            try:
                response = self._answer(frame, address, query, context)
            except UnreadableError as error:
                end = partial(page.end_with, cursor, key, done)
                if self._forward(frame, (address, query, context), error, end):
                    return False
                response = failure(error.kind, str(error))
        if response is not None and not page.add(cursor, key, response):
            done(page.response(is_last=False))
            return False
        if response is not None:
            self._telemetry.report_if_failed(address, response, context)
        page.cursor = cursor
        page.steps += 1
        return True

    def _answer(self, frame: QueuedFrame, address: str, query: bytes, context: bytes | None) -> Response:
        result = self._executor.run(self._view(), address, query, context, frame.caller.owner, may_ask=False)
        if len(result.data) > self._executor.bytes_max:
            return failure(LOST, f"the reply of {len(result.data):,} bytes is too large; return less data")
        return Response(result.status, result.data)

    def _view(self) -> View:
        return View(self._store.data, self._clock.now())
