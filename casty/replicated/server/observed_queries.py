"""Answers `observe` requests: queries that wait until their result may have changed (spec REPLICA-11).

Each response carries a *version*, which identifies the state that the query read. The caller, or *observer*,
sends it back with its next request. That request is held until the version changes or the wait times out.
"""

from collections.abc import Iterable
from functools import partial
from typing import Final, NamedTuple

from casty.errors import CastyError
from casty.node.node import Node
from casty.raft.types import Millis
from casty.replicated.protocol.requests import (
    UNCHANGED,
    ObserveRequest,
    Response,
)
from casty.replicated.scheduling.observers import Keys, Observers
from casty.replicated.scheduling.request_queues import REQUEST_BYTES, QueuedFrame
from casty.replicated.server.queries import EncodedQuery, QueryRunner, invalid_address_error
from casty.replicated.server.timer_waits import TimerWaits
from casty.replicated.store import ids
from casty.replicated.store import keys as store_keys
from casty.replicated.store.clock import LogClock
from casty.replicated.store.state_machine import Store
from casty.serialization.packing import pack

CACHE_BYTES_MAX: Final = 16 << 20
"""The size of the response cache shared by observers. It fits the largest reply and is cleared every second."""

_DIGEST_PREFIX: Final = b"#"


class _CachedResponse(NamedTuple):
    """A cached response to an `observe` query, with the store keys that the query read and their version."""

    keys: Keys
    version: bytes
    time: Millis
    response: Response
    read: Iterable[str | bytes] = ()
    """The `read` of the query's `Result`, if this member has run it."""


class ObservedQueries:
    """Answers `observe` requests, which are queries that wait until the data that they read has changed.

    Responses are cached, so that many callers that wait on the same query cost a single run of it.
    """

    def __init__(
        self,
        node: Node,
        store: Store,
        clock: LogClock,
        observers: Observers,
        runner: QueryRunner,
        timer_waits: TimerWaits,
    ) -> None:
        self._store = store
        self._clock = clock
        self._observers = observers
        self._runner = runner
        self._timer_waits = timer_waits
        self._cache: dict[EncodedQuery, _CachedResponse] = {}
        self._cache_bytes = 0
        node.on_tick(self._clear_cache)

    def answer(self, frame: QueuedFrame, request: ObserveRequest) -> bool:
        """Answer a long-polling query, or hold it if its data has not changed since the caller's last response.

        An invalid address, or a caller whose role forbids the query, is refused at once. Always return True.
        """
        number, address, message, context, known = request
        keys: Keys = (store_keys.actor_key(address),)
        query = (address, message, context)
        version = self._version_of(keys)
        cached = self._cache.get(query)
        if not store_keys.is_address(address):  # check before parking: an invalid address may be huge
            frame.refuse_name(number, invalid_address_error(address))
        elif (forbidden := frame.caller.check_role(address, message)) is not None:
            # Check first: the observer could otherwise be given another caller's response.
            # The version is constant, and the request is never parked, or it would show when the actor changes.
            frame.respond(number, self._versioned((), _DIGEST_PREFIX, forbidden).response)
        elif version == known:
            self._park(frame, request, keys)
        elif (
            cached is not None
            and cached.time >= frame.arrived
            and cached.version == self._version_of(cached.keys)
        ):
            self._respond_if_changed(frame, request, cached)
        elif (
            result := self._runner.run(frame, query, partial(self._relay, frame, request, version))
        ) is not None:
            keys = tuple(store_keys.actor_key(each) if isinstance(each, str) else each for each in result.read)
            cached = self._versioned(keys, self._version_of(keys), Response(result.status, result.data))
            cached = cached._replace(read=result.read)
            if self._cache_bytes > CACHE_BYTES_MAX:
                self._clear_cache()
            self._cache[query] = cached
            self._cache_bytes += REQUEST_BYTES * len(keys) + len(message) + len(result.data)
            self._respond_if_changed(frame, request, cached)
        return True

    def _version_of(self, keys: Keys) -> bytes:
        """Return a value that changes whenever any of the store keys `keys` is written.

        For one key, that is the revision (id) of its last write, or empty bytes if the key does not exist. For
        several, it is a digest that cannot equal any revision.
        """
        if len(keys) == 1:
            return store_keys.version_of(self._store.data.get(keys[0]))
        return _DIGEST_PREFIX + ids.derive(keys, [self._version_of((key,)) for key in keys])

    def _versioned(self, keys: Keys, version: bytes, response: Response) -> _CachedResponse:
        """Return a cache entry for `response`, with `version` added to its data for the caller to echo."""
        return _CachedResponse(
            keys, version, self._clock.now(), Response(response.status, pack((version, response.data)))
        )

    def _relay(
        self, frame: QueuedFrame, request: ObserveRequest, revision: bytes, outcome: Response | CastyError
    ) -> None:
        """Handle the outcome of an `observe` query that this member could not run, and may have forwarded.

        An exception is passed on at once, and a response only if it is new to the caller. We don't know which
        actors the query read, so the response is identified by a hash of itself and of the queried actor's
        `revision`.
        """
        if isinstance(outcome, Response):
            version = _DIGEST_PREFIX + ids.derive(revision, outcome)
            self._respond_if_changed(
                frame, request, self._versioned((store_keys.actor_key(request.address),), version, outcome)
            )
        else:
            frame.respond(request.id, outcome)

    def _respond_if_changed(self, frame: QueuedFrame, request: ObserveRequest, cached: _CachedResponse) -> None:
        """Send `cached` to the caller, unless it already has that version. In that case, wait for a change.

        An observer's first answer waits for due timers, like a query. Later ones need not: they report a change
        that has happened, and the timer's change will follow.
        """
        if request.known_version is None and self._timer_waits.hold(frame, request, cached.read):
            return
        if cached.version == request.known_version:
            self._park(frame, request, cached.keys)
        else:
            frame.respond(request.id, cached.response)

    def _park(self, frame: QueuedFrame, request: ObserveRequest, keys: Keys) -> None:
        """Delay the answer to an `observe` request until one of `keys` is written, or the wait times out.

        A request waits only once. If it has already waited, answer "unchanged" instead.
        """
        if frame.may_wait:
            self._observers.add(keys, frame, request)
        else:
            frame.respond(request.id, Response(UNCHANGED))

    def _clear_cache(self) -> None:
        self._cache.clear()
        self._cache_bytes = 0
