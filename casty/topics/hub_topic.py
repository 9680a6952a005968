"""The implementation of `Topic`, which checks the arguments and passes them to the system's hub."""

from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from typing import Any, override

from casty.actor import Context
from casty.base.arguments import checked_count, checked_text, shown_value
from casty.runtime.cell import Cell
from casty.runtime.mailbox import BoundedMailbox
from casty.runtime.message_types import classes_of
from casty.runtime.registry import NAME_BYTES_MAX
from casty.topics.events import Gap, Presence
from casty.topics.hub import Hub
from casty.topics.subscribers import Inbox, Stream, Subscription
from casty.topics.topic import Topic


class HubTopic[M](Topic[M]):
    def __init__(self, hub: Hub, name: str, kind: object) -> None:
        self.name = _checked_name("a topic's name", name)
        self._hub = hub
        self._accepted = classes_of(kind, Topic) or (object,)
        if self._accepted == (object,) and kind is not object and kind is not Any:
            raise TypeError(
                f"a topic's kind must be a class (not a protocol), a union or an alias, not {shown_value(kind)}"
            )

    @override
    async def publish(self, msg: M) -> None:
        if not isinstance(msg, self._accepted):
            raise TypeError(f"the topic {self.name!r} does not carry {type(msg).__qualname__}")
        await self._hub.publish(self.name, msg)

    @override
    @asynccontextmanager
    async def subscribe(self, *, present_as: str | None = None, backlog: int = 10_000) -> AsyncGenerator[Any]:
        stream = Stream(self._subscription(present_as, backlog), self._hub.catch_up)
        await self._hub.add(stream)
        try:
            yield stream
        finally:
            self._hub.remove(stream)

    @override
    async def subscribe_actor(self, ctx: Any, *, present_as: str | None = None, backlog: int = 10_000) -> None:
        cell = self._cell_of(ctx)
        if isinstance(mailbox := cell.new_mailbox(), BoundedMailbox) and mailbox.when_full != "wait":
            raise ValueError(f"a mailbox with {mailbox.when_full!r} would lose events silently; use 'wait'")
        for kind in (*self._accepted, Gap, *([] if present_as is None else [Presence])):
            if cell.accepted is not None and not issubclass(kind, cell.accepted):
                raise TypeError(f"add {kind.__name__} to the message type of {cell.kind.__qualname__}")
        hub = self._hub
        inbox = Inbox(self._subscription(present_as, backlog), hub.catch_up, cell)
        if cell not in hub.inboxes:
            await ctx.enter(_inboxes_of(hub, cell))
        inboxes = hub.inboxes[cell]
        await hub.add(inbox)
        if hub.inboxes.get(cell) is inboxes:
            self.unsubscribe_actor(ctx)
            inboxes[self.name] = inbox
        else:  # the caller is a task that has outlived its actor
            hub.remove(inbox)

    @override
    def unsubscribe_actor(self, ctx: Context[Any]) -> None:
        if inbox := self._hub.inboxes.get(self._cell_of(ctx), {}).pop(self.name, None):
            if inbox.is_behind:
                self._hub.catch_up(inbox)
            self._hub.remove(inbox)

    @override
    async def present(self) -> frozenset[str]:
        await self._hub.ready()
        await self._hub.registry.checkpoint()
        return self._hub.present(self.name)

    def _subscription(self, name: str | None, backlog: int) -> Subscription:
        name = "" if name is None else _checked_name("present_as", name)
        return Subscription(self.name, self._accepted, name, checked_count("backlog", backlog, least=1))

    def _cell_of(self, ctx: Any) -> Cell:
        cell = getattr(ctx, "_cell", None)
        if not isinstance(cell, Cell) or cell.host is not self._hub.registry:
            raise TypeError(f"expected the context of an actor in the topic's system, not {shown_value(ctx)}")
        cell.host.check_loop()
        return cell


@asynccontextmanager
async def _inboxes_of(hub: Hub, cell: Cell) -> AsyncGenerator[None]:
    inboxes = hub.inboxes[cell] = {}
    try:
        yield
    finally:
        del hub.inboxes[cell]
        for inbox in inboxes.values():
            hub.remove(inbox)


def _checked_name(what: str, name: str) -> str:
    if not 1 <= len(checked_text(what, name).encode()) <= NAME_BYTES_MAX:
        raise ValueError(f"{what} must have 1 to {NAME_BYTES_MAX} bytes, unlike {name[:40]!r}")
    return name
