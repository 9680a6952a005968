"""Runs a fault schedule against a store under load, and shrinks the schedule if it fails.

A later write can mask a lost one, and a stale node might never be queried. Each step therefore uses fresh
keys, as do the first writes after an error or a partition. Readers poll the latest acknowledged write to
detect stale reads, and their node's in-flight write to detect dirty reads.
"""

from __future__ import annotations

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
    fewer,
    parse,
    text_of,
)
from conformance.store.store import OPERATIONS_PER_KEYS, SERVE_SECONDS, WRITES_MIN, Store, together
from conformance.trace.record import Marked
from conformance.trace.store import Trace

ELECTION_SECONDS: Final = 6.0
"""How long a step waits for a leader, or for a write. The faults may allow neither."""
OVERTIME_SECONDS: Final = 180.0
"""How much longer a play may last to get its evidence."""
SHRINK_SECONDS: Final = 90.0
"""The time for all plays with fewer faults. All three are for a machine of ordinary speed."""
SINGLE_WRITES: Final = 3
"""After an error or a long wait, so many writes of that client get keys of their own."""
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
    """A store that plays rounds. Call `play` once."""

    def __init__(self, env: CaseEnv, *, has_power_cuts: bool, size: int) -> None:
        super().__init__(env, has_power_cuts=has_power_cuts, size=size)
        self._seen = Counter[str]()
        """The evidence: what has really happened."""
        self._order = list(self.nodes)
        """The nodes by their letters."""
        self._probers = {node: self._client(2 * size + node.number, node) for node in self.nodes}
        self._admins: dict[StoreNode, AdapterClient] = {
            node: self._client(3 * size + node.number, node) for node in self.nodes
        }
        self._cas_probers = {
            node: self._client(4 * size + node.number, node)
            for node in self.nodes
            if "cas" in env.settings.caps
        }
        self._turns = defaultdict[AdapterClient, asyncio.Lock](asyncio.Lock)
        self._tasks = asyncio.TaskGroup()
        self._serial = itertools.count()
        self._writing = Counter[str]()
        """The open writes of each key."""
        self._begun: dict[int, str] = {}
        """The key of the last write through each node."""
        self._newest = self._probed = "k"
        self._newest_value: str | None = None
        self._round_began = 0
        """An index of the history."""
        self._leader: StoreNode | None = None
        self._paused: dict[StoreNode, contextlib.ExitStack] = {}
        self._cuts: set[tuple[int, int]] = set()
        self._leaving: set[StoreNode] = set()
        """A request to remove them was sent."""
        self._joining: set[StoreNode] = set()
        """They have begun again with an empty directory, and have not served yet."""
        self._is_over = False

    async def play(self, rounds: Iterable[Round], played: list[Round], *, seconds: float | None) -> None:
        """Appends each round that it begins to `played`. Without `seconds`, it plays all rounds."""
        env = self.env
        helpers = [*self._probers.values(), *self._cas_probers.values(), *self._admins.values()]
        try:
            async with self._tasks:
                await together(each.ready() for each in helpers)
                for client in self.clients:
                    self._tasks.create_task(self._work(client))
                await self.progress("before the first fault", WRITES_MIN)
                began, is_well = env.trace.now(), await self._mend()
                for steps in rounds if is_well else ():
                    played.append(steps)
                    self._seen["rounds"] += 1
                    self._round_began = len(self.history)
                    for step in steps:
                        await self._take(step)
                    if not await self._mend() or self._has_failed():
                        break
                    if seconds is not None:
                        overtime = env.scaled(OVERTIME_SECONDS) if self._lacking() else 0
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
        counts = ", ".join(f"{what} {count:,}" for what, count in sorted(self._seen.items()) if count)
        env.notes.append(f"played on {len(self.nodes)} nodes: {counts}")
        if not self._syncs():
            env.notes.append("the nodes almost never sync, so `trip` and `slow` had no effect")
        verbs = None if seconds is not None else {step.verb for steps in played for step in steps}
        env.require(verbs is None or not verbs.isdisjoint(FAULTS + OPERATIONS), "the schedule has no fault")
        absent = sorted((verbs or set[str]()).intersection(OPERATIONS) - env.settings.caps)
        env.require(not absent, f"the adapter does not offer these steps of the schedule: {', '.join(absent)}")
        if lacking := self._lacking(verbs):
            self.env.untested.append(f"too few of these have happened: {', '.join(lacking)}")
        if self._leaving | self._joining:
            await self._go_on_without(self._leaving | self._joining)

    async def _go_on_without(self, absent: set[StoreNode]) -> None:
        """Only members must serve, so the verdict is about the others."""
        self.env.closing.push_async_callback(together, (node.kill() for node in absent))
        errors = "; ".join(sorted({admin.error for admin in self._admins.values()} - {""}))
        self.env.untested.append(f"{', '.join(sorted(node.name for node in absent))} did not rejoin: {errors}")
        await together(client.close() for client in self.clients)
        self.nodes = [node for node in self.nodes if node not in absent]
        self.clients = [client for client in self.clients if client.node in {n.number for n in self.nodes}]

    def _lacking(self, verbs: set[str] | None = None) -> list[str]:
        """The evidence that a pass still needs. `verbs` are those of a given schedule."""
        caps = self.env.settings.caps
        needed = dict.fromkeys([*FAULTS, "probe", *(each for each in OPERATIONS if each in caps)], 1)
        if not self._syncs():
            del needed["trip"], needed["slow"]
        if verbs is None:
            needed |= {"rounds": ROUNDS_MIN, _WRITES: WRITES_MIN, _CHANGES: 3 * ("leader" in caps)}
            needed |= {_PROBES["get"]: 2, _PROBES["cas"]: int("cas" in caps)}
            needed |= {_READS: WRITES_MIN, _CAS: WRITES_MIN * ("cas" in caps)}
            needed |= {_without(node): 1 for node in self.nodes}  # a single copy passes all else
        else:
            needed = {verb: 1 for verb in needed if verb in verbs}
        return [what for what, count in needed.items() if self._seen[what] < count]

    def _syncs(self) -> bool:
        """Whether the writes of the store call a sync. With O_DSYNC they do not."""
        return sum(node.disk.sync_calls for node in self.nodes) >= self._seen[_WRITES] / 10

    def _has_failed(self) -> bool:
        """Checks the keys of this round. A read may have seen an open write, so its key must wait."""
        keys = {each.key for each in self.history[self._round_began :] if not self._writing[each.key]}
        verdict = check((each for each in self.history if each.key in keys), seconds=1)
        return verdict.result is Result.NOT_LINEARIZABLE

    # ---------------------------------------------------------------------------------------------- clients

    async def run(self, client: AdapterClient, op: str, key: str, argument: object = None) -> Operation:
        async with self._turns[client]:
            if op != "get":
                self._writing[key] += 1
                self._begun[client.node] = key
            was_faulty, was_awake = self._is_faulty(), self._awake()
            done = await super().run(client, op, key, argument)
            self._writing[key] -= op != "get"
        self._seen[_READS] += done.outcome == "ok" and op == "get"
        if done.outcome == "ok" and (written := findings.written(done)) is not None:
            self._newest, self._newest_value = key, written
            self._seen[_CAS] += op == "cas"
            self._seen[_WRITES] += was_faulty and self._is_faulty()
            self._seen.update(_without(node) for node in set(self.nodes).difference(was_awake, self._awake()))
        return done

    def _is_faulty(self) -> bool:
        return bool(self._cuts) or len(self._awake()) < len(self.nodes)

    def _awake(self) -> list[StoreNode]:
        return [node for node in self._order if node.runs and node not in self._paused]

    async def _put(self, client: AdapterClient, key: str) -> bool:
        return (await self.run(client, "put", key, f"v{next(self._serial)}")).outcome == "ok"

    async def _cas(self, client: AdapterClient) -> None:
        """A `cas` through a node that may be behind. It must succeed on a new key, and may on the newest."""
        new = f"k-{next(self._serial)}", None
        key, expected = self.env.rng.choice(
            [new, new, (self._newest, self._newest_value), (self._newest, None)]
        )
        await self.run(client, "cas", key, (expected, f"v{next(self._serial)}"))

    async def _work(self, client: AdapterClient) -> None:
        singles, cuts, has_cas = 0, self._cuts, "cas" in self.env.settings.caps
        while not self._is_over:
            await client.ready()
            began = self.env.trace.now()
            singles, cuts = max(singles, int(cuts != self._cuts)), self._cuts
            if client.number > len(self.nodes):
                own = self._begun.get(client.node, self._newest)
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

    async def _ask(self, node: StoreNode, op: str, about: StoreNode | None = None) -> bool:
        """An optional operation. Returns whether it was acknowledged; for `leader`, whether the node leads."""
        if op not in self.env.settings.caps or node not in self._awake():
            return False
        async with self._turns[self._admins[node]]:
            is_done = await self._admins[node].manage(op, None if about is None else about.number)
        self._seen[op] += is_done and op != "leader"
        return is_done

    async def _retry(self, attempt: Callable[[], Coroutine[Any, Any, bool]]) -> bool:
        """Repeats it until it succeeds, for as long as a store without faults may need."""
        end = self.env.trace.now() + self.env.scaled(SERVE_SECONDS)
        while not await attempt():
            if self.env.trace.now() > end:
                return False
            await asyncio.sleep(0.1)
            await self._start(node for node in self.nodes if node not in self._leaving)
        return True

    # ------------------------------------------------------------------------------------------------ steps

    async def _take(self, step: Step) -> None:
        await self._finish_trips()
        self._renew_keys()
        groups = [[self._order[LETTERS.index(c)] for c in word] for word in step.arguments if word.isalpha()]
        nodes, others = groups[0] if groups else [], groups[-1] if groups else []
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
                self._seen[step.verb] += step.verb != "join" and not pairs <= self._cuts
                self._cut(self._cuts - pairs if step.verb == "join" else self._cuts | pairs)
            case "pause":
                for node in set(nodes).intersection(self._awake()):
                    self._paused[node] = contextlib.ExitStack()
                    self._paused[node].enter_context(node.paused())
                    self._seen["pause"] += 1
            case "resume":
                self._resume(nodes)
            case "kill" | "power":
                self._seen[step.verb] += any(node.runs for node in nodes)
                await self._crash(nodes, cuts_power=step.verb == "power")
            case "start":
                await self._start(nodes)
            case "trip":
                for node in set(nodes) - self._joining:
                    node.disk.trip(number, partial(node.signal, signal.SIGKILL))
            case "slow":
                self._slow(nodes, number / 1000)
            case "snapshot":
                await together(self._ask(node, "snapshot") for node in nodes)
            case "transfer":  # the next steps meet it
                self._tasks.create_task(self._ask(nodes[0], "transfer", others[0]))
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
        self._seen["slow"] = sum(node.disk.delayed for node in self.nodes)

    def _resume(self, nodes: Iterable[StoreNode]) -> None:
        for node in self._paused.keys() & nodes:
            self._paused.pop(node).close()

    async def _crash(self, nodes: Sequence[StoreNode], *, cuts_power: bool) -> None:
        """A node that joins keeps its power: the files of a first start need not be synced (DICT-3)."""
        for node in nodes:
            node.disk.trip(0)
            may_end = node.disk.has_tripped or node in self._leaving | self._joining
            self.env.require(may_end or node.exit_status is None, f"{node.name} exited unexpectedly")
        self._seen["trip"] += sum(node.disk.has_tripped for node in nodes)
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
            if await self._ask(node, "leader"):
                self._seen[_CHANGES] += self._leader not in (None, node)
                self._leader = node
                return node
        return None

    async def _find(self, named: StoreNode, among: Sequence[StoreNode]) -> None:
        """Gives the letter of `named` to the leader. If the adapter cannot name it, waits for a write."""
        since, end = len(self.history), self.env.trace.now() + self.env.scaled(ELECTION_SECONDS)
        while self.env.trace.now() < end:
            if leader := await self._leader_among(among):
                one, other = self._order.index(named), self._order.index(leader)
                self._order[one], self._order[other] = leader, named
                return
            served = {each.node for each in self.history[since:] if each.op == "put" and each.outcome == "ok"}
            if "leader" not in self.env.settings.caps and served & {node.name for node in among}:
                return
            if any(node.disk.has_tripped for node in self.nodes):
                end = min(end, self.env.trace.now() + 0.3)
            await asyncio.sleep(0.02)

    async def _probe(self, node: StoreNode) -> None:
        """The others write. Then the node gets a `get` and a `cas` of these values, and continues.

        The `get` is for a key that the node knows. The `cas` is for a key with one write, so it must not lose.
        """
        probed, written = self._probed, asyncio.Future[tuple[str, str]]()
        end = self.env.trace.now() + self.env.scaled(ELECTION_SECONDS)

        async def write(client: AdapterClient) -> None:
            while not written.done() and self.env.trace.now() < end:
                key, value = f"k-{next(self._serial)}", f"v{next(self._serial)}"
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
        """A request of a probe. It is no evidence if the client is busy, or may have to connect first."""
        is_ready = not client.error and not self._turns[client].locked()
        is_behind = node in self._paused or any(target == node.number for _, target in self._cuts)
        await asyncio.wait([self._tasks.create_task(self.run(client, op, key, argument))], timeout=0.3)
        self._seen["probe"] += is_ready and op == "get"
        self._seen[_PROBES[op]] += is_ready and is_behind

    async def _audit(self, node: StoreNode) -> None:
        """Ends all faults, lets the node lead, and reads there what the round has written."""
        if not await self._mend():
            return
        if (leader := await self._leader_among(self.nodes)) is not None and leader is not node:
            await self._ask(leader, "transfer", node)
            await self._find(node, [node] if "transfer" in self.env.settings.caps else self.nodes)
        writes = (each for each in self.history[self._round_began :] if each.op != "get")
        errors = 0
        for key in dict.fromkeys(each.key for each in writes if each.outcome != "failed"):
            errors += (await self.run(self._probers[node], "get", key)).outcome != "ok"
            if errors > 2:
                return

    # ------------------------------------------------------------------------ members, and the end of a round

    async def _change(self, op: str, node: StoreNode, through: Sequence[StoreNode] = ()) -> bool:
        """Asks the first of `through`, or any other node."""
        others = [each for each in self._awake() if each is not node and each not in self._joining]
        asked = through or [each for each in others if each not in self._leaving] or others or [node]
        is_done = await self._ask(self.env.rng.choice(asked), op, node)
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
        """Starts a leaving node with an empty directory, if the store confirms that it is no member."""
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

    async def _mend(self) -> bool:
        """Ends all faults. Returns whether a put through each node has succeeded after that."""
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
    """Plays the given schedule, or one from the seed. Raises like `Store.started`."""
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
        (path := env.folder / "schedule.txt").write_text(text_of(played), encoding="utf-8")
        few = played if settings.mixed_schedule else await _shrink(env, played, failure.rules)
        if few != played:
            (path := env.folder / "fewer.txt").write_text(text_of(few), encoding="utf-8")
        sizes = f"{sum(map(len, few))} of the {sum(map(len, played))} steps"
        env.notes.append(f"it fails with {sizes}; their last round: {text_of(few[-1:]).strip()}")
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
    async with MixedStore.started(env, has_power_cuts=True, size=env.settings.mixed_nodes) as store:
        await store.play(rounds, played, seconds=seconds)


async def _shrink(env: CaseEnv, rounds: list[Round], rules: tuple[str, ...]) -> list[Round]:
    """The smallest schedule that has broken the same rules on a new cluster, within the time."""
    numbers = itertools.count(1)

    async def fails(candidate: list[Round]) -> bool:
        (folder := env.folder / "again" / str(next(numbers))).mkdir(parents=True)
        again = CaseEnv(env.settings, Trace(), folder, folder.name)
        try:
            await _play(again, candidate, [], None)
        except ExpectationFailed as failure:
            return failure.rules == rules
        except (Inconclusive, Unsupported, HarnessError):
            pass  # the first failure stands
        finally:
            await again.close()
        return False

    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(env.scaled(SHRINK_SECONDS)):
            candidates = fewer(rounds)
            while (candidate := next(candidates, None)) is not None:
                if await fails(candidate):
                    rounds, candidates = candidate, fewer(candidate)
    return rounds
