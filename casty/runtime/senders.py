"""Identifies the actor that sends a message, for the rules that order other events after its messages."""

from collections.abc import Callable
from contextvars import ContextVar

current_actor: ContextVar[tuple[str, ...]] = ContextVar("casty_actor", default=())
"""The addresses of the actor to which the current task belongs, of its parent, and so on.

While a message from another node is delivered, it holds only `remote_sender` of that node.
"""


def remote_sender(node_id: str | None) -> str:
    """Return the name that stands for all actors of another node, whose messages do not name their senders."""
    return f"@@{node_id}"


class SenderIndex:
    """Knows who sent each message in one mailbox. Messages are identified by their keys in that mailbox."""

    __slots__ = ("_keys", "_on_leave", "_senders")

    def __init__(self) -> None:
        self._senders: dict[int, tuple[str, ...]] = {}
        self._keys: dict[tuple[str, ...], dict[int, None]] = {}
        self._on_leave: dict[int, list[Callable[[], None]]] = {}

    def add(self, key: int) -> None:
        """Record that the current actor has queued a message."""
        sender = self._senders[key] = current_actor.get()[:1]
        self._keys.setdefault(sender, {})[key] = None

    def remove(self, key: int) -> None:
        """Record that a message has left the mailbox, if it was there."""
        sender = self._senders.pop(key, None)
        if sender is not None:
            keys = self._keys[sender]
            del keys[key]
            if not keys:
                del self._keys[sender]
            for call in self._on_leave.pop(key, ()):
                call()

    def keys_of(self, sender: str) -> dict[int, None]:
        """Return the keys of a sender's queued messages, in order."""
        return self._keys.get((sender,), {})

    def on_leave(self, key: int, call: Callable[[], None]) -> None:
        """Make a call when a queued message leaves the mailbox."""
        self._on_leave.setdefault(key, []).append(call)
