"""`SlowStates` warns of a class whose attributes take long to save (ACTOR-43)."""

from __future__ import annotations

from typing import Final

from casty.base.logs import logger_of
from casty.replicated.execution.actor_class import ActorClass
from casty.replicated.store import keys as store_keys

logger = logger_of(__name__)

SLOW_SECONDS: Final = 0.001
SLOW_MESSAGES: Final = 10
"""So many messages in a row must be slow, because a pause of the machine makes any single one slow."""
WATCHED_BYTES_MIN: Final = 1024
"""If a smaller state is slow, the cause is not its size, but many rows or the user's code."""


class SlowStates:
    """It counts by the class and by the magnitude of the size, so small actors do not hide a large one."""

    def __init__(self) -> None:
        self._streaks: dict[tuple[str, int], int] = {}
        self._warned: set[str] = set()

    def note(self, actor_class: ActorClass, record: bytes, seconds: float) -> None:
        """Records how long it took to save the actor that was loaded from `record`."""
        key = actor_class.name, len(record).bit_length()
        self._streaks[key] = streak = self._streaks.get(key, 0) + 1 if seconds > SLOW_SECONDS else 0
        if streak >= SLOW_MESSAGES and actor_class.name not in self._warned:
            self._warned.add(actor_class.name)
            attributes = store_keys.attributes_of(record).items()
            size, name = max(
                (len(value) if isinstance(value, bytes) else 0, name) for name, value in attributes
            )
            text = (
                "each message takes %.1f ms to save an actor of %s, whose attribute %r has %d bytes: "
                "use a Table for what grows"
            )
            if size:  # otherwise the notes on the keys of its tables are large
                logger.warning(text, seconds * 1000, actor_class.kind.__qualname__, name, size)
