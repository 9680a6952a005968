"""The store under test: its nodes and clients, fault injection, and the final verdict."""

import asyncio
import contextlib
import itertools
import signal
import time
from bisect import bisect_right
from collections.abc import AsyncGenerator, Coroutine, Generator, Iterable, Sequence
from pathlib import Path
from typing import Any, Final, Self

from conformance.harness.clients import check_history, describe_start, save_history
from conformance.harness.env import CaseEnv
from conformance.harness.node.process import log_suffix
from conformance.history import Operation, Result, Verdict
from conformance.history.plan import Plan
from conformance.history.service import describe_service
from conformance.outcome import ExpectationFailed, Inconclusive, Unsupported
from conformance.store import findings
from conformance.store.adapter import AdapterClient, AdapterError
from conformance.store.network import Network
from conformance.store.node import StoreNode, limit_logs
from conformance.trace.record import Marked

SERVE_SECONDS: Final = 45.0
"""How long a node may take to serve a request when no fault is active (DICT-2), on a typical machine."""
TAKEOVER_SECONDS: Final = 12.0
"""How long the other nodes may take to serve requests after one fails, on a typical machine.

It allows for an election and a few requests that time out.
"""
HOLD_SECONDS: Final = 1.0
"""The minimum duration of each phase of a case, on a typical machine."""
READ_SECONDS: Final = 0.5
"""How long a read is given to reach a paused node before the node is resumed."""
READ_SECONDS_MAX: Final = 1.5
"""The upper bound on the scaled `READ_SECONDS`, because the adapter's own timeout does not grow
with `--scale`.
"""
PROGRESS_WRITES: Final = 10
WRITES_MIN: Final = 30
"""The minimum number of acknowledged writes for a case to reach a verdict."""
OPERATIONS_PER_KEYS: Final = 40
"""The number of operations after which the writers switch to two fresh keys. The old keys are read
at the end.
"""
RESTARTS_MAX: Final = 2
"""How many times a node that exits by itself is restarted during the final checks."""


async def together(works: Iterable[Coroutine[Any, Any, object]]) -> None:
    """Run coroutines concurrently. If one raises an exception, cancel the others and re-raise it."""
    try:
        async with asyncio.TaskGroup() as group:
            for work in works:
                group.create_task(work)
    except ExceptionGroup as errors:
        raise errors.exceptions[0] from None


