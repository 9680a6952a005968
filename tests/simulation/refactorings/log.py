"""Deploy a program's new version under a log of commands, and roll it back.

The callback's state is the list of its commands. At each restart, one member replays the whole log, and the
other restores a snapshot. Each must get what the model predicts, so they agree on what one version wrote.
"""

import asyncio
import sys
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, Final

from casty import CastyError, DistributedActorSystem, StorageError
from casty.base import platform
from casty.testing import Cluster
from casty.testing.sim.process import Process
from tests.simulation.refactorings.checks import Checks, ViolationError
from tests.simulation.refactorings.generator import ProgramGenerator
from tests.simulation.refactorings.model import Reading, Written
from tests.simulation.refactorings.program import Program

REPLAYING: Final = "n1"
RESTORING: Final = "n2"
COMMANDS: Final = 3
GOSSIP_SECONDS: Final = 1.0
"""A time within which the leader learns the classes of a member that has restarted."""


@dataclass
class Member:
    """One run of a member's process."""

    program: Program
    """The process's own copy of its version."""
    commands: list[object] = field(default_factory=list[object])
    restore_error: CastyError | None = None

    def set_up(self, system: DistributedActorSystem) -> None:
        # The generated modules refer to each other in cycles, so a `Version` could not import them from files.
        process = platform.current()
        assert isinstance(process, Process)
        process.imports.isolate(frozenset({"shop"}), sys.path)
        program = self.program
        program.load()
        # A class is sent under the name that was registered last, which must be the old one.
        system.register_type(program.types[program.number_of("message")])
        for number, name in program.old_names():
            system.register_type(program.types[number], name)
        system.set_apply_callback(self.commands.append)
        system.set_snapshot_callbacks(
            lambda: system.encode_state(self.commands), partial(self._restore, system)
        )

    def _restore(self, system: DistributedActorSystem, data: bytes) -> None:
        # A member that cannot restore its snapshot exits, which would end the simulation.
        try:
            self.commands[:] = system.decode_state(data)
        except CastyError as error:
            self.restore_error = error

    async def read(self, system: DistributedActorSystem) -> object:
        """Return the abstract values of the applied commands, or the error that kept the member from that."""
        try:
            await system.read_barrier()
        except StorageError as error:
            return error
        return self.restore_error or tuple(map(self.program.to_abstract, self.commands))


class LogWorld:
    """A cluster of two members, and the model of their log and snapshot."""

    def __init__(self, draw: ProgramGenerator, checks: Checks) -> None:
        self.draw = draw
        self.checks = checks
        self.cluster = Cluster()
        self.programs = dict.fromkeys((REPLAYING, RESTORING), draw.old)
        self.members: dict[str, Member] = {}
        self.log: list[Written] = []
        self.snapshot: list[Written] = []

    def set_up(self, system: DistributedActorSystem) -> None:
        name = str(system.node_id)
        self.members[name] = Member(replace(self.programs[name]))
        self.members[name].set_up(system)

    async def simulate(self) -> None:
        """Append commands before and during each deploy. Stop when a member cannot read its data."""
        await self.cluster.start(2, self.set_up, snapshot_every=None)
        for program in (self.draw.new, self.draw.back):
            for _ in range(COMMANDS):
                await self.append(self.draw.rng.choice(list(self.programs)))
            first, second = self.draw.rng.sample(list(self.programs), 2)
            if not await self.deploy(first, program):
                return
            await asyncio.sleep(GOSSIP_SECONDS)
            for name in (first, second):
                if not await self.append(name):
                    return
            if not await self.deploy(second, program):
                return
            await asyncio.sleep(GOSSIP_SECONDS)

    async def append(self, name: str) -> bool:
        """Append a command on one member, and return whether the other member is still applying commands."""
        program = self.programs[name]
        written = Written(program, self.draw.value(program, program.number_of("message")))
        (other,) = self.programs.keys() - {name}
        reading = Reading(self.programs[other], "command")
        expected = reading.read(written)

        async def append(system: DistributedActorSystem) -> None:
            await system.append_command(self.members[name].program.build(written.abstract), forward=True)

        self.checks.trace.append(f"{name} appends {program.expression(written.abstract)}")
        try:
            await self.cluster.run_on(name, append)
        except CastyError as error:
            self.checks.trace.append(f"  that is refused: {error!r}")
            if error.effect != "no":
                raise ViolationError("an append failed after it may have taken effect", repr(error)) from error
            reading.is_promised &= reading.has_same_fields
            self.checks.check_read("a new command", reading, expected, error)
            return True
        self.log.append(written)
        found: Any = await self.cluster.run_on(other, self.members[other].read)
        if not reading.is_possible:
            raise ViolationError("the leader accepted a command that a member cannot represent", repr(found))
        last = found if isinstance(found, Exception) else found[-1]
        return self.checks.check_read("a new command", reading, expected, last)

    async def deploy(self, name: str, program: Program) -> bool:
        """Restart a member on another version, check its state, and return whether it could read its data."""
        if name == RESTORING:
            await self.save_snapshot()
        self.checks.trace.append(f"=== deploy {program.label} to {name}")
        self.programs[name] = program
        try:
            await self.cluster.restart(name)
        except StorageError as error:
            found: object = error
        else:
            found = await self.cluster.run_on(name, self.members[name].read)
        if name == RESTORING:
            reading = Reading(program)
            return self.checks.check_read("a snapshot", reading, tuple(map(reading.read, self.snapshot)), found)
        reading = Reading(program, "command")
        return self.checks.check_read("a replayed log", reading, tuple(map(reading.read, self.log)), found)

    async def save_snapshot(self) -> None:
        """Make the member that restores snapshots save its commands, as its current version has read them."""
        program = self.programs[RESTORING]
        commands = [*self.snapshot, *self.log[len(self.snapshot) :]]
        self.snapshot = [Written(program, Reading(program, "command").read(each)) for each in commands]
        await self.cluster.run_on(RESTORING, self.members[RESTORING].read)
        await self.cluster.run_on(RESTORING, lambda system: system.create_snapshot())
