"""Run one seed: a series of episodes with faults, overload or deploys, each followed by a calm period."""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import ExitStack, suppress
from functools import partial
from random import Random
from typing import Any, Final
from unittest.mock import patch

from casty import CastyError, DistributedActorSystem, StorageError, SystemStoppedError
from casty.base import platform
from casty.raft_host.apply import callback_applier, recent_commands, sessions
from casty.raft_host.calls import command_client
from casty.testing import Cluster, run
from casty.testing.sim.faults import FAULTS, Faults
from casty.testing.sim.process import Host
from tests.raft_host.inside import raft_host_of
from tests.simulation import Outcome
from tests.simulation.log_commands.application import History, Ledger, Post
from tests.simulation.log_commands.callers import Calls, Watcher
from tests.simulation.log_commands.checks import Calm, Model, Rules

EPISODES: Final = 3
POLL_SECONDS: Final = 0.1
RECONNECT_SECONDS: Final = 8.0
"""The time within which all nodes replace the connections that a fault broke (spec PEER-9)."""

CALM_SECONDS: Final = 1.5
RECOVERY_SECONDS: Final = 60.0
RUN_SECONDS_MAX: Final = 1200

SMALL_LIMITS: Final = (
    (sessions, "SESSIONS_MAX", 3),
    (sessions, "RESULT_BYTES_MAX", 1500),
    (sessions, "KEY_BYTES_MAX", 3000),
    (recent_commands, "BYTES_MAX", 2000),
    (callback_applier, "AHEAD_MAX", 40),
    (command_client, "COMMANDS_MAX", 2),
)
"""Each seed lowers some of the limits, so that a short run reaches them."""

type Use = Callable[[Any, Ledger | None], Awaitable[None]]
"""Uses a node or a client. It also gets the ledger of a member."""


class StuckError(Exception):
    """The cluster has not recovered, so the run cannot continue."""


def run_seed(seed: int) -> Outcome:
    """Run one seed in virtual time, and describe each violation."""
    rng = Random(seed)
    limits = [limit for limit in SMALL_LIMITS if rng.random() < 0.4]

    async def main() -> list[str]:
        return await Scenario(rng, {name for _, name, _ in limits}).run()

    with ExitStack() as stack:
        for limit in limits:
            stack.enter_context(patch.object(*limit))
        return Outcome.of(run(main, seed=seed, timeout=RUN_SECONDS_MAX))


