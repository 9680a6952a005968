"""Runs a fault schedule against a store under load, and shrinks the schedule if it fails.

A later write can mask a lost one, and a stale node might never be queried. Each step therefore uses fresh
keys, as do the first writes after an error or a partition. Readers poll the latest acknowledged write to
detect stale reads, and their node's in-flight write to detect dirty reads.
"""

import asyncio
import contextlib
import itertools
import shlex
import signal
from collections import Counter, defaultdict
from collections.abc import Callable, Coroutine, Iterable, Sequence
from functools import partial
from typing import Any, Final

from conformance.harness.env import CaseEnv
from conformance.history import Operation, Result
from conformance.history.checker import check
from conformance.outcome import ExpectationFailed, HarnessError, Inconclusive, Unsupported
from conformance.store import findings
from conformance.store.adapter import AdapterClient
from conformance.store.node import StoreNode
from conformance.store.schedule import (
    FAULTS,
    LETTERS,
    OPERATIONS,
    ROUNDS_MIN,
    Round,
    Step,
    draw,
    parse,
    shrink_candidates,
    text_of,
)
from conformance.store.store import OPERATIONS_PER_KEYS, SERVE_SECONDS, WRITES_MIN, Store, together
from conformance.trace.record import Marked
from conformance.trace.store import Trace

ELECTION_SECONDS: Final = 6.0
"""How long a step waits for a leader or a write on a typical machine. The active faults may prevent both."""
OVERTIME_SECONDS: Final = 180.0
"""How far a run may exceed its duration, on a typical machine, to cover all the required faults."""
SCHEDULE_FILE: Final = "schedule.txt"
"""The artifact that lists the rounds that were played, in the format of `--mixed-schedule`."""
SHRINK_SECONDS: Final = 90.0
"""The total time allowed for shrinking a failing schedule on a typical machine."""
SINGLE_WRITES: Final = 3
"""The number of writes that a client sends to fresh keys after an error or a slow response."""
_WRITES: Final = "writes under faults"
_READS: Final = "reads"
_CAS: Final = "successful cas"
_CHANGES: Final = "changes of the leader"
_PROBES: Final = {op: f"{op} of a fresh value, sent to cut-off or resumed nodes" for op in ("get", "cas")}
_ERASED: Final = (
    "the suite wiped the data of removed nodes; acknowledging `remove` too early breaks any store (ADAPTER-4)"
)


def _without(node: StoreNode) -> str:
    return f"writes without {node.name}"


