"""Warns about actor classes whose state is slow to save (ACTOR-43)."""

from typing import Final

from casty.base.logs import logger_of
from casty.replicated.execution.actor_class import ActorClass
from casty.replicated.store import keys as store_keys

logger = logger_of(__name__)

SLOW_SECONDS: Final = 0.001
SLOW_MESSAGES: Final = 10
"""How many consecutive slow saves trigger the warning. A single slow save may be due to a busy machine."""
WATCHED_BYTES_MIN: Final = 1024
"""The minimum record size for which saves are timed. Below it, size cannot be what makes a save slow."""


class SlowStates:
    """Counts slow saves per class and size bucket, so that small actors do not mask a large one."""

    def __init__(self) -> None:
        self._streaks: dict[tuple[str, int], int] = {}
        self._warned: set[str] = set()

    def record_save(self, actor_class: ActorClass, record: bytes, seconds: float) -> None:
        """Record how long it took to save the actor that was loaded from `record`."""
        key = actor_class.name, len(record).bit_length()
        streak = 0
        if seconds > SLOW_SECONDS:
            streak = self._streaks.get(key, 0) + 1
        self._streaks[key] = streak
        if streak >= SLOW_MESSAGES and actor_class.name not in self._warned:
            self._warned.add(actor_class.name)
            attributes = store_keys.attributes_of(record).items()
            size, name = max(
                (len(value) if isinstance(value, bytes) else 0, name) for name, value in attributes
            )
            text = (
                "each message takes %.1f ms to save an actor of %s, whose attribute %r has %d bytes: "
                "use a Table for data that grows"
            )
            if size:  # otherwise all attributes are already tables, and only their metadata is large
                logger.warning(text, seconds * 1000, actor_class.kind.__qualname__, name, size)