class Scenario:
    """One run. `small_limits` names the limits that are lowered."""

    def __init__(self, rng: Random, small_limits: set[str]) -> None:
        self._rng = rng
        self._size = rng.choice((1, 3, 3, 3, 3, 3, 5))
        self._style = rng.choice(("stamp", "position", "async", "async"))
        self._attaches_late = rng.random() < 0.3
        self._rules = Rules(
            key_seconds=rng.choice((1.0, 4.0, 1000.0)),
            key_bytes_max=sessions.KEY_BYTES_MAX,
            has_right_clocks=rng.random() < 0.8,
        )
        self._cluster = Cluster()
        self._history = history = History()
        history.deployed_version = rng.choice((0, 0, 1))
        self._versions = {f"n{number + 1}": history.deployed_version for number in range(self._size)}
        """The version that each member gets at its next start."""
        self._ledgers: dict[str, Ledger] = {}
        """The state machine of each member's latest process."""
        self._calls = Calls(rng, history, lambda: self._now)
        self._watchers = [Watcher(history, may_fall_behind="BYTES_MAX" in small_limits) for _ in range(3)]
        self._calms: list[Calm] = []
        self._pause_seconds = 0.15
        """The average time between two calls."""
        self._reconnected_at = 0.0
        self._tasks: list[asyncio.Task[None]] = []
        self._pending: list[asyncio.Task[None]] = []

    async def run(self) -> list[str]:
        rng = self._rng
        cluster = self._cluster
        self._system = await cluster.start(
            self._size,
            self._set_up,
            snapshot_every=rng.choice((None, 15, 60)),
            kept_entries=rng.choice((0, 5, 5000)),
            max_frame_size=1 << 16,
            on_dead_letter=lambda letter: self._history.problems.append(f"a dead letter: {letter}"),
        )
        self._system.register_type(Post)
        self._outsider = await cluster.add_node(lambda system: system.register_type(Post))
        cluster.computers.restarts_after = lambda: POLL_SECONDS
        async with cluster.connect() as self._client:
            self._client.register_type(Post)
            try:
                await self._run_episodes()
            except StuckError as error:
                self._history.problems.append(str(error))
            finally:
                for task in (*self._tasks, *self._pending):
                    if not task.cancel() and not task.cancelled():
                        task.result()
        return [*self._history.problems, *self._model().violations()]

    async def _run_episodes(self) -> None:
        rng = self._rng
        await self._recover()
        self._tasks += [asyncio.create_task(self._watch(watcher)) for watcher in self._watchers]
        # Without a version, these commands have no header.
        await self._use(rng.choice(self._members), partial(self._call, count=3, timeout=5.0))
        self._calls.append_share = rng.choice((0.0, 0.3))
        caller = asyncio.create_task(self._keep_calling())
        self._tasks.append(caller)
        episodes = [self._faults, self._faults, self._overload, self._deploy, self._deploy]
        episodes += [self._abandoned_deploy, self._late_rollback, self._new_member]
        for _ in range(EPISODES):
            await self._stay_calm()
            episode = rng.choice(episodes)
            self._note(episode.__name__)
            await episode()
            await self._recover()
        await self._stay_calm()
        caller.cancel()
        await self._require_convergence()

    @property
    def _members(self) -> list[str]:
        return list(self._versions)

    @property
    def _now(self) -> float:
        return self._cluster.computers.clock.now

    def _model(self) -> Model:
        return Model(self._history, self._calls.made, self._calms, self._rules)

    def _note(self, text: str) -> None:
        self._cluster.computers.note(f"--- {text}")

    def _host(self, name: str) -> Host:
        computers = self._cluster.computers
        return computers.hosts[computers.names.index(name)]

    async def _until(self, condition: Callable[[], object], what: Callable[[], str]) -> None:
        deadline = self._now + RECOVERY_SECONDS
        while not condition():
            if self._now > deadline:
                raise StuckError(f"waited in vain for {what()}")
            await asyncio.sleep(POLL_SECONDS)

    # ------------------------------------------------------------------------------------------------- episodes

    async def _faults(self) -> None:
        if not self._rules.has_right_clocks:
            self._host(self._rng.choice(self._members)).wall_clock_offset = self._rng.uniform(-5, 30)
        await self._among_faults(asyncio.sleep(self._rng.uniform(2, 6)))

    async def _among_faults(self, work: Coroutine[Any, Any, None]) -> None:
        rng = self._rng
        kinds = rng.sample(FAULTS, rng.randint(1, 5))
        every = rng.choice((0.5, 1.5))
        faults = Faults(self._cluster.computers, rng.random(), kinds, every, every)
        self._pause_seconds = rng.choice((0.05, 0.15))
        faults.start()
        await work
        faults.stop()
        self._reconnected_at = self._now + RECONNECT_SECONDS

    async def _overload(self) -> None:
        """Callers offer far more commands than the callbacks can apply."""
        rng = self._rng
        for name in rng.sample(self._members, rng.choice((1, len(self._members)))):
            self._ledgers[name].apply_seconds = rng.choice((0.02, 0.1))
        for _ in range(3):
            self._begin_call(count=rng.choice((10, 50)), timeout=rng.choice((0.03, 0.3, 2.0)))
            await asyncio.sleep(rng.random())
        for ledger in self._ledgers.values():
            ledger.apply_seconds = 0.0

    async def _deploy(self) -> None:
        """Every member gets the next version, one at a time, or all at once."""
        version = max(self._versions.values()) + 1
        names = self._rng.sample(self._members, len(self._members))
        if self._rng.random() < 0.2:
            await asyncio.gather(*(self._restart([name], version) for name in names))
        else:
            await self._maybe_among_faults(self._restart(names, version))

    async def _abandoned_deploy(self) -> None:
        """All members but one get the next version, and are rolled back. That must halt nobody."""
        version = min(self._versions.values())
        old, *names = self._rng.sample(self._members, len(self._members))

        async def deploy_and_roll_back() -> None:
            await self._restart(names, version + 1)
            await self._restart([old], version)
            await self._restart(names, version)

        await self._maybe_among_faults(deploy_and_roll_back())

    async def _late_rollback(self) -> None:
        """Members go back after a version has taken effect. They halt, until they get it or a later one."""
        rng = self._rng
        await self._deploy()
        await self._recover()
        version = min(self._versions.values())
        await self._until(
            lambda: self._history.runs[-1].version == version, lambda: f"version {version} to take effect"
        )
        names = rng.sample(self._members, rng.choice((1, 1, len(self._members))))
        await self._restart(names, version - 1)
        await self._until(lambda: all(self._ledgers[name].halt for name in names), lambda: f"{names} to halt")
        await asyncio.sleep(rng.uniform(0, 2))
        if rng.random() < 0.5:
            await self._restart(names, version)
        else:
            await self._restart([*names, *sorted(set(self._members) - set(names))], version + 1)

    async def _new_member(self) -> None:
        """A member joins with an empty disk, and gets the sessions and the version from the others."""
        if self._size > 1 and self._rng.random() < 0.5:
            self._cluster.computers.restarts_after = None
            await self._cluster.replace_disk(self._rng.choice(self._members))
            self._cluster.computers.restarts_after = lambda: POLL_SECONDS
        else:
            self._versions[f"n{len(self._cluster.computers.names) + 1}"] = min(self._versions.values())
            await self._cluster.add_member()

    async def _maybe_among_faults(self, work: Coroutine[Any, Any, None]) -> None:
        await (self._among_faults(work) if self._rng.random() < 0.5 else work)

    async def _restart(self, names: list[str], version: int) -> None:
        """Restart members in turn with a version, whether or not they become ready."""
        for name in names:
            self._note(f"version {version} for {name}")
            self._versions[name] = version
            before = self._ledgers[name]
            program = self._cluster.computers.programs.get(self._host(name))
            if program is not None and self._rng.random() < 0.7:
                program.leave()
            else:
                await self._cluster.kill(name)
            await self._until(lambda: self._ledgers[name] is not before, lambda: f"{name} to restart")  # noqa: B023
            await asyncio.sleep(self._rng.uniform(0.1, 1.5))

    # ------------------------------------------------------------------------------------------------- recovery

    async def _recover(self) -> None:
        """Wait until every member has caught up, and the calls so far have ended."""
        self._pause_seconds = 1.0
        await asyncio.sleep(max(0.0, self._reconnected_at - self._now))
        programs = self._cluster.computers.programs
        await self._until(
            lambda: not any(each.told_to_leave.done() for each in programs.values()), lambda: "the shutdowns"
        )
        pending = list(self._pending)
        await self._until(lambda: all(task.done() for task in pending), lambda: "the calls to end")
        deadline = self._now + RECOVERY_SECONDS
        while problem := await self._find_unready():
            if self._now > deadline:
                raise StuckError(problem)
            await asyncio.sleep(POLL_SECONDS)
        await asyncio.sleep(1)

    async def _find_unready(self) -> str | None:
        for name in self._members:
            if name not in self._cluster.systems or not self._ledgers[name].is_attached:
                return f"{name} does not start"
            try:
                await self._cluster.run_on(name, lambda system: system.read_barrier())
            except CastyError as error:
                return f"{name} does not catch up: {error!r}"
            # A disk that a fault has left failing stops its member at the next write.
            if self._host(name).disk.has_failed:
                await self._cluster.kill(name)
                self._host(name).disk.repair()
                return f"{name} has a failed disk"
        return None

    async def _stay_calm(self) -> None:
        calm = Calm(min(self._versions.values()), self._now)
        self._calms.append(calm)
        self._pause_seconds = 0.1
        await asyncio.sleep(CALM_SECONDS)
        calm.end = self._now
        # A call that hangs would otherwise end in the next episode, whose faults would excuse it.
        for call in self._calls.made:
            if calm.start <= call.began_at < calm.end - 1 and call.outcome is None:
                self._history.problems.append(f"{call} has had no answer for a second, without a fault")

    async def _require_convergence(self) -> None:
        await self._recover()
        holders = [*self._ledgers.values(), *self._watchers]
        expected = self._model().books
        await self._until(
            lambda: all(each.books == expected for each in holders),
            lambda: f"the members and watchers to reach {expected}: {[each.books for each in holders]}",
        )

    # ---------------------------------------------------------------------------------------------- the members

    def _set_up(self, system: DistributedActorSystem) -> None:
        history = self._history
        name = system.node_id
        ledger = self._ledgers[name] = Ledger(name, self._versions[name], history, self._style)
        if len(self._ledgers) == len(self._versions):
            lowest = min(each.version for each in self._ledgers.values())
            history.deployed_version = max(history.deployed_version, lowest)
        platform.current().application_hash = ledger.version  # each version has other code
        applier = raft_host_of(system).applier

        def record_halt() -> None:
            ledger.halt = applier.missing
            if ledger.version >= history.deployed_version or "needs version" not in ledger.halt:
                history.problems.append(f"{ledger} has halted: {ledger.halt}")

        def attach() -> None:
            with suppress(SystemStoppedError, StorageError):  # a fault may have stopped the member by now
                ledger.attach(system, self._rules.key_seconds)

        applier.on_halt.append(record_halt)
        if self._attaches_late:  # as in a program that opens its database after it has started the node
            asyncio.get_running_loop().call_later(self._rng.uniform(0, 1), attach)
        else:
            attach()

    # ---------------------------------------------------------------------------------------------- the callers

    async def _use(self, name: str, use: Use) -> None:
        """Use the client or a node, unless that node is down."""
        ledger = self._ledgers.get(name)
        if name == "client":
            await use(self._client, None)
        elif name in self._cluster.systems and (ledger is None or ledger.is_attached):
            with suppress(SystemStoppedError):
                await self._cluster.run_on(name, lambda system: use(system, ledger))

    def _any_source(self) -> str:
        return self._rng.choice([*self._members, self._outsider, "client"])

    async def _keep_calling(self) -> None:
        rng = self._rng
        while True:
            await asyncio.sleep(rng.uniform(0, 2 * self._pause_seconds))
            is_calm = self._calms[-1].end > self._now
            timeout = rng.choice((5.0, None) if is_calm else (0.01, 0.3, 5.0, 20.0, None))
            task = self._begin_call(count=rng.choice((1, 1, 1, 4)), timeout=timeout)
            if not is_calm and rng.random() < 0.05:
                asyncio.get_running_loop().call_later(rng.choice((0.002, 0.2)), task.cancel)

    def _begin_call(self, count: int, timeout: float | None) -> asyncio.Task[None]:
        task = asyncio.create_task(
            self._use(self._any_source(), partial(self._call, count=count, timeout=timeout))
        )
        self._pending.append(task)
        return task

    async def _call(self, source: Any, ledger: Ledger | None, count: int, timeout: float | None) -> None:
        await asyncio.gather(*(self._calls.make(source, ledger, timeout) for _ in range(count)))

    async def _watch(self, watcher: Watcher) -> None:
        rng = self._rng

        async def follow(source: Any, ledger: Ledger | None) -> None:
            try:
                if not watcher.is_expired:
                    await watcher.follow(source, ledger, rng.choice((1, 10, 100)))
                elif ledger is not None:
                    await source.read_barrier()
                    watcher.copy_from(source, ledger)
            except CastyError as error:
                if self._calms and self._calms[-1].start + 1 < self._now < self._calms[-1].end:
                    self._history.problems.append(f"no fault explains that a watcher got {error!r}")

        while True:
            await self._use(self._any_source(), follow)
            await asyncio.sleep(rng.choice((0.01, 0.3, 2.0)))
