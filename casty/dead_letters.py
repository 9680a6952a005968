"""Counts and logs undeliverable messages (dead letters), and passes them to `on_dead_letter`."""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import dataclass

from casty.base.exceptions import EXIT_EXCEPTIONS, for_user_log, line_of, raise_from_loop
from casty.base.logs import logger_of

logger = logger_of(__name__)


@dataclass(frozen=True, slots=True)
class DeadLetter:
    """A message from `send` that could not be delivered, or whose delivery is uncertain.

    A failed `ask` raises an error instead of producing a dead letter.
    """

    message: object
    """The message that was sent."""
    address: str
    """The receiver's name, or `@` and a number for an anonymous actor."""
    node_id: str | None
    """The receiver's node, or `None` outside a cluster."""
    reason: str
    """A human-readable explanation of why delivery failed."""
    may_be_handled: bool = False
    """True if the outcome is unknown, so a replicated actor may have handled the message or may yet do so."""

    @property
    def location(self) -> str:
        """The receiver's address and node, formatted as in log messages."""
        if self.node_id is None:
            return self.address
        return f"{self.address} on node {self.node_id}"


class DeadLetters:
    """Counts an actor system's undeliverable messages, without keeping the messages in memory."""

    __slots__ = ("_hook", "count")

    def __init__(self, hook: Callable[[DeadLetter], object] | None = None) -> None:
        self.count = 0
        self._hook = hook

    def add(self, letter: DeadLetter) -> None:
        self.count += 1
        if logger.isEnabledFor(logging.DEBUG):
            text = "dead letter for %s: %s (%s)"
            logger.debug(
                text, letter.location, _kind(letter.message), letter.reason, extra={"actor": letter.address}
            )
        if self._hook is not None:
            try:
                self._hook(letter)
            except BaseException as error:
                # A failing hook must not break the sender or the actor that is stopping.
                if isinstance(error, EXIT_EXCEPTIONS):
                    raise_from_loop(error)
                text = "on_dead_letter raised %s for a %s to %s"
                kind = _kind(letter.message)
                fields = {"actor": letter.address}
                logger.error(
                    text, line_of(error), kind, letter.location, exc_info=for_user_log(error), extra=fields
                )


def _kind(message: object) -> str:
    return type(message).__qualname__
