"""`Transaction`: one message, and all the actors that it asks (spec REPLICA-16). Pure.

How it works. Each actor that gets a message has an `Invocation`. When that ends, its writes join a list. An
actor that is asked again reads a draft of its keys with its earlier writes. An invocation that fails cuts the
list back to its savepoint. At the end, the list becomes one set of writes.

What must never happen: a transaction changes the data that it reads. So it can be thrown away at any moment,
and an actor can iterate over its table while it asks.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final, Protocol

from casty.base import platform
from casty.base.sorted_map import SortedMap
from casty.errors import ReentrancyError
from casty.replicated.store import ids
from casty.replicated.store import keys as store_keys
from casty.replicated.store.keys import Channel, OutboxMessage
from casty.replicated.store.pending import View
from casty.replicated.store.state_machine import Writes

DEPTH_MAX: Final = 32
"""So many actors may run inside one another. That is far from the recursion limit of Python."""

type Counts = Mapping[tuple[str, ...], int]
"""How many timers, messages and jobs of each type an actor has made in this transaction."""


class UnreadableError(Exception):
    """This version of the program cannot run a message. Another version may be able to.

    `kind` is the type of the error for the asker, and `address` the actor. `row` is the stored value that
    cannot be read, if it is part of a table.
    """

    def __init__(self, kind: str, text: str, address: str, row: bytes | None = None) -> None:
        super().__init__(text)
        self.kind = kind
        self.address = address
        self.row = row


class Step(Protocol):
    """The part of an `Invocation` that its transaction needs to commit it or roll it back."""

    address: str
    data: SortedMap
    """The state that the invocation started from."""
    writes: Writes
    sent: list[tuple[Channel, OutboxMessage]]
    counts: Counts
    previous: Step | None
    """The same actor's previous step in this transaction."""


class Transaction:
    """Reads the view, which must not change meanwhile. Without a `cause`, it gets a random one."""

    __slots__ = (
        "_causation_id",
        "_latest",
        "_running",
        "_steps",
        "conversions",
        "may_ask",
        "read",
        "unreadable",
        "view",
    )

    def __init__(self, view: View, causation_id: bytes | None = None, *, may_ask: bool = True) -> None:
        self.view = view
        self.may_ask = may_ask
        self.read: dict[str, None] = {}
        """The actors that it has read, also those that do not exist."""
        self.unreadable: UnreadableError | None = None
        """It ends the whole transaction, even if `receive` has caught it."""
        self.conversions = 0
        """How many states of another version it converts. With one, a limit is not the fault of its message."""
        self._causation_id = causation_id
        self._running: list[str] = []
        self._steps: list[Step] = []
        self._latest: dict[str, Step | None] = {}

    @property
    def causation_id(self) -> bytes:
        """The id of the message that has begun it."""
        self._causation_id = self._causation_id or platform.current().random.randbytes(ids.ID_BYTES)
        return self._causation_id

    def abort(self, error: UnreadableError) -> UnreadableError:
        """Ends the whole transaction. Returns the first of such errors."""
        self.unreadable = self.unreadable or error
        return self.unreadable

    def begin_conversion(self) -> None:
        """Notes that a state may need a conversion, which the time limit may interrupt."""
        self.conversions += 1

    def cancel_conversion(self) -> None:
        """Notes that this state needs none."""
        self.conversions -= 1

    def state_of(self, address: str) -> tuple[SortedMap, Counts]:
        """The keys of an actor and its counts, with its changes so far."""
        self.read[address] = None
        if (step := self._latest.get(address)) is None:
            return self.view.data, {}
        draft = step.data.draft(store_keys.ranges_of(address))
        step.writes.apply_to(draft)
        return draft, step.counts

    def check_ask(self, address: str) -> None:
        """Raises ReentrancyError if this actor cannot run now."""
        if address in self._running or len(self._running) >= DEPTH_MAX:
            why = "it is running" if address in self._running else f"asks nest at most {DEPTH_MAX} deep"
            chain = " → ".join([*self._running, address])
            raise ReentrancyError(f"{address} cannot be asked, because {why}: {chain}; use send")

    def begin(self, address: str) -> int:
        """Notes that an actor runs, and returns its savepoint."""
        self._running.append(address)
        return len(self._steps)

    def end(self, step: Step) -> None:
        """Keeps the changes of the actor that has begun last."""
        step.previous = self._latest.get(self._running.pop())
        if step.writes.keys or step.writes.ranges:
            self._latest[step.address] = step
            self._steps.append(step)

    def roll_back(self, savepoint: int) -> None:
        """Undoes the changes of the actor that has begun last, and of those that it has asked."""
        self._running.pop()
        while len(self._steps) > savepoint:
            step = self._steps.pop()
            self._latest[step.address] = step.previous

    def result(self) -> tuple[Writes, list[Channel]]:
        """Ends the transaction, and returns its writes and the channels of the messages that it sent."""
        steps = self._steps
        # Steps refer back to the transaction. Breaking the cycle frees them without the garbage collector.
        self._steps = []
        self._latest.clear()
        sent = [channel for step in steps for channel, _ in step.sent]
        if len(steps) == 1:
            return steps[0].writes, sent
        by_actor: dict[str, Writes] = {}
        for step in steps:  # an actor deletes only ranges of its own keys
            if by_actor.setdefault(step.address, step.writes) is not step.writes:
                by_actor[step.address].extend(step.writes)
        writes = Writes()
        for own in by_actor.values():
            writes.ranges += own.ranges
            writes.keys |= own.keys
        return writes, sent
