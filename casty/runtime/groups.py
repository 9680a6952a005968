"""Actor groups and their local members.

In a cluster, `casty.remote.groups` adds the members from other nodes.
"""

from __future__ import annotations

import asyncio
from hashlib import sha256
from itertools import count as numbers_from
from typing import Any, Final, Protocol, cast
from weakref import WeakValueDictionary

from casty.actor import ActorRef, Group
from casty.base import platform
from casty.base._protocol import GROUP_MEMBERS_MAX
from casty.base.arguments import checked_count, checked_timeout, shown_value
from casty.base.containers import OrderedSet
from casty.errors import ActorNotFoundError, SystemStoppedError
from casty.runtime.cell import Cell
from casty.runtime.deadlocks import Subtask, waiting_for
from casty.runtime.host import Host
from casty.runtime.local_ref import LocalRef

MEMBERS_MAX: Final = GROUP_MEMBERS_MAX
"""Maximum number of members of a group on one node (spec limit group_members_max)."""

YIELD_EVERY: Final = 256
"""Number of messages after which a broadcast yields to the event loop."""


class GroupObserver(Protocol):
    def group_created(self, name: str) -> None: ...

    def group_used(self, group: SharedGroup) -> None:
        """Called when an actor group is looked up or its membership changes."""


class Groups:
    """A system's actor groups by name, held weakly so that unused groups are freed."""

    def __init__(self, host: Host[Cell]) -> None:
        self.host = host
        self.found: WeakValueDictionary[str, SharedGroup] = WeakValueDictionary()
        self._observers: list[GroupObserver] = []
        self.numbers = numbers_from(1)
        self._changes: WeakValueDictionary[str, asyncio.Event] = WeakValueDictionary()
        """Membership-change events by group name, kept alive only by their waiters."""

    def group(self, name: str) -> SharedGroup:
        """Return the named group, creating it on first use."""
        group = self.found.get(name)
        if group is None:
            group = self.found[name] = SharedGroup(self, name)
            for observer in self._observers:
                observer.group_created(name)
        self.record_use(group)
        return group

    def subscribe(self, observer: GroupObserver) -> None:
        self._observers.append(observer)

    def record_use(self, group: SharedGroup) -> None:
        for observer in self._observers:
            observer.group_used(group)

    def members_here(self, name: str) -> tuple[int, list[str]]:
        """Return a group's membership version and the addresses of its local members.

        The version is 0 if there are no members. A system that is shutting down reports none, so that peers
        route messages elsewhere while its actors stop.
        """
        group = self.found.get(name)
        if group is None or not group.here or self.host.is_closed:
            return 0, []
        return group.number, list(group.here)

    async def changed(self, name: str) -> None:
        """Wait for the group's next membership change."""
        event = self._changes.get(name)
        if event is None:
            event = self._changes[name] = asyncio.Event()
        await event.wait()

    def notify_changed(self, name: str) -> None:
        """Wake the tasks that are waiting for the group's membership to change."""
        event = self._changes.pop(name, None)
        if event is not None:
            event.set()

    def end(self) -> None:
        """Wake the waiters of every group, because the system is shutting down."""
        for name in list(self._changes):
            self.notify_changed(name)


