"""`PendingSends`: the messages that were sent to replicated actors, and whose outcome is not known yet."""

from __future__ import annotations

import asyncio
from functools import partial

from casty.base import platform
from casty.base.logs import logger_of
from casty.dead_letters import DeadLetter
from casty.errors import CastyError, CommitUncertainError
from casty.network.endpoint import Endpoint
from casty.replicated.protocol.replies import error_text
from casty.replicated.protocol.requests import OK, OutcomeCallback, Response
from casty.replicated.protocol.shedding import SHED

logger = logger_of(__name__)

SEND_SECONDS = 30.0
"""How long a message that was sent may take until it is a dead letter."""

SENDS_MAX = 1024
"""So many messages may be on their way. Further senders wait."""


class PendingSends:
    """Limits the messages on their way, and reports those that fail as dead letters."""

    def __init__(self, endpoint: Endpoint) -> None:
        self._endpoint = endpoint
        self._slots = asyncio.Semaphore(SENDS_MAX)
        self._in_flight: dict[object, tuple[str, object]] = {}
        self._watcher: asyncio.Task[None] | None = None

    async def begin(self, address: str, message: object) -> OutcomeCallback | None:
        """Waits until there is room, in the order of the calls. Returns what takes the outcome, or None if the
        message is a dead letter."""
        if not self._endpoint.is_started or self._endpoint.is_ending:
            why = "its sender has ended" if self._endpoint.is_ending else "this node has not started"
            self._report_lost(DeadLetter(message, address, None, why))
            return None
        await self._slots.acquire()
        self._watcher = self._watcher or self._endpoint.create_task(self._watch_loop(), eager=True)
        self._in_flight[key := object()] = address, message
        return partial(self._on_outcome, key)

    async def _watch_loop(self) -> None:
        """`asyncio.run` cancels this task if the program ends without `close`, or does not wait for it."""
        try:
            await self._endpoint.loop.create_future()
        except asyncio.CancelledError:
            for address, message in self._in_flight.values():
                self._warn(DeadLetter(message, address, None, "the event loop ends before its reply", True))
            raise

    def _on_outcome(self, key: object, outcome: Response | CastyError) -> None:
        address, message = self._in_flight.pop(key)
        self._slots.release()
        if not isinstance(outcome, Response):
            self._report_lost(
                DeadLetter(message, address, None, str(outcome), isinstance(outcome, CommitUncertainError))
            )
        elif outcome == SHED:
            self._report_lost(DeadLetter(message, address, None, error_text(outcome)))
        elif outcome.status != OK:  # the actor has got it, and the leader logs a failure
            self._endpoint.dead_letters.add(DeadLetter(message, address, None, error_text(outcome)))
            observer = platform.current().failure_observer
            if observer is not None:
                observer.message_failed(address, error_text(outcome))

    def _report_lost(self, letter: DeadLetter) -> None:
        self._warn(letter)
        self._endpoint.dead_letters.add(letter)

    def _warn(self, letter: DeadLetter) -> None:
        """No member may know this message, so only this log can show it."""
        kind, fate = type(letter.message).__qualname__, "may be" if letter.may_be_handled else "is"
        fields = {"actor": letter.address, "node": self._endpoint.known_as}
        logger.warning("a sent %s for %s %s lost: %s", kind, letter.address, fate, letter.reason, extra=fields)

    async def wait_for_senders(self) -> None:
        """Waits until the senders that wait for room now have it."""
        async with self._slots:
            pass
