"""The steps that `casty demo` runs, and the checks that follow each step."""

import argparse
import asyncio
import contextlib
import hashlib
import logging
import shutil
import signal
from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path

from casty.base.platform import absolute
from casty.cli.child import temporary_folder
from casty.cli.console import complain
from casty.cli.demo.bank import ACCOUNTS, OPENING_BALANCE, Audit, Auditor, Compact, Statement
from casty.cli.demo.load import MAIL_FAILURES, Load
from casty.cli.demo.view import LiveView, Row, View, open_view
from casty.cli.dev.cluster import CommandError, HttpStatus, LocalCluster, LocalNode
from casty.cli.exit_status import EXIT_USAGE
from casty.cli.node import event_loop, signals
from casty.cli.output import say
from casty.cli.supervisor import SIGKILL
from casty.cluster.system import DistributedActorSystem
from casty.errors import CastyError

APP = "casty.cli.demo.bank:setup"

FLAGS = ("--heartbeat-interval=0.1", "--election-timeout=0.4", "--transaction-timeout=5", "--kept-entries=0")
"""Node flags that speed up elections and force a lagging node to catch up from a snapshot.

The default transaction timeout follows the election timeout, and would be too short for a busy machine.
"""

FIRST = ("n1", "n2", "n3")
"""The initial nodes, all of which are replaced during the demo."""

PERIOD = 0.1
"""Seconds between two status requests to the nodes."""

PAUSE = 1.0
"""Seconds between two steps in the live view."""

STEP_SECONDS = 12.0
"""Time limit of one step, in seconds."""


class DemoFailedError(Exception):
    """One of the demo's correctness checks failed."""


def run_demo(arguments: argparse.Namespace) -> int:
    """Run the demonstration. Returns 0 only if every check succeeded."""
    logging.disable(logging.WARNING)  # the view shows what happens
    with contextlib.ExitStack() as stack:
        if arguments.keep is None:
            folder = stack.enter_context(temporary_folder("casty-demo-"))
        else:
            try:
                folder = absolute(arguments.keep, "--keep")
                folder.mkdir(parents=True, exist_ok=True)
            except (OSError, ValueError) as error:
                complain(f"casty demo: {error}")
                return EXIT_USAGE
        try:
            with contextlib.closing(open_view(plain=arguments.plain)) as view:
                summary = asyncio.run(_run(folder, view))
        except asyncio.CancelledError:  # by SIGTERM; Ctrl-C raises KeyboardInterrupt instead
            return 128 + signal.SIGTERM
        except (DemoFailedError, CastyError, CommandError, TimeoutError) as error:
            complain(f"\nThe demonstration failed: {error}")
            return 1
        say(summary)
        return 0


async def _run(folder: Path, view: View) -> str:
    task = asyncio.current_task()
    assert task is not None
    for number in signals.TERMINATION:
        event_loop.add_signal_handler(number, task.cancel)
    cluster = LocalCluster(APP, folder, partial(_log, folder), flags=FLAGS)
    try:
        first, *others = cluster.nodes
        await _start(cluster, [first], folder, view)
        await _start(cluster, others, folder, view)
        seeds = cluster.seeds.split(",")
        async with DistributedActorSystem("127.0.0.1", 0, seeds, node_id="demo", member=False) as system:
            return await _Demo(system, cluster, folder, view).play()
    finally:
        await cluster.stop()


def _log(folder: Path, name: str, line: str) -> None:
    with (folder / f"{name}.log").open("a", encoding="utf-8") as log:
        print(line, file=log)


async def _start(cluster: LocalCluster, nodes: Sequence[LocalNode], folder: Path, view: View) -> None:
    """Start the nodes concurrently on free ports, since their old ports may have been taken."""

    async def start(node: LocalNode) -> None:
        verb = "started" if node.pid is None else "is back"
        node.port = 0
        node.http = 0
        try:
            await cluster.launch(node)
        except CommandError:
            _log(folder, node.name, "")
            tail = (folder / f"{node.name}.log").read_text(encoding="utf-8")[-2000:]
            raise DemoFailedError(f"node {node.name} did not start:\n{tail}") from None
        view.event(f"node {node.name} {verb}: process {node.pid}, 127.0.0.1:{node.port}")

    await asyncio.gather(*map(start, nodes))