class MixedStore(Store):
    """A cluster under test that runs a fault schedule under load. `play` may be called only once."""

    def __init__(self, env: CaseEnv, *, has_power_cuts: bool, size: int) -> None:
        super().__init__(env, has_power_cuts=has_power_cuts, size=size)
        self._coverage = Counter[str]()
        """How often each fault and event actually happened. A pass requires enough of each."""
        self._order = list(self.nodes)
        """The nodes in the order of their letters in the schedule: `a` first."""
        self._probers = {node: self._client(2 * size + node.number, node) for node in self.nodes}
        self._admins: dict[StoreNode, AdapterClient] = {
            node: self._client(3 * size + node.number, node) for node in self.nodes
        }
        self._cas_probers = {
            node: self._client(4 * size + node.number, node)
            for node in self.nodes
            if "cas" in env.settings.caps
        }
        self._client_locks = defaultdict[AdapterClient, asyncio.Lock](asyncio.Lock)
        self._tasks = asyncio.TaskGroup()
        self._serial = itertools.count()
        self._writing = Counter[str]()
        """The number of writes in flight, by key."""
        self._last_written_key: dict[int, str] = {}
        """The key of the latest write sent through each node, by node number."""
        self._newest = self._probed = "k"
        self._newest_value: str | None = None
        self._round_began = 0
        """The index in `history` of the current round's first operation."""
        self._leader: StoreNode | None = None
        self._paused: dict[StoreNode, contextlib.ExitStack] = {}
        self._cuts: set[tuple[int, int]] = set()
        self._leaving: set[StoreNode] = set()
        """The nodes for which a `remove` request has been sent."""
        self._joining: set[StoreNode] = set()
        """The nodes that were restarted with an empty data directory and have not been added back yet."""
        self._is_over = False

    async def play(self, rounds: Iterable[Round], played: list[Round], *, seconds: float | None) -> None:
        """Run rounds of faults under load, stopping early if the history is no longer linearizable.

        Args:
            rounds: The rounds to run. May be infinite if `seconds` is given.
            played: A list to which each round is appended when it starts, so that it survives an exception.
            seconds: The minimum duration, or None to run all of `rounds`.
        """
        env = self.env
        helpers = [*self._probers.values(), *self._cas_probers.values(), *self._admins.values()]
        try:
            async with self._tasks:
                await together(each.ready() for each in helpers)
                for client in self.clients:
                    self._tasks.create_task(self._work(client))
                await self.progress("before the first fault", WRITES_MIN)
                began = env.trace.now()
                is_healthy = await self._heal()
                for steps in rounds if is_healthy else ():
                    played.append(steps)
                    self._coverage["rounds"] += 1
                    self._round_began = len(self.history)
                    for step in steps:
                        await self._run_step(step)
                    if not await self._heal() or self._has_failed():
                        break
                    if seconds is not None:
                        overtime = env.scaled(OVERTIME_SECONDS) if self._missing_coverage() else 0
                        if env.trace.now() > began + seconds + overtime:
                            break
                self._is_over = True
            for node in self.nodes:  # a request to remove it may have taken effect late
                if node.joins and not self._leaving | self._joining:
                    await self._retry(partial(self._change, "add", node))
        except ExceptionGroup as errors:
            raise errors.exceptions[0] from None
        finally:
            await together(each.close() for each in helpers)
        counts = ", ".join(f"{what} {count:,}" for what, count in sorted(self._coverage.items()) if count)
        env.notes.append(f"played on {len(self.nodes)} nodes: {counts}")
        if not self._syncs():
            env.notes.append("the nodes almost never sync, so `trip` and `slow` had no effect")
        verbs = None if seconds is not None else {step.verb for steps in played for step in steps}
        env.require(verbs is None or not verbs.isdisjoint(FAULTS + OPERATIONS), "the schedule has no fault")
        absent = sorted((verbs or set[str]()).intersection(OPERATIONS) - env.settings.caps)
        env.require(not absent, f"the adapter does not offer these steps of the schedule: {', '.join(absent)}")
        if missing := self._missing_coverage(verbs):
            self.env.untested.append(f"too few of these have happened: {', '.join(missing)}")
        if self._leaving | self._joining:
            await self._exclude(self._leaving | self._joining)

    async def _exclude(self, absent: set[StoreNode]) -> None:
        """Exclude nodes that failed to rejoin from the final checks, which apply only to members."""
        self.env.closing.push_async_callback(together, (node.kill() for node in absent))
        errors = "; ".join(sorted({admin.error for admin in self._admins.values()} - {""}))
        self.env.untested.append(f"{', '.join(sorted(node.name for node in absent))} did not rejoin: {errors}")
        await together(client.close() for client in self.clients)
        self.nodes = [node for node in self.nodes if node not in absent]
        self.clients = [client for client in self.clients if client.node in {n.number for n in self.nodes}]

    def _missing_coverage(self, verbs: set[str] | None = None) -> list[str]:
        """Return the faults and events that have not yet happened often enough for the case to pass.

        `verbs` holds the steps of a user's schedule, which are then the only ones required. It is None for a
        random one.
        """
        caps = self.env.settings.caps
        needed = dict.fromkeys([*FAULTS, "probe", *(each for each in OPERATIONS if each in caps)], 1)
        if not self._syncs():
            del needed["trip"], needed["slow"]
        if verbs is None:
            needed |= {"rounds": ROUNDS_MIN, _WRITES: WRITES_MIN, _CHANGES: 3 * ("leader" in caps)}
            needed |= {_PROBES["get"]: 2, _PROBES["cas"]: int("cas" in caps)}
            needed |= {_READS: WRITES_MIN, _CAS: WRITES_MIN * ("cas" in caps)}
            needed |= {_without(node): 1 for node in self.nodes}  # or an unreplicated store would pass
        else:
            needed = {verb: 1 for verb in needed if verb in verbs}
        return [what for what, count in needed.items() if self._coverage[what] < count]

    def _syncs(self) -> bool:
        """Return whether the store calls a sync function for its writes. A store that uses O_DSYNC does not."""
        return sum(node.disk.sync_calls for node in self.nodes) >= self._coverage[_WRITES] / 10

    def _has_failed(self) -> bool:
        """Return whether the history of the keys used in this round is not linearizable.

        Keys with a write in flight are skipped, because a read may have seen a write that is not in the history
        yet.
        """
        keys = {each.key for each in self.history[self._round_began :] if not self._writing[each.key]}
        verdict = check((each for each in self.history if each.key in keys), seconds=1)
        return verdict.result is Result.NOT_LINEARIZABLE

    # ---------------------------------------------------------------------------------------------- clients

    async def run(self, client: AdapterClient, op: str, key: str, argument: object = None) -> Operation:
        async with self._client_locks[client]:
            if op != "get":
                self._writing[key] += 1
                self._last_written_key[client.node] = key
            was_faulty = self._is_faulty()
            was_awake = self._awake()
            done = await super().run(client, op, key, argument)
            self._writing[key] -= op != "get"
        self._coverage[_READS] += done.outcome == "ok" and op == "get"
        if done.outcome == "ok" and (written := findings.written(done)) is not None:
            self._newest = key
            self._newest_value = written
            self._coverage[_CAS] += op == "cas"
            self._coverage[_WRITES] += was_faulty and self._is_faulty()
            self._coverage.update(
                _without(node) for node in set(self.nodes).difference(was_awake, self._awake())
            )
        return done

    def _is_faulty(self) -> bool:
        return bool(self._cuts) or len(self._awake()) < len(self.nodes)

    def _awake(self) -> list[StoreNode]:
        return [node for node in self._order if node.runs and node not in self._paused]

    async def _put(self, client: AdapterClient, key: str) -> bool:
        return (await self.run(client, "put", key, f"v{next(self._serial)}")).outcome == "ok"

    async def _cas(self, client: AdapterClient) -> None:
        """Send a `cas` through a possibly stale node, for a fresh key or for the latest written one."""
        new = f"k-{next(self._serial)}", None
        key, expected = self.env.rng.choice(
            [new, new, (self._newest, self._newest_value), (self._newest, None)]
        )
        await self.run(client, "cas", key, (expected, f"v{next(self._serial)}"))

    async def _work(self, client: AdapterClient) -> None:
        singles = 0
        cuts = self._cuts
        has_cas = "cas" in self.env.settings.caps
        while not self._is_over:
            await client.ready()
            began = self.env.trace.now()
            singles = max(singles, int(cuts != self._cuts))
            cuts = self._cuts
            if client.number > len(self.nodes):
                own = self._last_written_key.get(client.node, self._newest)
                is_dirty = self._writing[own] and self.env.rng.random() < 0.5
                await self.run(client, "get", own if is_dirty else self._newest)
            elif singles and has_cas and self.env.rng.random() < 0.5:
                await self._cas(client)
            elif singles:
                singles -= await self._put(client, f"k-{next(self._serial)}")
            else:
                self._used += 1
                if self._used > OPERATIONS_PER_KEYS:
                    self._renew_keys()
                self._plan.learn(await self.run(client, *self._plan.next(client.number)))
            if client.error or self.env.trace.now() > began + 0.5:
                singles = SINGLE_WRITES
            await asyncio.sleep(0.1 if client.error else self.env.rng.uniform(0.01, 0.05))

    async def _administer(self, node: StoreNode, op: str, about: StoreNode | None = None) -> bool:
        """Send an administrative request through `node`, if the adapter supports it and the node is awake.

        Return whether it succeeded or, for `leader`, whether the node is the leader.
        """
        if op not in self.env.settings.caps or node not in self._awake():
            return False
        async with self._client_locks[self._admins[node]]:
            is_done = await self._admins[node].manage(op, None if about is None else about.number)
        self._coverage[op] += is_done and op != "leader"
        return is_done

    async def _retry(self, attempt: Callable[[], Coroutine[Any, Any, bool]]) -> bool:
        """Retry `attempt` for up to `SERVE_SECONDS`, and return whether it succeeded."""
        end = self.env.trace.now() + self.env.scaled(SERVE_SECONDS)
        while not await attempt():
            if self.env.trace.now() > end:
                return False
            await asyncio.sleep(0.1)
            await self._start(node for node in self.nodes if node not in self._leaving)
        return True

    # ------------------------------------------------------------------------------------------------ steps

    async def _run_step(self, step: Step) -> None:
        await self._finish_trips()
        self._renew_keys()
        groups = [[self._order[LETTERS.index(c)] for c in word] for word in step.arguments if word.isalpha()]
        nodes = groups[0] if groups else []
        others = groups[-1] if groups else []
        number = int(step.arguments[-1]) if step.arguments[-1].isdecimal() else 0
        match step.verb:
            case "turn":
                self._order = list(
                    itertools.islice(itertools.cycle(self.nodes), number, number + len(self.nodes))
                )
            case "wait":
                await asyncio.sleep(number / 1000)
            case "find":
                await self._find(nodes[0], others)
            case "probe":
                await self._probe(nodes[0])
            case "audit":
                await self._audit(nodes[0])
            case "cut" | "drop" | "join":
                pairs = {(one.number, other.number) for one in nodes for other in others if one is not other}
                pairs |= {(target, source) for source, target in pairs if step.verb != "drop"}
                self._coverage[step.verb] += step.verb != "join" and not pairs <= self._cuts
                self._cut(self._cuts - pairs if step.verb == "join" else self._cuts | pairs)
            case "pause":
                for node in set(nodes).intersection(self._awake()):
                    self._paused[node] = contextlib.ExitStack()
                    self._paused[node].enter_context(node.paused())
                    self._coverage["pause"] += 1
            case "resume":
                self._resume(nodes)
            case "kill" | "power":
                self._coverage[step.verb] += any(node.runs for node in nodes)
                await self._crash(nodes, cuts_power=step.verb == "power")
            case "start":
                await self._start(nodes)
            case "trip":
                for node in set(nodes) - self._joining:
                    node.disk.trip(number, partial(node.signal, signal.SIGKILL))
            case "slow":
                self._slow(nodes, number / 1000)
            case "snapshot":
                await together(self._administer(node, "snapshot") for node in nodes)
            case "transfer":  # runs concurrently with the next steps
                self._tasks.create_task(self._administer(nodes[0], "transfer", others[0]))
                await asyncio.sleep(0.1)
            case "remove":
                await self._remove(others[0], nodes)
            case _:
                if await self._replace(others[0], nodes):
                    await self._change("add", others[0], nodes)

    def _mark(self, event: str, text: str) -> None:
        self.env.trace.append(Marked(self.env.trace.now(), None, event, text))

    def _cut(self, pairs: set[tuple[int, int]]) -> None:
        if pairs == self._cuts:
            return
        self._network.drop_only(pairs)
        for event, cuts in (("heal", self._cuts), ("fault", pairs)):
            links = [(s, "-" if (t, s) in cuts else ">", t) for s, t in sorted(cuts)]
            if text := " ".join(f"n{s}{sign}n{t}" for s, sign, t in links if sign == ">" or s < t):
                self._mark(event, f"cut {text}")
        self._cuts = pairs

    def _slow(self, nodes: Iterable[StoreNode], seconds: float) -> None:
        for node in nodes:
            if bool(seconds) != bool(node.disk.delay):
                self._mark("fault" if seconds else "heal", f"{node.name} syncs slowly")
            node.disk.delay = seconds
        self._coverage["slow"] = sum(node.disk.delayed for node in self.nodes)

    def _resume(self, nodes: Iterable[StoreNode]) -> None:
        for node in self._paused.keys() & nodes:
            self._paused.pop(node).close()

    async def _crash(self, nodes: Sequence[StoreNode], *, cuts_power: bool) -> None:
        """Kill nodes, and discard their unsynced writes if `cuts_power` is true or a `trip` step has fired.

        A joining node never loses power, because the files of a first start need not be synced (DICT-3).
        """
        for node in nodes:
            node.disk.trip(0)
            may_end = node.disk.has_tripped or node in self._leaving | self._joining
            self.env.require(may_end or node.exit_status is None, f"{node.name} exited unexpectedly")
        self._coverage["trip"] += sum(node.disk.has_tripped for node in nodes)
        await together(
            node.kill(cuts_power=(cuts_power or node.disk.has_tripped) and node not in self._joining)
            for node in nodes
        )
        self._resume(nodes)

    async def _finish_trips(self) -> None:
        await self._crash([node for node in self.nodes if node.disk.has_tripped], cuts_power=True)

    async def _start(self, nodes: Iterable[StoreNode]) -> None:
        for node in nodes:
            if not node.runs and not (node in self._leaving and node.exit_status is not None):
                await self._crash([node], cuts_power=False)
                node.start()

    async def _leader_among(self, nodes: Sequence[StoreNode]) -> StoreNode | None:
        for node in nodes:
            if await self._administer(node, "leader"):
                self._coverage[_CHANGES] += self._leader not in (None, node)
                self._leader = node
                return node
        return None

    async def _find(self, named: StoreNode, among: Sequence[StoreNode]) -> None:
        """Wait for a leader in `among`, and swap its letter with that of `named`.

        If the adapter cannot identify the leader, wait for a successful write through one of those nodes
        instead.
        """
        since = len(self.history)
        end = self.env.trace.now() + self.env.scaled(ELECTION_SECONDS)
        while self.env.trace.now() < end:
            if leader := await self._leader_among(among):
                one = self._order.index(named)
                other = self._order.index(leader)
                self._order[one] = leader
                self._order[other] = named
                return
            served = {each.node for each in self.history[since:] if each.op == "put" and each.outcome == "ok"}
            if "leader" not in self.env.settings.caps and served & {node.name for node in among}:
                return
            if any(node.disk.has_tripped for node in self.nodes):
                end = min(end, self.env.trace.now() + 0.3)
            await asyncio.sleep(0.02)

    async def _probe(self, node: StoreNode) -> None:
        """Check whether `node` serves stale data: write through the other nodes, then query it and resume it.

        The node gets a `get` for an existing key that was just overwritten, and a `cas` for a fresh key with
        the only
        value that it ever had. That `cas` must not report a mismatch.
        """
        probed = self._probed
        written = asyncio.Future[tuple[str, str]]()
        end = self.env.trace.now() + self.env.scaled(ELECTION_SECONDS)

        async def write(client: AdapterClient) -> None:
            while not written.done() and self.env.trace.now() < end:
                key = f"k-{next(self._serial)}"
                value = f"v{next(self._serial)}"
                is_done = await self._put(client, probed)
                if is_done and self._cas_probers:
                    is_done = (await self.run(client, "put", key, value)).outcome == "ok"
                if is_done and not written.done():
                    written.set_result((key, value))
                await asyncio.sleep(0.05)

        for other in set(self._awake()) - {node}:
            self._tasks.create_task(write(self._probers[other]))
        await asyncio.wait([written], timeout=end - self.env.trace.now())
        if written.done() and node.runs:
            key, value = written.result()
            requests = [self._send(node, self._probers[node], "get", probed)]
            if client := self._cas_probers.get(node):
                requests.append(self._send(node, client, "cas", key, (value, f"v{next(self._serial)}")))
            await together(requests)
        if node in self._paused:
            self._resume([node])
            await asyncio.sleep(0.2)

    async def _send(
        self, node: StoreNode, client: AdapterClient, op: str, key: str, argument: object = None
    ) -> None:
        """Send one request of a probe without waiting long for its answer.

        It counts toward coverage only if the client was idle and connected, so that it reached the node in
        time.
        """
        is_ready = not client.error and not self._client_locks[client].locked()
        is_behind = node in self._paused or any(target == node.number for _, target in self._cuts)
        await asyncio.wait([self._tasks.create_task(self.run(client, op, key, argument))], timeout=0.3)
        self._coverage["probe"] += is_ready and op == "get"
        self._coverage[_PROBES[op]] += is_ready and is_behind

    async def _audit(self, node: StoreNode) -> None:
        """Heal all faults, try to make `node` the leader, and read this round's keys through it."""
        if not await self._heal():
            return
        if (leader := await self._leader_among(self.nodes)) is not None and leader is not node:
            await self._administer(leader, "transfer", node)
            await self._find(node, [node] if "transfer" in self.env.settings.caps else self.nodes)
        writes = (each for each in self.history[self._round_began :] if each.op != "get")
        errors = 0
        for key in dict.fromkeys(each.key for each in writes if each.outcome != "failed"):
            errors += (await self.run(self._probers[node], "get", key)).outcome != "ok"
            if errors > 2:
                return

    # ------------------------------------------------------------------------ members, and the end of a round

    async def _change(self, op: str, node: StoreNode, through: Sequence[StoreNode] = ()) -> bool:
        """Request the membership change `op` for `node`, and return whether it succeeded.

        The request goes through a node in `through`, or through any other node if that is empty.
        """
        others = [each for each in self._awake() if each is not node and each not in self._joining]
        asked = through or [each for each in others if each not in self._leaving] or others or [node]
        is_done = await self._administer(self.env.rng.choice(asked), op, node)
        if is_done:
            self._mark("note", f"{op} {node.name}")
        return is_done

    async def _remove(self, node: StoreNode, through: Sequence[StoreNode]) -> bool:
        if "remove" not in self.env.settings.caps or len(self._leaving | self._joining | {node}) == len(
            self.nodes
        ):
            return False  # one node must stay
        self._leaving.add(node)
        return await self._change("remove", node, through)

    async def _replace(self, node: StoreNode, through: Sequence[StoreNode] = ()) -> bool:
        """Restart a leaving node with an empty data directory, once the store confirms its removal.

        Return whether the node was restarted.
        """
        if node not in self._leaving or not await self._remove(node, through):
            return False
        self._resume([node])
        await node.erase()
        if _ERASED not in self.env.notes:
            self.env.notes.append(_ERASED)
        node.start()
        self._leaving.remove(node)
        self._joining.add(node)
        return True

    async def _heal(self) -> bool:
        """Heal all faults and restore all members. Return whether a `put` then succeeds through every node."""
        for node in self.nodes:
            node.disk.trip(0)
        await self._finish_trips()
        self._cut(set())
        self._slow(self.nodes, 0)
        self._resume(self.nodes)
        await self._start(self.nodes)
        self._probed = f"probe-{next(self._serial)}"
        waiting = set(self.nodes)

        async def serve(node: StoreNode) -> None:
            if await self._retry(lambda: self._put(self._probers[node], self._probed)):
                waiting.remove(node)
                if client := self._cas_probers.get(node):  # it connects before the next probe
                    await self.run(client, "get", self._probed)

        for node in sorted(
            self._leaving | self._joining, key=lambda node: (node in self._leaving, node.number)
        ):
            if node in self._leaving and not await self._retry(partial(self._replace, node)):
                break
            if not await self._retry(partial(self._change, "add", node)):
                break
            self._joining.remove(node)
            await serve(node)
            node.disk.sync_all()
            if node in waiting:
                break
        else:
            await together(serve(node) for node in list(waiting))
        if waiting:
            self.env.untested.append("the schedule stopped early because a node was unavailable after a round")
        return not waiting


