"""The program that runs on each computer: a node, its state machine, an actor, and users who call them."""

from __future__ import annotations

import asyncio
import contextlib
import json
from collections.abc import Coroutine, Iterator
from dataclasses import dataclass
from itertools import batched
from random import Random
from typing import Any

from casty import (
    Actor,
    ActorNotFoundError,
    ActorRef,
    ApplyError,
    CastyError,
    ChangeRefusedError,
    CommitUncertainError,
    Context,
    DistributedActorSystem,
    OverloadedError,
    StorageError,
    SystemStoppedError,
)
from casty.testing.sim.computers import Program
from casty.testing.sim.process import Process
from tests.cluster.harness import set_core_options
from tests.simulation.nodes.history import History
from tests.simulation.nodes.plan import Plan

PORT = 4000

CHANGES = ("add", "remove", "replace", "learn", "transfer")

BURST = 12
"""Messages that a user sends at once. With the largest padding they are several times
`connection.HIGH_WATER`."""


@dataclass
class Ask:
    number: int
    padding: bytes


@dataclass
class Tell:
    sender: str
    number: int
    padding: bytes


class Echo(Actor[Ask | Tell]):
    """Answers an ask with its number, and notes in which order it is told something."""

    def __init__(self, history: History, who: str) -> None:
        self._history = history
        self._who = who
        self._last: dict[str, int] = {}

    async def receive(self, msg: Ask | Tell, ctx: Context[Ask | Tell]) -> None:
        match msg:
            case Ask(number):
                self._history.handle("ask", number, self._who)
                ctx.reply(number)
            case Tell(sender, number):
                self._history.handle("tell", number, self._who)
                last = self._last.get(sender, 0)
                if number < last:
                    self._history.violate("messages keep their order", f"{sender} sent {number} before {last}")
                self._last[sender] = number


class Replica:
    """A state machine that is the list of all commands."""

    def __init__(self, history: History, who: str, seconds: float) -> None:
        """Each command takes it about so long."""
        self.state: list[int] = []
        self._history = history
        self._who = who
        self._seconds = seconds
        self._rng = Random(who)

    async def apply(self, command: dict[str, Any]) -> None:
        if self._seconds:
            await asyncio.sleep(self._rng.uniform(0, 2 * self._seconds))
        self._history.apply(self.state, command["number"], self._who)
        self.state.append(command["number"])

    def create(self) -> bytes | Iterator[bytes]:
        self._history.counts["snapshots"] += 1
        data = json.dumps(self.state).encode()
        return data if self._rng.random() < 0.5 else (bytes(part) for part in batched(data, 100))

    def restore(self, data: bytes) -> None:
        self.state = json.loads(data)
        self._history.restore(self.state, self._who)
        self._history.counts["restored"] += 1


class GaveUpError(Exception):
    """A user has cancelled a call."""


