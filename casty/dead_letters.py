"""Counts and logs dead letters: messages that no actor will handle. `on_dead_letter` gets each of them."""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import dataclass

from casty.base.exceptions import EXIT_EXCEPTIONS, for_log, line_of, raise_from_loop
from casty.base.logs import logger_of

logger = logger_of(__name__)


@dataclass(frozen=True, slots=True)
class DeadLetter:
    """A sent message that was not handled, unless `may_be_handled` says otherwise. A failed ask is not one,
    because its asker gets an error."""

    message: object
    """What was sent."""
    address: str
    """The name or `@` number of the receiver."""
    node_id: str | None
    """The receiver's node; None in a system without a cluster."""
    reason: str
    """Why it was not handled, in words for people."""
    may_be_handled: bool = False
    """True if the outcome is unknown: a replicated actor may have handled the message, or may still do so."""

    @property
    def place(self) -> str:
        """The receiver, as log lines name it."""
        return self.address if self.node_id is None else f"{self.address} on node {self.node_id}"


class DeadLetters:
    """Counts the dead letters of one system. It does not keep the messages, so their memory is freed."""

    __slots__ = ("_hook", "count")

    def __init__(self, hook: Callable[[DeadLetter], object] | None = None) -> None:
        self.count = 0
        self._hook = hook

    def add(self, letter: DeadLetter) -> None:
        self.count += 1
        if logger.isEnabledFor(logging.DEBUG):
            text = "dead letter for %s: %s (%s)"
            logger.debug(
                text, letter.place, _kind(letter.message), letter.reason, extra={"actor": letter.address}
            )
        if self._hook is not None:
            try:
                self._hook(letter)
            except BaseException as error:
                # An error of the hook must not reach the sender or the actor that is stopping.
                if isinstance(error, EXIT_EXCEPTIONS):
                    raise_from_loop(error)
                text = "on_dead_letter raised %s for a %s to %s"
                kind = _kind(letter.message)
                fields = {"actor": letter.address}
                logger.error(text, line_of(error), kind, letter.place, exc_info=for_log(error), extra=fields)


def _kind(message: object) -> str:
    return type(message).__qualname__
