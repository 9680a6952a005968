"""`ActorDraft`: one actor's data, as a transaction has changed it so far. Pure."""

from casty.base.sorted_map import OrderedMap
from casty.replicated.store import keys as store_keys
from casty.replicated.store.state_machine import Writes


class ActorDraft:
    """Applies a stack of writes to a private copy of an actor's data, on demand and each only once (ACTOR-59).

    The copy is changed in place. That is safe because asks are not reentrant: the stack changes only while the
    actor is not running.
    """

    __slots__ = ("_address", "_data", "_stack", "_stored", "_undo")

    def __init__(self, stored: OrderedMap, address: str, first: Writes) -> None:
        self._stored = stored
        self._address = address
        self._stack = [first]
        self._data: OrderedMap | None = None
        self._undo: list[dict[bytes, bytes | None]] = []
        """For each element of the stack that `_data` includes, the values that it overwrote."""

    def push(self, writes: Writes) -> None:
        """Add the writes of the actor's latest message."""
        self._stack.append(writes)

    def pop(self) -> None:
        """Undo the writes of the actor's latest message."""
        writes = self._stack.pop()
        if len(self._undo) <= len(self._stack):
            return
        overwritten = self._undo.pop()
        draft = self._data
        self._data = None
        # Saving a deleted range would make `Table.clear` read every row, so `read` starts again instead.
        if draft is not None and not writes.ranges:
            draft.update(overwritten)
            self._data = draft

    def read(self) -> OrderedMap:
        """Return the actor's data with all writes applied. It is valid until the next `push` or `pop`."""
        draft = self._data
        self._data = None  # an exception, such as RecursionError, must not leave a half-updated draft
        if draft is None:
            draft = self._stored.draft(store_keys.ranges_of(self._address))
            self._undo.clear()
        for writes in self._stack[len(self._undo) :]:
            self._undo.append({key: draft.get(key) for key in writes.keys})
            writes.apply_to(draft)
        self._data = draft
        return draft
