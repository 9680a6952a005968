"""The shared board's actors: a distributed actor for each room, its checkpoint, and one viewer per browser.

- Each room is a distributed actor. It starts with its first message, and painting a cell writes nothing to
  the log.
- A replicated actor holds the room's checkpoint. The room saves a second after a change, and before it moves.
  A fencing token keeps an outdated instance from overwriting newer work.
- A viewer watches the room and then joins it, and does both again when the watch fires.
- The browser resends an edit if it has to rejoin before the room has echoed it.

What to try:

- Open two windows and paint. Each shows which server it is connected to, and where the room runs.
- Type `restart` in the terminal, and keep painting while the servers restart one by one. Nothing is lost.
- Kill the room's server, for example with `kill n2`. Your edits stay pale until its lease expires and the
  room resumes elsewhere, about six seconds later. Edits that the room had echoed but not yet saved are lost.
  Type `start` to bring the server back.
- Open `http://127.0.0.1:8000/?attic` to create another room.

A real service would authenticate its users, check the `Origin` header, and host busy rooms on non-member
nodes.
"""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from casty import (
    Actor,
    ActorRef,
    ApplicationError,
    CastyError,
    Context,
    DistributedActorSystem,
    ReplicatedActor,
    ReplicatedContext,
    Request,
    Terminated,
)
from casty.types import Lease

CELLS = 32 * 20
COLORS = 8
SAVE_SECONDS = 1.0
IDLE_SECONDS = 60.0


@dataclass(frozen=True)
class Load(Request[list[int]]):
    """Read the board, and refuse all lower tokens from now on."""

    token: int


@dataclass(frozen=True)
class Save(Request[None]):
    token: int
    cells: list[int]


class FencedError(ApplicationError):
    """A newer instance of the room has loaded the checkpoint."""


class Checkpoint(ReplicatedActor[Load | Save]):
    def __init__(self) -> None:
        self.token = 0
        self.cells = [0] * CELLS

    async def receive(self, msg: Load | Save, ctx: ReplicatedContext[Load | Save]) -> None:
        if msg.token < self.token:
            raise FencedError(f"token {msg.token} was superseded by {self.token}")
        self.token = msg.token
        match msg:
            case Load():
                ctx.reply(self.cells, to=msg)
            case Save():
                self.cells = msg.cells


@dataclass(frozen=True)
class Paint:
    """Color one cell. The room echoes this message to every viewer, and the author recognizes it by `id`."""

    id: str
    cell: int
    color: int

    def __post_init__(self) -> None:
        if type(self.cell) is not int or self.cell not in range(CELLS):
            raise ValueError(f"cell must be an integer from 0 to {CELLS - 1}, not {self.cell!r}")
        if type(self.color) is not int or self.color not in range(COLORS):
            raise ValueError(f"color must be an integer from 0 to {COLORS - 1}, not {self.color!r}")


@dataclass(frozen=True)
class Board:
    """The color of every cell, and the node on which the room runs."""

    cells: list[int]
    host: str | None


@dataclass(frozen=True)
class Audience:
    viewers: int


type Update = Board | Paint | Audience


@dataclass(frozen=True)
class Join(Request[None]):
    """Subscribe to the room. The viewer receives a `Board`, and then every change."""

    viewer: ActorRef[Update]


@dataclass(frozen=True)
class SaveDue:
    pass


@dataclass(frozen=True)
class Idle:
    pass


type Message = Join | Paint | SaveDue | Idle


class Room(Actor[Message]):
    """Holds one board in memory, and saves it shortly after a change and before it moves."""

    def __init__(self, key: str, lease: Lease) -> None:
        self.key = key
        self.lease = lease
        self.cells: list[int] = []
        self.viewers: list[ActorRef[Update]] = []
        self.has_changes = False

    async def on_start(self) -> None:
        self.checkpoint = self.context.system.ref(f"checkpoint/{self.key}", Checkpoint)
        self.cells = await self.checkpoint.ask(Load(self.lease.token))
        self.context.send_when_idle(IDLE_SECONDS, Idle())

    async def on_stop(self) -> None:
        if self.has_changes and self.lease.is_held:
            await self.checkpoint.ask(Save(self.lease.token, self.cells))

    async def on_terminated(self, event: Terminated) -> None:
        self.viewers = [viewer for viewer in self.viewers if viewer != event.ref]
        await self.broadcast(Audience(len(self.viewers)))

    async def receive(self, msg: Message, ctx: Context[Message]) -> None:
        match msg:
            case Join(viewer):
                if viewer not in self.viewers:
                    self.viewers.append(viewer)
                ctx.watch(viewer)
                await viewer.send(Board(self.cells.copy(), ctx.system.node_id))
                await self.broadcast(Audience(len(self.viewers)))
                ctx.reply(None, to=msg)
            case Paint():
                self.cells[msg.cell] = msg.color
                if not self.has_changes:
                    self.has_changes = True
                    ctx.send_after(SAVE_SECONDS, SaveDue())
                await self.broadcast(msg)
            case SaveDue():
                await self.save()
            case Idle():
                if not self.viewers:
                    ctx.stop()

    async def broadcast(self, update: Update) -> None:
        for viewer in self.viewers:
            await viewer.send(update)

    async def save(self) -> None:
        try:
            await self.checkpoint.ask(Save(self.lease.token, self.cells))
        except FencedError:  # this process was frozen, and the room has moved on without it
            self.context.stop()
        except CastyError:  # for example, during an election
            self.context.send_after(SAVE_SECONDS, SaveDue())
            return
        self.has_changes = False


@dataclass(frozen=True)
class Rejoin:
    pass


class Viewer(Actor[Update | Rejoin]):
    """Passes a room's updates to `show`, and joins again whenever the room moves or crashes."""

    def __init__(self, room: ActorRef[Message], show: Callable[[Update], Awaitable[None]]) -> None:
        self.room = room
        self.show = show

    async def on_start(self) -> None:
        self.timer = self.context.send_after(0, Rejoin())

    async def on_terminated(self, event: Terminated) -> None:
        self.rejoin_soon()

    def rejoin_soon(self) -> None:
        self.timer.cancel()
        self.timer = self.context.send_after(0.1, Rejoin())

    async def receive(self, msg: Update | Rejoin, ctx: Context[Update | Rejoin]) -> None:
        if not isinstance(msg, Rejoin):
            await self.show(msg)
            return
        ctx.unwatch(self.room)  # during an outage, the previous attempt's watch is still waiting
        ctx.watch(self.room)  # first, so that the room cannot stop unnoticed
        try:
            # One long wait for a failover would hold up this server's shutdown.
            await self.room.ask(Join(ctx.self_ref), timeout=1)
        except CastyError:
            self.rejoin_soon()


def setup(system: DistributedActorSystem) -> None:
    system.replicate("checkpoint", Checkpoint)
    system.distribute("room", Room, duration=5.0)
