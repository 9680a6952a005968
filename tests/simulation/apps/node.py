"""`Node`: the program of one computer, a node or a light client. It makes calls, and checks their outcomes."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Hashable
from itertools import count
from random import Random
from typing import TYPE_CHECKING, Any, cast

from casty import CastyError, Client, DistributedActorSystem, connect
from casty.cluster.system import parts_of
from casty.log.requests import REPLICAS, ClientRequest
from casty.replicated.store import Run
from casty.testing.history import NO_EFFECT, Call
from casty.testing.sim.computers import Program
from casty.testing.sim.process import Process
from casty.types import DeadLetter
from tests.simulation.apps import mail, tellers, work
from tests.simulation.apps.accounts import Order, add_accounts
from tests.simulation.apps.application import (
    ERRORS,
    DiskLedger,
    Ledger,
    NewPut,
    Put,
    Receipt,
    Tag,
    result_of,
)

if TYPE_CHECKING:
    from tests.simulation.apps.world import World

PORT = 4000

ENOUGH_SECONDS = 2.0
"""A healthy cluster answers a call with this timeout."""
LATE_SECONDS = 0.25
"""From its timeout until a call has ended."""
FUTILE_MAX = 100
"""No faults explain more batches in a row without an effect."""


class Node(Program):
    def __init__(self, world: World, process: Process) -> None:
        super().__init__(process)
        self.world = world
        self.host = host = process.host
        self.name = world.name_of(host)
        self.is_stranger = host is world.stranger
        """Whether it is the only member of another cluster with the same name."""
        self.is_member = host not in world.clients
        self.is_light = host in world.lights
        self.client: Client | None = None
        """A light client has this instead of a system."""
        self.features = world.features[host]
        ledger = DiskLedger if world.plan.has_disk_machine else Ledger
        names = ("ledger", "audit") if "machine" in self.features else ("ledger",)
        self.machines = {name: ledger(self) for name in names if self.is_member}
        self.workers: list[str] = []
        """The names of its actors in the group."""
        self.users: list[asyncio.Task[None]] = []
        self.observers: list[asyncio.Task[None]] = []
        """Those users that never end."""
        self.observed: dict[str, str] = {}
        """Their latest answers, by account."""
        self.dead_orders: set[int | str] = set()
        """The calls whose sent orders became dead letters."""
        self.is_served = False
        """Whether one of its calls has succeeded. Then it knows its cluster."""
        self.may_fail = False
        """Whether Raft has a reason to end here, besides the disk."""

    # ---------------------------------------------------------------------------------------------- the program

    async def run(self) -> None:
        async with self._new_client() if self.is_light else self._new_system() as started:
            if isinstance(started, Client):
                self.client = started
            else:
                self.system = started
            if self.world.is_working:
                self.start_users()
            try:
                await self.told_to_leave
            finally:
                for user in self.users:
                    user.cancel()

    def _new_system(self) -> DistributedActorSystem:
        world, plan = self.world, self.world.plan
        system = DistributedActorSystem(
            self.host.address,
            PORT,
            [] if self.is_stranger else world.seeds,
            1 if self.is_stranger else plan.size,
            node_id=self.name,
            persistence_dir="/data" if self.is_member and plan.has_disks else None,
            member=self.is_member,
            join_only=self.host in world.joiners,
            election_timeout=0.5,
            heartbeat_interval=0.15,
            snapshot_every=plan.snapshot_every,
            kept_entries=plan.kept_entries,
            skip_entries=world.skips,
            trusted_modules=[],  # so that it knows only the types of its version
        )
        self._register_commands(system)
        if self.is_member:
            system.register_type(Receipt)
        for name, machine in self.machines.items():
            system.replicate(name, machine)
        if "accounts" in plan.work:
            add_accounts(system, self)
            self._report_runs(system)
        return system

    def _new_client(self) -> Client:
        client = connect(self.world.seeds, name=self.name, trusted_modules=[], on_dead_letter=self._note_dead)
        self._register_commands(client)
        add_accounts(client, self)
        return client

    def _register_commands(self, caller: DistributedActorSystem | Client) -> None:
        caller.register_type(NewPut if "field" in self.features else Put, "Put")
        if "type" in self.features:
            caller.register_type(Tag)

    def _note_dead(self, dead: DeadLetter) -> None:
        if isinstance(dead.message, Order):
            tellers.note_dead_order(self, dead.message, dead)
        else:
            letter = self.world.letters[cast("int", dead.message)]
            mail.note_failure(self, letter, dead.reason, may_be_handled=dead.may_be_handled)

    def _report_runs(self, system: DistributedActorSystem) -> None:
        machines, index, places, futile = parts_of(system).raft_host.applier.machines, 0, count(), 0

        def note_entry(at: int, request: ClientRequest) -> None:
            nonlocal index, places, futile
            index, places, futile = at, count(), futile + (request.machine == REPLICAS)
            if futile > FUTILE_MAX:
                self.world.violate("the leader makes progress", f"{futile} batches up to {at} have no effect")

        def note_effect(run: Run) -> None:
            nonlocal futile
            futile = 0
            if self.is_stranger:
                self.world.violate("a client keeps to its cluster", f"another cluster has applied {run}")
            self.world.books.note_effect(run, index, next(places), self.name)

        machines.on_command, machines.actors.on_effect = note_entry, note_effect

    @property
    def started(self) -> DistributedActorSystem:
        assert self.system is not None, "the node has started"
        return self.system

    @property
    def light(self) -> Client:
        assert self.client is not None, "it is a light client"
        return self.client

    @property
    def caller(self) -> DistributedActorSystem | Client:
        return self.client or self.started

    def start_users(self) -> None:
        for name, user in work.USERS.items():
            if name in self.world.plan.work and not self.is_stranger:
                self.start_user(user, name)

    def start_user(self, user: Callable[[Node, Random], Coroutine[Any, Any, None]], name: str) -> None:
        rng = Random(f"{self.world.plan.seed} {self.name} {self.host.boots} {name}")
        self.do(user(self, rng))

    def do(self, job: Coroutine[Any, Any, Any]) -> asyncio.Task[Any]:
        """Runs a job of a user in a task. It may raise only the errors of Casty."""
        name, context = getattr(job, "__name__", None), self.process.context.copy()
        task = self.process.loop.create_task(job, name=name, context=context)
        task.add_done_callback(self._inspect_job)
        self.users.append(task)
        return task

    def _inspect_job(self, task: asyncio.Task[Any]) -> None:
        self.users.remove(task)
        error = None if task.cancelled() else task.exception()
        is_of_disk = isinstance(error, OSError) and self.host.disk.has_failed
        if not is_of_disk and not isinstance(error, CastyError | TimeoutError | None):
            self.world.violate(
                "calls raise only their own errors", f"{self.name}, {task.get_name()}: {error!r}"
            )

    def require_unhealthy(self, promise: str, failure: str, seconds: float) -> None:
        """Reports a failure if the cluster was healthy for the last `seconds`, and so has no excuse."""
        if self.world.healthy_since + seconds <= self.world.clock.now and not self.process.is_over:
            self.world.violate(f"a healthy cluster {promise}", f"{self.name}: {failure}")

    # ---------------------------------------------------------------------------------------------------- calls

    async def execute(
        self, caller: Hashable, sizes: list[int], *, timeout: float, feature: str = "", to: str = "ledger"
    ) -> None:
        """Executes a command for each size of a result. The commands of one `caller` must keep their order."""
        world, began = self.world, self.world.clock.now
        text = f"from {self.name} to {to} at {began:.4f}"
        calls = [world.history.begin((self.process, caller), text) for _ in sizes]
        commands = [self._command(call.number, size, feature) for call, size in zip(calls, sizes, strict=True)]
        try:
            if len(commands) == 1:
                results = [await self.caller.execute(commands[0], to=to, timeout=timeout)]
            else:
                results = await self.caller.execute_many(commands, to=to, timeout=timeout)
        except CastyError as error:
            self._end(calls, error)
            if type(error) is not ERRORS.get(sizes[0]):
                self._inspect_error(
                    str(calls[0]), error, began, timeout, is_plain=to == "ledger" and not feature
                )
            raise
        self._end(calls, None)
        self.is_served = True
        if results != list(map(result_of, commands)):
            world.violate("a command returns its own result", f"{calls[0]} has returned {results!r:.100}")
        if self.is_member and self.index < (calls[-1].index or 0):
            self.require_unhealthy(
                "applies a command before it returns", str(calls[-1]), world.clock.now - began
            )

    def _command(self, number: int, size: int, feature: str) -> Put:
        if feature == "type":
            return Tag(number, size)
        if "field" in self.features:
            return NewPut(number, size, "new" if feature == "field" else "")
        return Put(number, size)

    def _end(self, calls: list[Call], error: CastyError | None) -> None:
        self.world.counts[f"execute: {type(error).__name__ if error else 'done'}"] += 1
        for call in calls:
            self.world.history.end(call, error)

    def inspect_delay(
        self, call: str, error: CastyError, began: float, timeout: float, *, is_plain: bool
    ) -> str:
        """Checks that a call had a reason to fail, and describes the failure. `is_plain`: every version of the
        application can make it."""
        world, took = self.world, self.world.clock.now - began
        failure = f"{call} has raised {error!r} after {took:.3f} of {timeout:g} s"
        if took - self.process.paused_since(began) > timeout + LATE_SECONDS:
            world.violate("calls end in time", failure)
        if is_plain and timeout >= ENOUGH_SECONDS and began > world.slow_until:
            self.require_unhealthy("serves", failure, took)
        return failure

    def _inspect_error(
        self, call: str, error: CastyError, began: float, timeout: float, *, is_plain: bool
    ) -> None:
        """Also checks that a call has not given up early."""
        world, took = self.world, self.world.clock.now - began
        failure = self.inspect_delay(call, error, began, timeout, is_plain=is_plain)
        is_ending = self.may_fail or self.host.disk.has_failed or self.told_to_leave.done()
        has_given_up = not isinstance(error, NO_EFFECT) and took < 0.85 * timeout
        is_refused = not is_plain and "a repetition failed" in str(error)  # after an uncertain first attempt
        if has_given_up and not (is_ending or is_refused) and began > world.forgets_until:
            world.violate("a result is kept while its caller waits", failure)

    @property
    def index(self) -> int:
        """That of the last command in the state of this member."""
        return max(machine.index for machine in self.machines.values())

    async def read(self, timeout: float) -> None:
        """Reads the state of this member."""
        world, began, needed = self.world, self.world.clock.now, self.world.last_command
        try:
            await self.started.read_barrier(timeout=timeout)
        except NO_EFFECT as error:
            world.counts[f"read: {type(error).__name__}"] += 1
            self._inspect_error("a read", error, began, timeout, is_plain=True)
            raise
        world.counts["read: done"] += 1
        world.history.read(needed, self.index, self.name)

    async def probe(self) -> None:
        """Executes one command, and reads on a member."""
        await self.execute("probe", [0], timeout=ENOUGH_SECONDS)
        if self.is_member:
            await self.read(ENOUGH_SECONDS)
