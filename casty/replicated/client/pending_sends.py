"""Tracks fire-and-forget messages to replicated actors until their outcome is known."""

import asyncio
from functools import partial

from casty.base import platform
from casty.base.logs import logger_of
from casty.dead_letters import DeadLetter
from casty.errors import CastyError, CommitUncertainError
from casty.node.endpoint import Endpoint
from casty.replicated.protocol.replies import error_text
from casty.replicated.protocol.requests import OK, OutcomeCallback, Response
from casty.replicated.protocol.shedding import SHED

logger = logger_of(__name__)

SEND_SECONDS = 30.0
"""How long `send` keeps retrying before the message becomes a dead letter."""

SENDS_MAX = 1024
"""The maximum number of sends in flight. Further senders wait, which provides backpressure."""


class PendingSends:
    """Limits the number of sends in flight, and reports failed ones as dead letters."""

    def __init__(self, endpoint: Endpoint) -> None:
        self._endpoint = endpoint
        self._slots = asyncio.Semaphore(SENDS_MAX)
        self._in_flight: dict[object, tuple[str, object]] = {}
        self._watcher: asyncio.Task[None] | None = None

    async def begin(self, address: str, message: object) -> OutcomeCallback | None:
        """Wait until another message may be sent, and return the callback for that message's outcome.

        Waiting senders proceed in the order in which they called this method.

        If the endpoint is not running, record a dead letter and return None.
        """
        if not self._endpoint.is_started or self._endpoint.is_ending:
            if self._endpoint.is_ending:
                why = "the sender has shut down"
            else:
                why = "this node has not started"
            self.report_lost(DeadLetter(message, address, None, why))
            return None
        await self._slots.acquire()
        self._watcher = self._watcher or self._endpoint.create_task(self._watch_loop(), eager=True)
        key = object()
        self._in_flight[key] = address, message
        return partial(self._on_outcome, key)

    async def _watch_loop(self) -> None:
        """Log the sends still in flight if `asyncio.run` cancels this task before a graceful shutdown."""
        try:
            await self._endpoint.loop.create_future()
        except asyncio.CancelledError:
            for address, message in self._in_flight.values():
                self._warn(DeadLetter(message, address, None, "the event loop stopped before the reply", True))
            raise

    def _on_outcome(self, key: object, outcome: Response | CastyError) -> None:
        address, message = self._in_flight.pop(key)
        self._slots.release()
        if not isinstance(outcome, Response):
            self.report_lost(
                DeadLetter(message, address, None, str(outcome), isinstance(outcome, CommitUncertainError))
            )
        elif outcome == SHED:
            self.report_lost(DeadLetter(message, address, None, error_text(outcome)))
        elif outcome.status != OK:  # it was delivered, so the leader logs any failure
            self._endpoint.dead_letters.add(DeadLetter(message, address, None, error_text(outcome)))
            observer = platform.current().failure_observer
            if observer is not None:
                observer.message_failed(address, error_text(outcome))

    def report_lost(self, letter: DeadLetter) -> None:
        """Record a dead letter for a message that may not have been delivered, and log a warning."""
        self._warn(letter)
        self._endpoint.dead_letters.add(letter)

    def _warn(self, letter: DeadLetter) -> None:
        """Log a warning about a lost message, since the cluster may have no record of that message."""
        kind = type(letter.message).__qualname__
        fate = "may be" if letter.may_be_handled else "is"
        fields = {"actor": letter.address, "node": self._endpoint.known_as}
        logger.warning("a sent %s for %s %s lost: %s", kind, letter.address, fate, letter.reason, extra=fields)

    async def wait_for_senders(self) -> None:
        """Wait until every sender that is currently blocked has obtained a slot."""
        async with self._slots:
            pass