async def play_mixed(env: CaseEnv) -> None:
    """Run the `mixed` case with the user's schedule or a random one, and shrink a random one that fails.

    Raises:
        ExpectationFailed: The store violated linearizability or did not recover.
        Inconclusive: The run produced too little evidence for a verdict.
        Unsupported: The suite cannot track the store's syncs.
        AdapterError: The adapter broke its contract.
    """
    settings = env.settings
    played: list[Round] = []
    try:
        if settings.mixed_schedule:
            await _play(env, parse(settings.mixed_schedule, settings.mixed_nodes), played, None)
        else:
            rounds = draw(str(env.rng.random()), settings.mixed_nodes, settings.caps)
            await _play(env, rounds, played, settings.mixed_seconds)
    except ExpectationFailed as failure:
        if not played:
            raise
        path = env.folder / SCHEDULE_FILE
        shrunk = played if settings.mixed_schedule else await _shrink(env, played, failure.rules)
        if shrunk != played:
            (path := env.folder / "fewer.txt").write_text(text_of(shrunk), encoding="utf-8")
        sizes = f"{sum(map(len, shrunk))} of the {sum(map(len, played))} steps"
        env.notes.append(f"it fails with {sizes}; their last round: {text_of(shrunk[-1:]).strip()}")
        options = (
            f"--mixed-nodes={settings.mixed_nodes}",
            f"--mixed-schedule={path}",
            f"--scale={settings.scale:g}",
            f"--out={settings.out}-again",
        )
        command = ["conformance", "run", "--profile=store", "mixed", *options, "--", *settings.command]
        env.notes.append(f"to rerun that schedule: {shlex.join(command)}")
        raise


