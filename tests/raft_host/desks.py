"""A small state machine that hands out numbers, and a simulated cluster of it, for the tests of `execute`."""

import asyncio
from dataclasses import dataclass

from casty import ApplicationError, CastyError, Request
from casty.types import Stamp


@dataclass(frozen=True)
class DrawNumber(Request[int]):
    name: str


class TurnedAwayError(ApplicationError):
    pass


class NumberDesk:
    """Gives each name the next number, and rejects the names that begin with "bad"."""

    def __init__(self):
        self.names = []

    def apply(self, command: DrawNumber):
        if command.name.startswith("bad"):
            raise TurnedAwayError(command.name, len(self.names))
        self.names.append(command.name)
        return len(self.names)


class LenientDesk(NumberDesk):
    def apply(self, command: DrawNumber, at: Stamp):
        self.names.append(command.name)
        return len(self.names)


class SlowDesk(NumberDesk):
    seconds = 0

    async def apply(self, command: DrawNumber):
        await asyncio.sleep(self.seconds)
        return super().apply(command)


class Desks(dict):
    """Runs a cluster, and maps each member's name to its latest state machine. `node` is not a member."""

    def __init__(self, cluster):
        self.cluster = cluster

    @classmethod
    async def start(cls, cluster, kind=NumberDesk, *, size=3, options=None, **callback_options):
        """Start a cluster in which n1 leads. `options` are those of the members' systems."""
        desks = cls(cluster)
        desks.node = await cluster.start(size, desks.setup(kind, **callback_options), **options or {})
        await desks.lead("n1")
        return desks

    def setup(self, kind=NumberDesk, **options):
        def set_up(system):
            desk = self[system.node_id] = kind()
            system.set_apply_callback(desk.apply, **options)
            system.set_snapshot_callbacks(
                lambda: system.encode_state(desk.names),
                lambda data: setattr(desk, "names", system.decode_state(data)),
            )

        return set_up

    @property
    def names(self):
        """The state of each member."""
        return [desk.names for desk in self.values()]

    async def unready(self):
        """Return the members that are not ready, once those that have just started have had time."""
        await asyncio.sleep(1.5)
        return sorted(name for name, system in self.cluster.systems.items() if not system.health().is_ready)

    async def lead(self, member):
        await self.node.transfer_leadership(member)
        await asyncio.sleep(0.1)

    async def execute(self, member, name, **options):
        return await outcome(self.cluster.run_on(member, lambda system: draw(system, name, **options)))

    async def append(self, member, name, *, forward=True, **options):
        def append(system):
            return system.append_command(DrawNumber(name), forward=forward, **options)

        return await outcome(self.cluster.run_on(member, append))

    async def snapshot(self, *members):
        for name in members:
            await self.cluster.run_on(name, lambda system: system.read_barrier())
            assert await self.cluster.run_on(name, lambda system: system.create_snapshot())

    async def crash_all(self):
        for name in self:
            await self.cluster.kill(name)
        await asyncio.gather(*map(self.cluster.restart, list(self)))


def draw(source, name, **options):
    return source.execute(DrawNumber(name), **options)


async def outcome(call):
    """Return a call's result, or the class of its error with the effect or, for a rejection, the arguments."""
    try:
        return await call
    except ApplicationError as error:
        return type(error), *error.args
    except CastyError as error:
        return type(error), error.effect


async def until(condition):
    """Wait for a condition, closely enough to act before the next frame arrives."""
    async with asyncio.timeout(60):
        while not condition():
            await asyncio.sleep(0.0001)