class Store:
    """The cluster under test, with its clients and their history. Create it with `started`."""

    def __init__(self, env: CaseEnv, *, has_power_cuts: bool, size: int) -> None:
        self.env = env
        self._has_power_cuts = has_power_cuts
        self._network = Network(size)
        self.nodes = [
            StoreNode(env, self._network, number, tracks_syncs=has_power_cuts) for number in range(1, size + 1)
        ]
        self._logs = [node.log for node in self.nodes]
        self.clients = [self._client(number, node) for number, node in enumerate(2 * self.nodes, 1)]
        """Two clients per node. Under load the second one only reads, so that reads continue while
        writes hang.
        """
        self.history: list[Operation] = []
        self._verdict: Verdict | None = None
        """The result of checking the history, if the case gets that far."""
        self._problems: list[str] = []
        """What the final checks have found, other than the verdict, for the timeline."""
        self._generation = self._used = 0
        self._plan = Plan(env.rng, self._choose_key)
        self._limiting = asyncio.create_task(limit_logs(self._logs))

    def _client(self, number: int, node: StoreNode) -> AdapterClient:
        settings = self.env.settings
        return AdapterClient(
            settings.command,
            number,
            node.number,
            self._network.size,
            node.data,
            self._log(number),
            settings.scale,
        )

    def _log(self, number: int) -> Path:
        (folder := self.env.folder / "clients").mkdir(exist_ok=True)
        self._logs.append(log := folder / f"{number}.txt")
        return log

    @classmethod
    @contextlib.asynccontextmanager
    async def started(
        cls, env: CaseEnv, *, has_power_cuts: bool = False, is_synced: bool = True, size: int = 3
    ) -> AsyncGenerator[Self]:
        """Yield a running cluster, and check its recovery and its history after the block.

        Args:
            env: The environment of the case.
            has_power_cuts: Whether to track the nodes' syncs, so that the case can cut their power.
            is_synced: Whether to treat everything that the nodes wrote during startup as synced.
            size: The number of nodes.

        Raises:
            ExpectationFailed: The history is not linearizable, or a node does not serve requests at the end.
            Inconclusive: The run produced too little evidence for a verdict.
            Unsupported: The suite cannot track the store's syncs.
            AdapterError: The adapter broke its contract.
        """
        store = cls(env, has_power_cuts=has_power_cuts, size=size)
        # Drawing blocks the loop. At cleanup, that no longer counts as a stall.
        env.closing.callback(store._save_history)
        env.closing.push_async_callback(store._close)
        try:
            await store._start_cluster()
            for node in store.nodes if is_synced and has_power_cuts else ():
                node.disk.sync_all()
            yield store
            await store._check_final_state("DICT-2" if is_synced else "DICT-3")
        except (Inconclusive, Unsupported, AdapterError) as error:
            store._problems.append(f"the case has no verdict: {error}")
            raise
        except asyncio.CancelledError:
            store._problems.append("the case has no verdict: it reached its time limit, or was interrupted")
            raise
        finally:
            env.notes += [*describe_service(store.history), describe_start(env.trace)]

    def _save_history(self) -> None:
        """Save the history and timeline of every case. The runner deletes them if the case has passed."""
        missing = [
            f"the case cannot pass, and is INCONCLUSIVE at best: {reason}"
            for reason in dict.fromkeys(self.env.untested)
        ]
        save_history(self.history, self.env.trace, self.env.folder, self._verdict, self._problems + missing)

    async def _close(self) -> None:
        for node in self.nodes:
            node.signal(signal.SIGKILL)
        await together(client.close() for client in self.clients)
        self._limiting.cancel()

    # ---------------------------------------------------------------------------------------------- clients

    async def run(self, client: AdapterClient, op: str, key: str, argument: object = None) -> Operation:
        """Send one operation through `client`, add it to the history, and return it with its outcome."""
        self.history.append(operation := await client.run(op, key, argument, self.env.trace.now))
        return operation

    def _choose_key(self) -> tuple[str, str]:
        kind = "conditional" if "cas" in self.env.settings.caps else "plain"
        return kind, f"k{self._generation}-{self.env.rng.randrange(2)}"

    def _renew_keys(self) -> None:
        self._generation = self._generation + 1
        self._used = 0

    @contextlib.asynccontextmanager
    async def load(self) -> AsyncGenerator[None]:
        """Keep all clients sending random operations during the block. An `AdapterError` aborts the block."""
        is_over = False

        async def work(client: AdapterClient) -> None:
            while not is_over:
                await client.ready()
                if client.number > len(self.nodes):
                    operation = await self.run(client, "get", self._choose_key()[1])
                else:
                    self._used += 1
                    if self._used > OPERATIONS_PER_KEYS:
                        self._renew_keys()
                    self._plan.learn(operation := await self.run(client, *self._plan.next(client.number)))
                await asyncio.sleep(self.env.rng.uniform(0.01, 0.04) if operation.outcome == "ok" else 0.2)

        try:
            async with asyncio.TaskGroup() as group:
                for client in self.clients:
                    group.create_task(work(client))
                await self.progress("before the first fault", WRITES_MIN)
                yield
                is_over = True
        except ExceptionGroup as errors:
            raise errors.exceptions[0] from None

    def _acknowledged(self, since: float = 0.0) -> list[Operation]:
        return [each for each in self.history if each.called >= since and _has_written(each)]

    async def progress(
        self, when: str, writes: int = PROGRESS_WRITES, *, without: StoreNode | None = None
    ) -> None:
        """Wait until the store acknowledges new writes. If it stops doing so, the case can no longer pass.

        Args:
            when: A phrase that ends the message about missing writes, such as "after the restart".
            writes: The number of writes to wait for.
            without: A node whose writes do not count. If None, every running node must acknowledge a write.
        """
        since = self.env.trace.now()
        expects_all_nodes = without is None and not self.env.untested
        seconds = self.env.scaled(SERVE_SECONDS if expects_all_nodes else TAKEOVER_SECONDS)
        await asyncio.sleep(self.env.scaled(HOLD_SECONDS))
        while True:
            done = [each for each in self._acknowledged(since) if without is None or each.node != without.name]
            needed = {node.name for node in self.nodes if node.runs and without is None}
            silent = sorted(needed - {each.node for each in done})
            if len(done) >= writes and not silent:
                return
            if self.env.trace.now() > max([since, *(each.called for each in done[:writes])]) + seconds:
                break
            await asyncio.sleep(0.05)
        self.env.require(len(done) >= writes, f"only {len(done)} of {writes} writes were acknowledged {when}")
        self.env.require(not done or not silent, f"no write through {', '.join(silent)} succeeded {when}")

    # ----------------------------------------------------------------------------------------------- faults

    @contextlib.contextmanager
    def isolated(self, node: StoreNode, *, sends: bool = False, receives: bool = False) -> Generator[None]:
        """Partition a node from the other nodes during the block. Its clients can still reach it.

        `sends` keeps its outgoing traffic flowing, and `receives` its incoming traffic.
        """
        others = [each.number for each in self.nodes if each is not node]
        pairs = [(node.number, other) for other in others if not sends]
        pairs += [(other, node.number) for other in others if not receives]
        text = f"{node.name} {'hears no node' if sends else 'reaches no node' if receives else 'is cut off'}"
        with self._network.dropping(pairs):
            self.env.trace.append(Marked(self.env.trace.now(), None, "fault", text))
            yield
        self.env.trace.append(Marked(self.env.trace.now(), None, "heal", text))

    @contextlib.asynccontextmanager
    async def _probe_clients(
        self, node: StoreNode, key: str
    ) -> AsyncGenerator[tuple[AdapterClient, list[AdapterClient]]]:
        """Write `key` through a fresh client of `node`. Yield it, and fresh clients of the other nodes.

        The load's clients cannot be used: they may be stuck in earlier requests, and their writes can mask a
        stale read.
        """
        clients = [self._client(len(self.clients) + each.number, each) for each in self.nodes]
        own = clients[self.nodes.index(node)]
        try:
            await together(client.ready() for client in clients)
            await self._retry_until_ok([own], "put", key, "before its fault")
            yield own, [client for client in clients if client is not own]
            self.env.require(node.runs, f"{node.name} exited unexpectedly during its fault")
        finally:
            await together(client.close() for client in clients)

    async def isolate(self, node: StoreNode, *, sends: bool = False, receives: bool = False) -> None:
        """Partition a node, overwrite its last write elsewhere, and then query that key through it.

        The partition lasts until the others have made progress, whatever the isolated node answers. `sends`
        keeps its
        outgoing traffic flowing, and `receives` its incoming traffic.
        """
        key = f"cut-{len(self.history)}"
        when = f"while {node.name} was cut off"
        async with self._probe_clients(node, key) as (own, others):
            with self.isolated(node, sends=sends, receives=receives):
                await self._retry_until_ok(others, "put", key, when)
                await self.run(own, "get", key)
                if (await self.run(own, "put", key, f"{own.number}.{len(self.history)}")).outcome == "ok":
                    await self._retry_until_ok(others, "get", key, when)
                await self.progress(when, without=node)
        await self.progress(f"after the partition of {node.name}")

    async def pause(self, node: StoreNode) -> None:
        """Suspend a node until the others have read and overwritten its last write.

        A read of that key is already waiting when the node resumes, which exposes a stale leader.
        """
        key = f"pause-{len(self.history)}"
        when = f"while {node.name} was paused"
        async with self._probe_clients(node, key) as (own, others):
            with node.paused():
                for client in others:
                    await self._retry_until_ok([client], "get", key, when)
                await self._retry_until_ok(others, "put", key, when)
                await self.progress(when, without=node)
                reading = asyncio.create_task(self.run(own, "get", key))
                seconds = min(self.env.scaled(READ_SECONDS), READ_SECONDS_MAX)
                while not reading.done() and self.env.trace.now() < own.asked_at + seconds:
                    await asyncio.sleep(0.02)
                has_waited = not reading.done()
            if (await reading).outcome != "ok":
                self.env.require(has_waited, f"the read through {node.name} failed {when}: {own.error}")
                await self._retry_until_ok([own], "get", key, "after its pause")
        await self.progress(f"after the pause of {node.name}")

    async def _retry_until_ok(self, clients: Sequence[AdapterClient], op: str, key: str, when: str) -> None:
        """Retry a `get` or `put` through the clients in turn. If none succeeds, the case cannot pass."""
        end = self.env.trace.now() + self.env.scaled(TAKEOVER_SECONDS)
        turns = itertools.cycle(clients)
        while self.env.trace.now() < end:
            client = next(turns)
            value = f"{client.number}.{len(self.history)}" if op == "put" else None
            if (await self.run(client, op, key, value)).outcome == "ok":
                return
            await asyncio.sleep(0.2)
        names = " or ".join(f"n{client.node}" for client in clients)
        self.env.untested.append(f"no {op} through {names} succeeded {when}")

    async def kill(self, *nodes: StoreNode, cuts_power: bool = False) -> None:
        """Kill nodes simultaneously, and switch the load to fresh keys so that no later write masks a loss."""
        for node in nodes:
            self.env.require(node.exit_status is None, f"{node.name} exited unexpectedly before it was killed")
        await together(node.kill(cuts_power=cuts_power) for node in nodes)
        self._renew_keys()

    def start(self, *nodes: StoreNode) -> None:
        for node in nodes:
            node.start()

    # ------------------------------------------------------------------------------- the start and the end

    async def _start_cluster(self) -> None:
        """Start the nodes, and check the adapter's semantics with a few sequential requests."""
        self.start(*self.nodes)
        await together(client.ready() for client in self.clients)
        problems = await self._serve("first", restarts=0)
        if problems:
            expected = "nodes through which a put succeeds"
            if all(node.runs for node in self.nodes):
                seconds = self.env.scaled(SERVE_SECONDS)
                expected += f" within {seconds:.1f} s (raise --scale if they start slowly)"
            raise AdapterError("ADAPTER-1", expected, "; ".join(problems))
        checks: list[tuple[str, str, object, object]] = [("get", "check", None, None)]
        checks += [("put", "check", "a.1", None), ("get", "check", None, "a.1")]
        if "cas" in self.env.settings.caps:
            checks += [("cas", "check", (old, "b.2"), old == "a.1") for old in (None, "c.3", "a.1")]
            checks += [("cas", "check-new", (None, "d.4"), True), ("get", "check", None, "b.2")]
        for op, key, argument, wanted in checks:
            done = await self.run(self.clients[0], op, key, argument)
            is_stale = op == "get" and wanted is not None and done.value in (None, "a.1")  # the store's fault
            if done.outcome != "ok" or (done.value != wanted and is_stale):
                return
            if op == "get" and wanted is None and done.value in ("a.1", "b.2"):
                got = "a value left over from another case; keep all files in STORE_DATA"
                raise AdapterError("ADAPTER-1", "an empty store at the first start", got)
            if done.value != wanted:
                before = "; ".join(
                    f"{each.request} {each.answer}" for each in self.history if "check" in each.key
                )
                expected = f"the value {wanted!r} for `{done.request}`, without any fault or other client"
                raise AdapterError("ADAPTER-2", expected, f"{done.value!r} in: {before or done.answer}")

    async def _serve(self, name: str, *, restarts: int, keys: Iterable[str] = ()) -> list[str]:
        """Write a fresh key and read `keys` through each node, and describe each node that fails.

        `name` is the prefix of the fresh keys. A node that exits is restarted up to `restarts` times.
        """
        problems: list[str] = []

        async def serve(node: StoreNode, client: AdapterClient) -> None:
            left = restarts
            for op, key in [("put", ""), *(("get", key) for key in keys)]:
                end = self.env.trace.now() + self.env.scaled(SERVE_SECONDS)
                while True:
                    fresh = f"{name}-{node.name}-{len(self.history)}"
                    done = await self.run(client, op, key or fresh, None if key else fresh)
                    node.check_foreground()
                    if done.outcome == "ok":
                        break
                    if not node.runs and (left := left - 1) < 0:
                        problems.append(
                            f"{node.name} exited with status {node.exit_status}{log_suffix(node.log)}"
                        )
                        return
                    if self.env.trace.now() > end or (restarts == 0 and problems):
                        problems.append(
                            f"a {op} through {node.name} gives: {client.error}{log_suffix(node.log)}"
                        )
                        return
                    if not node.runs:
                        await node.kill()
                        node.start()
                    await asyncio.sleep(0.2)

        await together(serve(node, client) for node, client in zip(self.nodes, self.clients, strict=False))
        return problems

    async def _check_final_state(self, serving_rule: str) -> None:
        env = self.env
        writes = [each for each in self._acknowledged() if each.key[0] == "k"]
        keys = sorted({each.key for each in self.history if each.op != "get" and each.outcome != "failed"})
        problems = await self._serve("last", restarts=RESTARTS_MAX, keys=keys)
        env.notes.append(f"{len(self.history):,} operations, {len(writes):,} acknowledged writes under load")
        self._problems += [f"{serving_rule} is broken: {problem}" for problem in problems]
        for node in self.nodes:
            if node.disk.untracked_sync:
                env.notes += self._problems
                raise Unsupported(f"the suite cannot cut the power of {node.name}: {node.disk.untracked_sync}")
        if pair := findings.failed_with_effect(self.history):
            env.notes += self._problems
            got = f"{findings.described(pair[0])}, but then {findings.described(pair[1])}"
            raise AdapterError("ADAPTER-3", '"unknown" for a write that may take effect', got)
        await self._close()  # the checker blocks the loop, and `limit_logs` with it
        verdict = check_history(self.history, env.settings.scale)
        self._verdict = verdict
        if verdict.result is Result.NOT_LINEARIZABLE:
            if lost := findings.lost_writes(self.history):
                self._problems.insert(0, findings.describe_loss(lost))
            env.notes += self._problems  # the wrong answer must not hide these
            raise self._failure(
                "DICT-1", "a linearizable history", findings.finding(self.history, verdict), verdict
            )
        if problems:
            raise self._failure(serving_rule, "each node to serve again", "; ".join(problems), verdict)
        if self._has_power_cuts and not any(node.disk.has_files() for node in self.nodes):
            got = "none, so the power cut has tested nothing"
            raise AdapterError("ADAPTER-1", "the files of the nodes in STORE_DATA", got)
        if self._has_cut_power():
            self._require_synced(writes)
        if verdict.result is Result.INCONCLUSIVE:
            raise Inconclusive(f"the history is {verdict.text}")
        has_cas = any(each.op == "cas" and each.outcome == "ok" for each in self.history)
        env.require(has_cas or "cas" not in env.settings.caps, "the adapter supports cas, but every cas failed")
        if len(writes) < WRITES_MIN:
            why = next((f"; the last error: {client.error}" for client in self.clients if client.error), "")
            raise Inconclusive(f"{len(writes)} writes were acknowledged, and a verdict needs {WRITES_MIN}{why}")

    def _has_cut_power(self) -> bool:
        return any(isinstance(each, Marked) and each.event == "power cut" for each in self.env.trace)

    def _require_synced(self, writes: Sequence[Operation]) -> None:
        """Keep the case from passing unless the acknowledged writes were synced where the power was cut.

        A store syncs each write before it acknowledges it. If we saw few such syncs, the writes have survived
        by luck, or on a disk that we do not control.
        """
        origin = time.monotonic() - self.env.trace.now()
        periods = sorted(period for node in self.nodes for period in node.disk.sync_periods())
        starts = [start for start, _ in periods]
        latest_ends = [0.0, *itertools.accumulate((end for _, end in periods), max)]
        synced = sum(
            latest_ends[bisect_right(starts, origin + each.returned)] >= origin + each.called
            for each in writes
            if each.returned is not None
        )
        self.env.require(
            2 * synced >= len(writes),
            f"only {synced:,} of {len(writes):,} acknowledged writes overlapped a sync in STORE_DATA, so the "
            "power cut proves nothing; make the store keep its log there, and sync it before it acknowledges",
        )

    def _failure(self, rule: str, expected: str, got: str, verdict: Verdict) -> ExpectationFailed:
        failure = ExpectationFailed(expected, got, rules=(rule,), is_safety_violation=rule == "DICT-1")
        failure.steps = findings.steps(self.history, verdict, self.env.trace)
        if rule == "DICT-1" and self._has_cut_power():
            syncs = ", ".join(f"{node.name} {len(node.disk.sync_times):,}" for node in self.nodes)
            self.env.notes.append(f"syncs of files in the data directories: {syncs}")
        return failure


def _has_written(operation: Operation) -> bool:
    return operation.outcome == "ok" and findings.written(operation) is not None