class Member(Program):
    """The program of one node, with its users."""

    def __init__(
        self, plan: Plan, history: History, process: Process, addresses: list[str], *, guest: bool
    ) -> None:
        super().__init__(process)
        self.name = f"n{process.host.address.rpartition('.')[2]}"
        self.is_guest = guest
        self.replica = Replica(history, self.name, plan.apply_seconds)
        self.failure: StorageError | None = None
        self.works = True
        """Whether its users call it."""
        self.changes_members = False
        """Whether they also change the members."""
        self.has_restored_members = False
        self._plan = plan
        self._history = history
        self._seeds = [f"{address}:{PORT}" for address in addresses]
        self._names = [f"n{address.rpartition('.')[2]}" for address in addresses]
        self._members = [f"n{number + 1}" for number in range(plan.size)]
        self._refs: dict[str, ActorRef[Any]] = {}

    def do(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Runs a call that is made from outside of the simulation."""
        loop, context = self.process.loop, self.process.context
        return loop.create_task(work, name=getattr(work, "__name__", None), context=context)

    async def save_state(self) -> None:
        assert self.system is not None, "the program runs"
        await self.system.create_snapshot()

    async def become_ready(self) -> None:
        await (await self._started()).wait_ready()

    async def _started(self) -> DistributedActorSystem:
        while self.system is None:
            await asyncio.sleep(0.01)
        return self.system

    async def ask_all(self) -> None:
        """Gets an answer of the actor on each node."""
        assert self.system is not None, "the program runs"
        for name in self._names:
            ref = await self.system.lookup(f"echo-{name}")
            call = self._history.begin("ask", self.process, None)
            await ref.ask(Ask(call.number, b""), timeout=None)
            self._history.end(call, "answered")

    async def restore_members(self) -> None:
        """Makes voters of all nodes that were such at the beginning, as long as it runs.

        A request to remove one may have been on its way since before a partition.
        """
        system = await self._started()
        while True:
            with contextlib.suppress(ChangeRefusedError, CommitUncertainError):
                await system.change_members(add=self._members, timeout=5.0)
                self.has_restored_members = True
            await asyncio.sleep(0.5)

    async def add_member(self, name: str) -> None:
        await (await self._started()).change_members(add=[name])

    async def run(self) -> None:
        try:
            async with self._new_system() as system:
                self.system = system
                await system.spawn(lambda: Echo(self._history, self.name), name=f"echo-{self.name}")
                users = [user(system, self._rng(what)) for what, user in self._users()]
                try:
                    await asyncio.gather(*users, self._until_told())
                finally:
                    self._history.abandon(self.process)
        except StorageError as error:
            self.failure = error

    async def _until_told(self) -> None:
        await self.told_to_leave
        self.works = False

    def _new_system(self) -> DistributedActorSystem:
        plan = self._plan
        system = DistributedActorSystem(
            self.process.host.address,
            PORT,
            self._seeds,
            plan.size,
            node_id=self.name,
            persistence_dir=None if self.is_guest else "/data",
            member=not self.is_guest,
            heartbeat_interval=plan.heartbeat,
            election_timeout=plan.election,
            snapshot_every=plan.snapshot_every,
            kept_entries=plan.kept_entries,
            # By default the schema lists every loaded dataclass of `tests`, so imports would change the run.
            trusted_modules=[__name__],
        )
        set_core_options(
            system,
            log_memory_bytes=plan.log_memory_bytes,
            chunk_bytes_max=plan.chunk_bytes,
        )
        if not self.is_guest:
            system.set_apply_callback(self.replica.apply)
            system.set_snapshot_callbacks(self.replica.create, self.replica.restore)
        return system

    # ------------------------------------------------------------------------------------------------- users

    def _users(self) -> list[tuple[str, Any]]:
        both = [("asks", self._ask), ("tells", self._tell)]
        if self.is_guest:
            return both
        return [("appends", self._append), ("waits", self._wait), ("changes", self._change), *both]

    def _rng(self, what: str) -> Random:
        return Random(f"{self._plan.seed} {self.name} {self.process.host.boots} {what}")

    async def _rest(self, rng: Random) -> None:
        await asyncio.sleep(rng.uniform(0, 2 * self._plan.pause_between))

    async def _wait_or_cancel[T](self, rng: Random, call: Coroutine[Any, Any, T]) -> T:
        """The call's outcome; but now and then a user does not wait for it. Raises GaveUpError then."""
        if rng.random() >= self._plan.gives_up:
            return await call
        task = asyncio.create_task(call)
        try:
            await asyncio.wait([task], timeout=rng.choice((0.0, 0.001, 0.01, 0.1)))
        finally:
            task.cancel()
        await asyncio.wait([task])
        if task.cancelled():
            raise GaveUpError
        return task.result()

    def _padding(self, rng: Random) -> bytes:
        return bytes(rng.randint(0, self._plan.bytes_max) if rng.random() < 0.2 else 0)

    async def _append(self, system: DistributedActorSystem, rng: Random) -> None:
        """Several at once, now and then, so that a write carries more than one command."""
        while self.works:
            count = rng.choice((1, 1, 1, 5))
            outcomes = await asyncio.gather(*(self._append_one(system, rng) for _ in range(count)))
            for _ in range(1 if any(outcomes) else 5):  # others lead: users ask here now and then only
                await self._rest(rng)

    async def _append_one(self, system: DistributedActorSystem, rng: Random) -> bool:
        timeout = rng.choice((0.05, 1.0, 5.0, None))
        call = self._history.begin("append", self.process, timeout)
        command = {"number": call.number, "padding": self._padding(rng)}
        try:
            is_done = await self._wait_or_cancel(rng, system.append_command(command, timeout=timeout))
        except (CommitUncertainError, ApplyError, GaveUpError):
            self._history.end(call, "uncertain")
        except (OverloadedError, StorageError, SystemStoppedError) as error:
            self._history.refuse(call, type(error).__name__)
        else:
            if is_done:
                self._history.acknowledge(call, self.replica.state)
                return True
            self._history.refuse(call, "refused")
        return False

    async def _wait(self, system: DistributedActorSystem, rng: Random) -> None:
        while self.works:
            timeout = rng.choice((0.1, 5.0))
            call = self._history.begin("wait", self.process, timeout)
            try:
                await self._wait_or_cancel(rng, system.wait_ready(timeout))
            except (TimeoutError, StorageError, SystemStoppedError, GaveUpError) as error:
                self._history.end(call, type(error).__name__)
            else:
                self._history.end(call, "ready")
                self._history.require(call.place, self.replica.state, str(call))
            if rng.random() < 0.1 and not system.is_leader:
                await self._snapshot(system, rng)
            await asyncio.sleep(rng.uniform(0.0, 2.0))

    async def _snapshot(self, system: DistributedActorSystem, rng: Random) -> None:
        call = self._history.begin("snapshot", self.process, None)
        try:
            is_new = await self._wait_or_cancel(rng, system.create_snapshot())
            self._history.end(call, "saved" if is_new else "nothing new")
        except (OSError, SystemStoppedError, GaveUpError) as error:
            self._history.end(call, type(error).__name__)

    async def _change(self, system: DistributedActorSystem, rng: Random) -> None:
        """Removes and adds members, and lets others lead."""
        while True:
            await asyncio.sleep(rng.uniform(0.0, 2 * self._plan.change_every))
            if not (self.works and self.changes_members):
                return
            kind, timeout = rng.choice(CHANGES), rng.choice((0.2, 3.0))
            call = self._history.begin(kind, self.process, timeout)
            try:
                await self._wait_or_cancel(rng, self._change_once(system, kind, rng, timeout))
            except (CastyError, TimeoutError, GaveUpError) as error:
                self._history.end(call, type(error).__name__)
            else:
                self._history.end(call, "done")

    async def _change_once(
        self, system: DistributedActorSystem, kind: str, rng: Random, timeout: float
    ) -> None:
        one, other = rng.sample(self._members, 2)
        match kind:
            case "add":
                await system.change_members(add=[one, other], timeout=timeout)
            case "remove":
                await system.change_members(remove=[one], timeout=timeout)
            case "replace":
                await system.change_members(add=[one], remove=[other], timeout=timeout)
            case "learn":
                await system.change_members(learners=[one], timeout=timeout)
            case _:
                await system.transfer_leadership(one, timeout=timeout)

    async def _ref(self, system: DistributedActorSystem, rng: Random) -> ActorRef[Any] | None:
        name = rng.choice(self._names)
        if name not in self._refs:
            call = self._history.begin("lookup", self.process, 2.0)
            try:
                self._refs[name] = await self._wait_or_cancel(rng, system.lookup(f"echo-{name}", timeout=2.0))
            except (ActorNotFoundError, SystemStoppedError, GaveUpError) as error:
                self._history.end(call, type(error).__name__)
                return None
            self._history.end(call, "found")
        return self._refs[name]

    async def _ask(self, system: DistributedActorSystem, rng: Random) -> None:
        while self.works:
            if (ref := await self._ref(system, rng)) is not None:
                timeout = rng.choice((0.05, 1.0, 5.0, None))
                call = self._history.begin("ask", self.process, timeout)
                try:
                    ask = ref.ask(Ask(call.number, self._padding(rng)), timeout=timeout)
                    answer = await self._wait_or_cancel(rng, ask)
                except (CastyError, GaveUpError) as error:
                    self._history.end(call, type(error).__name__)
                    self._refs.pop(str(ref.node_id), None)
                else:
                    self._history.end(call, "answered")
                    if answer != call.number:
                        self._history.violate("answers are to their asks", f"{call} was answered {answer!r}")
            await self._rest(rng)

    async def _tell(self, system: DistributedActorSystem, rng: Random) -> None:
        """Now and then more at once than a connection takes, so that some wait in the send queue."""
        while self.works:
            if (ref := await self._ref(system, rng)) is not None:
                if rng.random() < 0.02:
                    padding = bytes(self._plan.bytes_max)
                    await asyncio.gather(*(self._tell_one(ref, padding) for _ in range(BURST)))
                else:
                    await self._tell_one(ref, self._padding(rng))
            await self._rest(rng)

    async def _tell_one(self, ref: ActorRef[Any], padding: bytes) -> None:
        call = self._history.begin("tell", self.process, None)
        await ref.send(Tell(f"{self.name}, boot {self.process.host.boots}", call.number, padding))
        self._history.end(call, "sent")
