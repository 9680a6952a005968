"""`Delivery`: a message from the outbox of a replicated actor. Its sender waits until `receive` has
returned."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any
from uuid import UUID

from casty.actor import Context, Progress
from casty.base.exceptions import for_asker, for_log, is_cancelled, line_of, safe_exception
from casty.base.futures import fail, resolve
from casty.base.logs import logger_of
from casty.errors import CastyError
from casty.runtime.context import MessageContext, Owner

logger = logger_of(__name__)


class _DeliveryContext(MessageContext):
    __slots__ = ("_id",)

    def __init__(self, cell: Owner, delivery_id: UUID) -> None:
        super().__init__(cell, None)
        self._id = delivery_id

    @property
    def delivery_id(self) -> UUID:
        return self._id


class Delivery:
    """Takes the place of the asker."""

    __slots__ = ("_id", "outcome", "progress")

    def __init__(self, delivery_id: UUID, outcome: asyncio.Future[None]) -> None:
        self.outcome = outcome
        self.progress: Progress = "still queued"
        self._id = delivery_id

    def done(self) -> bool:
        return self.outcome.done()

    def reply(self, value: object, /) -> None:
        resolve(self.outcome, None)

    def fail(self, error: CastyError, /) -> None:
        fail(self.outcome, error)

    async def deliver(
        self, cell: Owner, receive: Callable[[Any, Context[Any]], Awaitable[None]], message: object
    ) -> None:
        """Calls `receive`. The actor continues after an error, because the message will be repeated."""
        try:
            await receive(message, _DeliveryContext(cell, self._id))
        except BaseException as raised:  # also SystemExit: the repetitions would end one node after the other
            error = safe_exception(raised)
            if isinstance(error, KeyboardInterrupt | GeneratorExit) or is_cancelled(error):
                raise
            cell.host.note_failure(cell.kind)
            kind, text = (
                type(message).__qualname__,
                "actor %s failed in receive of %s, which will be repeated: %s",
            )
            logger.error(text, cell.ref, kind, line_of(error), exc_info=for_log(error))
            self.fail(for_asker(error, cell.ref.node_id, cell.ref.address, kind))
        else:
            self.reply(None)