async def _play(env: CaseEnv, rounds: Iterable[Round], played: list[Round], seconds: float | None) -> None:
    try:
        async with MixedStore.started(env, has_power_cuts=True, size=env.settings.mixed_nodes) as store:
            await store.play(rounds, played, seconds=seconds)
    finally:
        (env.folder / SCHEDULE_FILE).write_text(text_of(played), encoding="utf-8")


async def _shrink(env: CaseEnv, rounds: list[Round], rules: tuple[str, ...]) -> list[Round]:
    """Return the smallest schedule found in time that breaks the same rules on a fresh cluster."""
    numbers = itertools.count(1)

    async def fails(candidate: list[Round]) -> bool:
        (folder := env.folder / "again" / str(next(numbers))).mkdir(parents=True)
        again = CaseEnv(env.settings, Trace(), folder, folder.name)
        try:
            await _play(again, candidate, [], None)
        except ExpectationFailed as failure:
            return failure.rules == rules
        except Inconclusive, Unsupported, HarnessError:
            pass  # this candidate proves nothing, so keep the schedule that failed
        finally:
            await again.close()
        return False

    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(env.scaled(SHRINK_SECONDS)):
            candidates = shrink_candidates(rounds)
            while (candidate := next(candidates, None)) is not None:
                if await fails(candidate):
                    rounds = candidate
                    candidates = shrink_candidates(candidate)
    return rounds