class SharedGroup(Group[Any]):
    """A `Group` that combines local members with those reported by other nodes."""

    def __init__(self, groups: Groups, name: str) -> None:
        self.name = name
        self.here: dict[str, ActorRef[Any]] = {}
        self.number = 0
        self._groups = groups
        self._remote: dict[str, tuple[ActorRef[Any], ...]] = {}
        self._refs: tuple[ActorRef[Any], ...] | None = None
        """Cache of all members in sorted order, or None after a change."""
        self._keys: tuple[bytes, ...] = ()
        """The sort key of each member in `_refs`."""
        self._node_id: str | None = None
        """The local node id used in `_keys`. It may not be assigned until the node starts."""
        # Start the round robin at random, so that nodes do not all pick the same member first.
        self._turn = platform.current().random.getrandbits(32)

    def join(self, ref: ActorRef[Any]) -> None:
        cell = self._cell_of(ref)
        if not cell.is_open or ref.address in self.here:
            return
        if len(self.here) >= MEMBERS_MAX:
            raise ValueError(
                f"group {self.name!r} has {MEMBERS_MAX:,} members on this node, the maximum allowed"
            )
        cell.groups = cell.groups or OrderedSet()
        cell.groups.add(self)
        self.here[ref.address] = cell.ref
        self._change_here()

    def leave(self, ref: ActorRef[Any]) -> None:
        cell = self._cell_of(ref)
        if cell.groups is not None and self in cell.groups:
            cell.groups.discard(self)
            del self.here[ref.address]
            self._change_here()

    def _cell_of(self, ref: ActorRef[Any]) -> Cell:
        if not isinstance(cast("object", ref), ActorRef):
            raise TypeError(f"a group member must be an ActorRef, not {shown_value(ref)}")
        host = self._groups.host
        cell = ref.cell if isinstance(ref, LocalRef) else None
        if cell is None or cell.host is not host:
            raise ValueError(
                f"{ref!r} does not belong to this system; call join() or leave() on the node where the actor "
                "runs"
            )
        host.check_loop()
        return cell

    def _change_here(self) -> None:
        self.number = next(self._groups.numbers)
        self._change()

    @property
    def has_members(self) -> bool:
        return bool(self.here or self._remote)

    def set_members_of(self, node_id: str, refs: tuple[ActorRef[Any], ...]) -> None:
        """Replace the list of this group's members on a remote node."""
        before = self._remote.pop(node_id, ())
        if refs:
            self._remote[node_id] = refs
        if refs != before:
            self._change()

    def _change(self) -> None:
        self._refs = None
        self._groups.record_use(self)
        self._groups.notify_changed(self.name)

    @property
    def refs(self) -> tuple[ActorRef[Any], ...]:
        node_id = self._groups.host.system.node_id
        if self._refs is None or self._node_id != node_id:
            refs = [*self.here.values(), *(ref for there in self._remote.values() for ref in there)]
            members = {_key_of(ref): ref for ref in refs}
            self._keys = tuple(sorted(members))
            self._refs = tuple(members[key] for key in self._keys)
            self._node_id = node_id
        return self._refs

    def next(self) -> ActorRef[Any]:
        refs = self.refs or self._refuse()
        self._turn = (self._turn + 1) % len(refs)
        return refs[self._turn]

    def by_key(self, key: str | bytes | int) -> ActorRef[Any]:
        data = _bytes_of(key)
        refs = self.refs or self._refuse()
        # Rendezvous hashing: the member with the highest hash for this key wins.
        return max(zip(self._keys, refs, strict=True), key=lambda member: sha256(member[0] + data).digest())[1]

    def _refuse(self) -> Any:
        raise ActorNotFoundError(f"group {self.name!r} has no members known to this node; call wait() first")

    async def send_all(self, msg: Any) -> None:
        """Send to all members concurrently, so that one full mailbox does not delay the others."""
        loop = asyncio.get_running_loop()
        me = asyncio.current_task()
        sending: list[asyncio.Task[None]] = []
        name = me.get_name() if me is not None else None
        try:
            for count, ref in enumerate(self.refs, 1):
                if isinstance(ref, LocalRef) and ref.cell.task is me:
                    await ref.send(msg)  # from a subtask, this could block on the sender's own mailbox
                else:
                    sending.append(asyncio.Task(ref.send(msg), loop=loop, name=name, eager_start=True))
                if not count % YIELD_EVERY:
                    await asyncio.sleep(0)
            for task in sending:
                if not task.done():
                    with waiting_for(Subtask(task)):
                        await asyncio.wait((task,))
        except asyncio.CancelledError:
            for task in sending:
                task.cancel()
            raise
        await asyncio.gather(*sending)

    async def wait(self, count: int = 1, *, timeout: float | None = None) -> tuple[ActorRef[Any], ...]:
        checked_count("count", count, least=1)
        host = self._groups.host
        host.bind()
        try:
            async with asyncio.timeout(checked_timeout(timeout)):
                while len(self.refs) < count:
                    if host.is_closed:
                        raise SystemStoppedError(
                            f"the system is shut down; no more actors can join {self.name!r}"
                        )
                    await self._groups.changed(self.name)
        except TimeoutError:
            text = f"group {self.name!r} has {len(self.refs)} of {count} members after {timeout or 0:g} s"
            raise TimeoutError(text) from None
        return self.refs


def _key_of(ref: ActorRef[Any]) -> bytes:
    """Return the bytes that identify a group member for sorting and hashing (spec GROUP-2)."""
    return f"{ref.node_id or ''}\0{ref.address}\0".encode()


def _bytes_of(key: object) -> bytes:
    """Convert a routing key to bytes that, unlike the result of `hash`, are the same in every process."""
    match key:
        case str():
            return key.encode(errors="surrogatepass")
        case bytes():
            return key
        case int():
            return b"%d" % key
        case _:
            raise TypeError(f"a routing key must be a str, bytes or an int, not {shown_value(key)}")