class _Demo:
    """The demo script, which runs each step while polling the nodes' status."""

    def __init__(self, system: DistributedActorSystem, cluster: LocalCluster, folder: Path, view: View) -> None:
        self._system = system
        self._cluster = cluster
        self._folder = folder
        self._view = view
        self._load = Load(system)
        self._statuses: dict[str, HttpStatus] = {}
        self._leaders: list[str] = []
        self._pause = PAUSE if isinstance(view, LiveView) else 0.0

    @property
    def _nodes(self) -> dict[str, LocalNode]:
        return {node.name: node for node in self._cluster.nodes}

    async def play(self) -> str:
        polling = asyncio.create_task(self._poll_nodes())
        try:
            await self._form()
            await self._begin_transfers()
            for step in (
                partial(self._fail_over, "catches up from the log", compact=False),
                partial(self._fail_over, "catches up through a snapshot", compact=True),
                partial(self._lose_machine, "n4"),
                partial(self._grow, "n5", "n6"),
                self._shrink,
            ):
                await asyncio.sleep(self._pause)
                await step()
            await self._load.stop()
            return await self._verify()
        finally:
            self._load.cancel()
            polling.cancel()

    # ------------------------------------------------------------------------------------------- steps

    async def _form(self) -> None:
        await self._until(lambda: self._leader() is not None, "a leader")
        self._view.event(f"a cluster of {len(FIRST)} has formed; {self._leader()} leads", "good")

    async def _begin_transfers(self) -> None:
        self._load.start()
        self._view.event(f"{len(ACCOUNTS)} accounts are replicated actors, with {OPENING_BALANCE} coins each")
        self._view.event("a transfer changes two of them in one transaction, and enqueues a receipt")
        self._view.event(f"a worker mails the receipts; one in {MAIL_FAILURES} attempts fails")
        await self._until(lambda: len(self._load.acknowledged) >= 300, "300 transfers")

    async def _fail_over(self, how: str, *, compact: bool) -> None:
        """Kill the leader under load, check that the cluster keeps working, and restart the node."""
        victim = self._leader()
        if victim is None:
            raise DemoFailedError("there was no leader to kill")
        node = self._nodes[victim]
        await self._load.count()
        open_jobs = self._load.open_receipts
        await self._stop_node(node, SIGKILL)
        before = len(self._load.acknowledged)
        self._view.event(
            f"leader {victim} killed (SIGKILL, process {node.pid}) with {open_jobs} jobs open", "bad"
        )
        await self._until(lambda: self._leader() not in (None, victim), "another leader")
        self._view.event(f"{self._leader()} leads now, in term {self._term()}", "good")
        await asyncio.sleep(self._pause)
        await self._until(lambda: len(self._load.acknowledged) >= before + 300, "300 more transfers")
        self._view.event("the cluster kept working: 300 more transfers acknowledged without it")
        if compact:
            await self._compact()
        await _start(self._cluster, [node], self._folder, self._view)
        await self._until(lambda: self._has_caught_up(victim), f"{victim} to catch up")
        base = self._statuses[victim].get("snapshot", 0)
        if compact and base == 0:
            raise DemoFailedError(f"{victim} caught up, but not through a snapshot")
        description = f"{victim} {how}"
        if compact:
            description += f" that ends at entry {base}"
        self._view.event(description, "good")

    async def _compact(self) -> None:
        """Compact the running nodes' logs, so that the killed node needs a snapshot to catch up."""
        for node_id, node in self._nodes.items():
            if node.runs:
                await self._system.ref("auditor", Auditor, node=node_id).ask(Compact())
        self._view.event("the log was compacted into snapshots; the dead node's next entry is gone")

    async def _lose_machine(self, new: str) -> None:
        """Destroy a node and its data, and replace it with a new node."""
        lost = next(node for node in self._cluster.nodes if node.name != self._leader())
        await self._stop_node(lost, SIGKILL)
        await asyncio.to_thread(shutil.rmtree, self._folder / lost.name)  # noqa: TID251
        self._view.event(f"the machine of {lost.name} is permanently lost: its disk is deleted", "bad")
        await self._start_new([new])
        await self._system.change_members([new], [lost.name], timeout=STEP_SECONDS)
        self._cluster.nodes.remove(lost)
        self._view.event(f"{new} has copied the log from the others and replaces {lost.name}", "good")

    async def _grow(self, *new: str) -> None:
        await self._start_new(new)
        await self._system.change_members(new, timeout=STEP_SECONDS)
        self._view.event(f"the cluster has grown to {len(self._nodes)}: {', '.join(self._nodes)}", "good")

    async def _shrink(self) -> None:
        """Remove the remaining initial nodes from the cluster."""
        old = [node for node in self._cluster.nodes if node.name in FIRST]
        await self._system.change_members(remove=[node.name for node in old], timeout=STEP_SECONDS)
        for node in old:
            await self._stop_node(node, signal.SIGTERM)
            self._cluster.nodes.remove(node)
        self._view.event(f"the cluster has shrunk to {len(self._nodes)}: {', '.join(self._nodes)}", "good")
        await self._until(lambda: self._leader() is not None, "a leader")

    async def _start_new(self, names: Sequence[str]) -> None:
        nodes = [LocalNode(name, join_only=True) for name in names]
        self._cluster.nodes += nodes
        await _start(self._cluster, nodes, self._folder, self._view)

    async def _stop_node(self, node: LocalNode, number: int) -> None:
        await self._cluster.stop_node(node, number)
        self._statuses.pop(node.name, None)

    async def _verify(self) -> str:
        """Verify that all nodes agree, and that each transfer and job took effect exactly once."""
        load = self._load
        coins = OPENING_BALANCE * len(ACCOUNTS)
        end = asyncio.get_running_loop().time() + STEP_SECONDS
        await load.count()
        while load.open_receipts > 0:
            if asyncio.get_running_loop().time() > end:
                raise DemoFailedError(f"{load.open_receipts} jobs are unfinished after {STEP_SECONDS:g} s")
            await asyncio.sleep(PERIOD)
            await load.count()
        if list(load.sums) != [coins]:
            raise DemoFailedError(
                f"the accounts had totals of {list(load.sums)} coins; the total should always be {coins}"
            )
        statements, *others = [await self._statements(node_id) for node_id in self._nodes]
        if any(other != statements for other in others):
            raise DemoFailedError(f"the accounts differ between the nodes {', '.join(self._nodes)}")
        done = Counter(load.acknowledged)
        results = sum((Counter(receipts) for _, receipts in statements), Counter[int]())
        for what, found in (("receipts", Counter(load.mailed.values())), ("results of jobs", results)):
            if found != done:
                lost = (done - found).total()
                extra = (found - done).total()
                raise DemoFailedError(f"{lost} {what} were lost, and {extra} duplicated")
        return (
            f"\n{len(done)} transfers were acknowledged, and each took effect exactly once.\n"
            f"The accounts had {coins} coins at each of {load.sums[coins]} counts.\n"
            f"Each transfer has one receipt, although {load.failed_attempts} attempts to mail one failed.\n"
            f"2 leaders were killed, and a disk was deleted; {', '.join(self._leaders)} led in turn.\n"
            f"None of the first {len(FIRST)} machines is left. {', '.join(self._nodes)} have the same state: "
            f"{hashlib.sha256(repr(statements).encode()).hexdigest()[:16]}…"
        )

    async def _statements(self, node_id: str) -> list[Statement]:
        return await self._system.ref("auditor", Auditor, node=node_id).ask(Audit(), timeout=STEP_SECONDS)

    # ------------------------------------------------------------------------------------ node status

    async def _poll_nodes(self) -> None:
        while True:
            for node in [*self._cluster.nodes]:
                status = await node.status()
                if "term" in status and node.runs:  # it may have been killed meanwhile
                    self._statuses[node.name] = status
            leader = self._leader()
            if leader is not None and self._leaders[-1:] != [leader]:
                self._leaders.append(leader)
            self._view.update([self._row(node_id) for node_id in self._nodes], self._progress())
            await asyncio.sleep(PERIOD)

    def _progress(self) -> str:
        load = self._load
        coins = ", ".join(map(str, load.sums)) or "–"
        return f"transfers: {len(load.acknowledged)}   receipts mailed: {len(load.mailed)}   coins: {coins}"

    def _row(self, node_id: str) -> Row:
        node = self._nodes[node_id]
        if not node.runs and node.pid is not None:
            return Row(node_id, "killed")
        status = self._statuses.get(node_id)
        if status is None:
            return Row(node_id, "starting")
        if status.get("state") == "fresh" and status.get("role") == "follower":
            return Row(node_id, "waiting")
        stats = (status.get("term"), status.get("commit"), status.get("applied"), status.get("snapshot"))
        return Row(node_id, status.get("role", "none"), *stats)

    def _leader(self) -> str | None:
        """Return the node that claims leadership in the highest term, if any."""
        leading = [
            (s.get("term", 0), node_id) for node_id, s in self._statuses.items() if s.get("role") == "leader"
        ]
        return max(leading)[1] if leading else None

    def _term(self) -> int:
        return max(status.get("term", 0) for status in self._statuses.values())

    def _has_caught_up(self, node_id: str) -> bool:
        if node_id not in self._statuses or self._leader() is None:
            return False
        applied = self._statuses[node_id].get("applied", 0)
        leader = self._statuses[self._leader() or node_id]
        return applied > 0 and leader.get("commit", 0) - applied <= 200

    async def _until(self, condition: Callable[[], bool], what: str) -> None:
        try:
            async with asyncio.timeout(STEP_SECONDS):
                while not condition():
                    await asyncio.sleep(PERIOD / 2)
        except TimeoutError:
            raise DemoFailedError(f"timed out after {STEP_SECONDS:g} s waiting for {what}") from None
