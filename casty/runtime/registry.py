"""`Registry` spawns and stops the actors of one system, and delivers messages to them by address."""

from __future__ import annotations

import asyncio
import unicodedata
from collections.abc import Callable, Collection
from functools import partial
from typing import Any

from casty.actor import (
    Actor,
    ActorRef,
    Envelope,
    Mailbox,
    Supervision,
    System,
    checked_mailbox,
    checked_strategy,
)
from casty.base.arguments import checked_text
from casty.base.logs import logger_of
from casty.dead_letters import DeadLetters
from casty.errors import (
    ActorFailedError,
    ActorNotFoundError,
    CastyError,
    NameTakenError,
    SystemStoppedError,
)
from casty.runtime.cell import LIVE, NESTED_MAX, Cell, stop_in_order
from casty.runtime.construction import construct, give_context
from casty.runtime.context import MessageContext
from casty.runtime.groups import Groups
from casty.runtime.host import Host
from casty.runtime.local_ref import CheckedRef, LocalRef, TracedRef, make_room
from casty.runtime.mailbox import BoundedMailbox, maker_of
from casty.runtime.meter import Meter
from casty.runtime.supervised_cell import SupervisedCell
from casty.runtime.tracing import Tracing

logger = logger_of(__name__)

NAME_BYTES_MAX = 255
"""Also limits how much text a peer can make this node log."""

NAMED_MAX = 10
"""How many actors one log line names."""


class Registry(Host["Cell"]):
    """The cells of one system, by address."""

    def __init__(
        self,
        system: System,
        *,
        mailbox: Mailbox,
        copy: Callable[[Any], Any] | None,
        admitted: Callable[[Any], None] | None,
        dead_letters: DeadLetters,
        tracing: Tracing | None,
        supervision: Supervision | None,
    ) -> None:
        super().__init__(system, mailbox=mailbox, copy=copy, dead_letters=dead_letters, tracing=tracing)
        self._admitted = admitted
        self._supervision = supervision
        """For actors that have no strategy of their own."""
        self._cells: dict[str, Cell] = {}
        self.groups = Groups(self)
        self._fallback: Callable[[str, Envelope], bool] = lambda address, envelope: False
        """Takes messages from other nodes for actors that are not here, and returns whether it did."""

    # Spawn and stop.

    async def spawn(
        self,
        actor: Callable[..., Actor[Any]],
        args: tuple[Any, ...],
        name: str | None,
        supervision: Supervision | None,
        kwargs: dict[str, Any],
        parent: Cell | None,
    ) -> ActorRef[Any]:
        self.bind()
        if self.nested >= NESTED_MAX:
            await asyncio.sleep(0)
        cell = self.admit(actor, args, name, supervision, kwargs, parent)
        await cell.start()
        return cell.ref

    def admit(
        self,
        actor: Callable[..., Actor[Any]],
        args: tuple[Any, ...],
        name: str | None,
        supervision: Supervision | None,
        kwargs: dict[str, Any],
        parent: Cell | None,
    ) -> Cell:
        """Checks, constructs and registers an actor. Without an `await`, so that no name is used twice.

        The caller must start it at once.
        """
        if self.is_closed and (parent is None or not parent.may_spawn):
            raise SystemStoppedError("the actor system has been shut down and spawns no more actors")
        if parent is not None and not parent.may_spawn:
            raise parent.stopped_error()
        if name is not None:
            self._check_name(name)
        instance = construct(actor, args, kwargs)
        strategy = supervision or instance.supervision or self._supervision
        if strategy is None:
            cell = Cell(self, instance, parent)
        else:
            make = partial(construct, actor, args, kwargs)
            cell = SupervisedCell(self, instance, parent, checked_strategy(strategy), make)
        address = name if name is not None else f"@{next(self.uids)}"
        mailbox = instance.mailbox
        if mailbox is not None:
            cell.new_mailbox = maker_of(checked_mailbox(mailbox))
        if self.tracing is not None:
            cell.ref = TracedRef(cell, address)
            cell.actor = self.tracing.traced(instance, cell.ref)
            cell.variables = self.tracing.context_of(cell.variables)
            cell.new_mailbox = self.tracing.maker_of(mailbox or self.mailbox)
        elif self.is_checked or mailbox is not None:
            cell.ref = CheckedRef(cell, address)
        else:
            cell.ref = LocalRef(cell, address)
        give_context(instance, MessageContext(cell, None))
        if self._admitted is not None:
            self._admitted(cell.generic_kind)
        self._cells[address] = cell
        if parent is not None:
            parent.add_child(cell)
        return cell

    def _check_name(self, name: str) -> None:
        check_name(name)
        if name in self._cells:
            raise NameTakenError(f"an actor named {name!r} lives on this node already")

    def forget(self, cell: Cell) -> None:
        del self._cells[cell.ref.address]

    async def stop_all(self, timeout: float | None) -> None:
        """Stops all actors, the youngest first, but Casty's own after all others. After `timeout` seconds,
        cancels those that are left."""
        roots = [cell for cell in self._cells.values() if cell.parent is None]
        roots.sort(key=lambda cell: not cell.ref.address.startswith("$"))
        try:
            async with asyncio.timeout(timeout):
                await stop_in_order(roots)
        except TimeoutError:
            busy = sorted(cell.ref.address for cell in self._cells.values() if cell.task is not None)
            logger.warning(
                "%d actors%s had not stopped in %g s and are cancelled; busy: %s",
                len(self._cells),
                self.on_node(),
                timeout,
                ", ".join(busy[:NAMED_MAX]) + (", …" if len(busy) > NAMED_MAX else ""),
            )
            for cell in roots:
                cell.kill()
            for cell in roots:
                await cell.wait_stopped()

    def is_called_by_actor(self) -> bool:
        """Whether the caller runs in the task of an actor."""
        here = asyncio.current_task()
        return any(cell.task is here for cell in self._cells.values())

    # Delivery.

    def find(self, address: str) -> Cell | None:
        return self._cells.get(address)

    def cells(self) -> Collection[Cell]:
        return self._cells.values()

    def find_live(self, name: str) -> Cell | None:
        """The actor for `lookup`: it has started, is not stopping, and has a name; else None."""
        cell = self._cells.get(name)
        return None if cell is None or cell.state is not LIVE or name.startswith("@") else cell

    def measure(self) -> None:
        """Begins to fill `meter`, which costs time."""
        self.meter = self.meter or Meter()

    def set_fallback(self, take: Callable[[str, Envelope], bool]) -> None:
        """Sets the function that gets the messages for which there is no actor. It returns whether it takes
        one."""
        self._fallback = take

    def deliver(self, address: str, envelope: Envelope, *, eager: bool = True) -> None:
        """Delivers a message from another node, without waiting. With `eager`, an ask runs an idle actor at
        once.

        If delivery fails, the ask fails; a message without an asker becomes a dead letter.
        """
        try:
            cell = self._cells.get(address)
            if cell is None:
                if self._fallback(address, envelope):
                    return
                raise ActorNotFoundError(f"there is no actor {address}{self.on_node()}")
            message, asker = envelope
            accepted = cell.accepted
            if accepted is not None and not isinstance(message, accepted):
                kind = type(message).__qualname__
                text = f"actor {address} takes {_list(accepted)}, not {kind}"
                raise ActorFailedError("UnhandledMessage", text, self.system.node_id, address, kind)
            if isinstance(cell.inbox, BoundedMailbox):
                make_room(cell, can_wait=False)
            if asker is None or not eager:
                cell.post(envelope)
            else:
                cell.ask(envelope)
        except CastyError as error:
            self.refuse(address, envelope, error)


def check_name(name: str, of: str = "actor") -> None:
    """Raises ValueError unless `name` is a valid actor name, and TypeError unless it is a str."""
    size = len(checked_text("an actor's name", name).encode(errors="replace"))
    if not 1 <= size <= NAME_BYTES_MAX:
        raise ValueError(f"the {of} name {name[:40]!r} has {size} bytes; 1 to {NAME_BYTES_MAX} are allowed")
    if name.startswith("@"):
        raise ValueError(f"the {of} name {name!r} starts with '@', which marks actors without a name")
    if not name.isprintable() and any(unicodedata.category(char) in ("Cc", "Cs") for char in name):
        raise ValueError(f"the {of} name {name!r} contains a control character or half a surrogate pair")


def _list(kinds: tuple[type, ...]) -> str:
    return " or ".join(kind.__qualname__ for kind in kinds)
