"""The steps of the demonstration, and the checks after each."""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import hashlib
import logging
import tempfile
from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from casty.base.platform import absolute
from casty.cli.console import complain
from casty.cli.demo.bank import ACCOUNTS, DELAY_SECONDS, OPENING_BALANCE, Statement
from casty.cli.demo.load import Load
from casty.cli.demo.process import NodeProcess
from casty.cli.demo.view import LiveView, Row, View, open_view
from casty.cli.exit_status import EXIT_USAGE
from casty.cluster.system import DistributedActorSystem
from casty.errors import ActorUnavailableError, AskTimeoutError, CastyError

FIRST = ("n1", "n2", "n3")
"""The machines at the beginning. At the end others have taken their places."""

PERIOD = 0.1
"""Seconds between two status requests to the nodes."""

PAUSE = 1.0
"""Seconds between two steps in the live view."""

STEP_SECONDS = 12.0
"""Time limit of one step, in seconds."""


class DemoFailedError(Exception):
    """A check of the demonstration failed."""


def run_demo(arguments: argparse.Namespace) -> int:
    """Runs the demonstration. Returns 0 only if every check succeeded."""
    logging.disable(logging.WARNING)  # the view shows what happens
    view = open_view(plain=arguments.plain)
    with contextlib.ExitStack() as stack:
        if arguments.keep is None:
            folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="casty-demo-")))
        else:
            try:
                folder = absolute(arguments.keep, "--keep")
                folder.mkdir(parents=True, exist_ok=True)
            except (OSError, ValueError) as error:
                view.close()
                complain(f"casty demo: {error}")
                return EXIT_USAGE
        try:
            summary = asyncio.run(_run(folder, view))
        except (DemoFailedError, CastyError, RuntimeError, TimeoutError) as error:
            view.close()
            complain(f"\nThe demonstration failed: {error}")
            return 1
        view.close()
        print(summary)
        return 0


async def _run(folder: Path, view: View) -> str:
    nodes: dict[str, NodeProcess] = {}
    try:
        first, *others = FIRST
        await _start(nodes, [first], folder, view)
        await _start(nodes, others, folder, view)
        seeds = [node.listen for node in nodes.values()]
        async with DistributedActorSystem(
            "127.0.0.1", 0, seeds, len(FIRST), node_id="demo", member=False
        ) as system:
            return await _Show(system, nodes, folder, view).play()
    finally:
        await asyncio.gather(*(node.stop() for node in nodes.values()))


async def _start(nodes: dict[str, NodeProcess], names: Sequence[str], folder: Path, view: View) -> None:
    """Starts new nodes at the same time. They know those that run already."""
    seeds = [node.listen for node in nodes.values() if node.is_running]
    new = {who: NodeProcess(who, folder, size=len(FIRST)) for who in names}
    nodes |= new
    await asyncio.gather(*(node.start(seeds) for node in new.values()))
    for who, node in new.items():
        view.event(f"node {who} started: process {node.pid}, {node.listen}")


class _Show:
    """Runs the steps in order, and polls the nodes meanwhile."""

    def __init__(
        self, system: DistributedActorSystem, nodes: dict[str, NodeProcess], folder: Path, view: View
    ) -> None:
        self._system = system
        self._nodes = nodes
        self._folder = folder
        self._view = view
        self._load = Load(system)
        self._statuses: dict[str, dict[str, Any]] = {}
        self._leaders: list[str] = []
        self._pause = PAUSE if isinstance(view, LiveView) else 0.0

    async def play(self) -> str:
        looking = asyncio.create_task(self._look())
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
            return await self._prove()
        finally:
            self._load.cancel()
            looking.cancel()

    # ------------------------------------------------------------------------------------------- steps

    async def _form(self) -> None:
        await self._until(lambda: self._leader() is not None, "a leader")
        self._view.event(f"a cluster of {len(FIRST)} has formed; {self._leader()} leads", "good")

    async def _begin_transfers(self) -> None:
        await self._load.start()
        self._view.event(f"{len(ACCOUNTS)} accounts are replicated actors, with {OPENING_BALANCE} coins each")
        self._view.event(
            f"a transfer takes coins from one, and a timer sends them on after {DELAY_SECONDS:g} s"
        )
        await self._until(lambda: len(self._load.acknowledged) >= 300, "300 transfers")

    async def _fail_over(self, how: str, *, compact: bool) -> None:
        """Kills the leader under load, checks that the others continue, and starts it again."""
        victim = self._leader()
        if victim is None:
            raise DemoFailedError("there was no leader to kill")
        node = self._nodes[victim]
        pid, under_way = node.pid, await self._under_way(victim)
        await node.kill()
        self._statuses.pop(victim, None)
        before = len(self._load.acknowledged)
        self._view.event(
            f"leader {victim} killed (SIGKILL, process {pid}) with {under_way} transfers under way", "bad"
        )
        await self._until(lambda: self._leader() not in (None, victim), "another leader")
        self._view.event(f"{self._leader()} leads now, in term {self._term()}", "good")
        await asyncio.sleep(self._pause)
        await self._until(lambda: len(self._load.acknowledged) >= before + 300, "300 more transfers")
        self._view.event("the work went on: 300 more transfers acknowledged without it")
        if compact:
            await self._compact()
        await node.start([other.listen for other in self._nodes.values() if other.is_running])
        self._view.event(f"node {victim} is back: process {node.pid}, {node.listen}")
        await self._until(lambda: self._has_caught_up(victim), f"{victim} to catch up")
        base = self._statuses[victim]["snapshot_index"]
        if compact and base == 0:
            raise DemoFailedError(f"{victim} caught up, but not through a snapshot")
        self._view.event(f"{victim} {how}{f' that ends at entry {base}' if compact else ''}", "good")

    async def _compact(self) -> None:
        """Makes the running nodes drop the log entries that the killed one would need."""
        for who, node in self._nodes.items():
            if node.is_running:
                await self._system.ref("$raft", node=who).ask({"op": "snapshot"}, timeout=5.0)
        self._view.event("the log was compacted into snapshots; the dead node's next entry is gone")

    async def _lose_machine(self, new: str) -> None:
        """Destroys a node with its disk, and puts a new one in its place."""
        lost = next(who for who in FIRST if who != self._leader())
        await self._nodes[lost].destroy()
        self._statuses.pop(lost, None)
        self._view.event(f"the machine of {lost} is lost for good: its disk is deleted", "bad")
        await _start(self._nodes, [new], self._folder, self._view)
        await self._system.change_members([new], [lost], timeout=STEP_SECONDS)
        del self._nodes[lost]
        self._view.event(f"{new} has got the log from the others, and takes the place of {lost}", "good")

    async def _grow(self, *new: str) -> None:
        await _start(self._nodes, new, self._folder, self._view)
        await self._system.change_members(new, timeout=STEP_SECONDS)
        self._view.event(f"the cluster has grown to {len(self._nodes)}: {', '.join(self._nodes)}", "good")

    async def _shrink(self) -> None:
        """Removes the machines that are left of the first ones."""
        old = [who for who in FIRST if who in self._nodes]
        await self._system.change_members(remove=old, timeout=STEP_SECONDS)
        for who in old:
            await self._nodes.pop(who).stop()
            self._statuses.pop(who, None)
        self._view.event(f"the cluster has shrunk to {len(self._nodes)}: {', '.join(self._nodes)}", "good")
        await self._until(lambda: self._leader() is not None, "a leader")

    async def _prove(self) -> str:
        """Checks that all nodes have the same accounts, and that each transfer has arrived once."""
        end = asyncio.get_running_loop().time() + STEP_SECONDS
        while (left := sum([await self._under_way(who) for who in self._nodes])) > 0:
            if asyncio.get_running_loop().time() > end:
                raise DemoFailedError(f"{left} timers and messages still wait after {STEP_SECONDS:g} s")
            await asyncio.sleep(PERIOD)
        statements, *others = [await self._statements(who) for who in self._nodes]
        if any(other != statements for other in others):
            raise DemoFailedError(f"the accounts on {', '.join(self._nodes)} differ")
        arrivals = sum((Counter(arrived) for _, arrived in statements), Counter[int]())
        done, total = Counter(self._load.acknowledged), sum(balance for balance, _ in statements)
        if arrivals != done or total != OPENING_BALANCE * len(ACCOUNTS):
            lost, extra = (done - arrivals).total(), (arrivals - done).total()
            raise DemoFailedError(f"{lost} transfers were lost and {extra} repeated; the total is {total}")
        return (
            f"\n{len(done)} transfers were acknowledged, and each arrived exactly once.\n"
            f"The accounts have {total} coins, as at the start.\n"
            f"2 leaders were killed, and a disk was deleted; {', '.join(self._leaders)} led in turn.\n"
            f"None of the first {len(FIRST)} machines is left. {', '.join(self._nodes)} have the same state: "
            f"{hashlib.sha256(repr(statements).encode()).hexdigest()[:16]}…"
        )

    async def _statements(self, who: str) -> list[Statement]:
        return [await self._system.ref("auditor", node=who).ask(name) for name in ACCOUNTS]

    async def _under_way(self, who: str) -> int:
        """The timers and the messages between accounts that a node stores."""
        outbox = (await self._system.ref("$cluster", node=who).ask({"op": "status"}))["outbox"]
        return int(outbox["timers"] + outbox["waiting"])

    # ------------------------------------------------------------------------------------ node status

    async def _look(self) -> None:
        while True:
            for who in [*self._nodes]:
                with contextlib.suppress(ActorUnavailableError, AskTimeoutError):
                    status = await self._ask(who, {"op": "status"})
                    if who in self._nodes:  # it may have been removed meanwhile
                        self._statuses[who] = status
            leader = self._leader()
            if leader is not None and self._leaders[-1:] != [leader]:
                self._leaders.append(leader)
            self._view.update([self._row(who) for who in self._nodes], len(self._load.acknowledged))
            await asyncio.sleep(PERIOD)

    async def _ask(self, who: str, request: dict[str, Any]) -> dict[str, Any]:
        answer: dict[str, Any] = await self._system.ref("$raft", node=who).ask(request, timeout=1.0)
        return answer

    def _row(self, who: str) -> Row:
        node = self._nodes[who]
        if not node.is_running and node.pid is not None:
            return Row(who, "killed")
        status = self._statuses.get(who)
        if status is None:
            return Row(who, "starting")
        if status["standing"] == "fresh" and status["role"] == "follower":
            return Row(who, "waiting")
        figures = (status[name] for name in ("term", "commit_index", "last_applied", "snapshot_index"))
        return Row(who, status["role"], *figures)

    def _leader(self) -> str | None:
        """The node that reports to be leader in the highest term; None if none does."""
        leading = [(s["term"], who) for who, s in self._statuses.items() if s["role"] == "leader"]
        return max(leading)[1] if leading else None

    def _term(self) -> int:
        return max(int(status["term"]) for status in self._statuses.values())

    def _has_caught_up(self, who: str) -> bool:
        if who not in self._statuses or self._leader() is None:
            return False
        mine, leader = self._statuses[who], self._statuses[self._leader() or who]
        return bool(mine["last_applied"] > 0 and leader["commit_index"] - mine["last_applied"] <= 200)

    async def _until(self, condition: Callable[[], bool], what: str) -> None:
        try:
            async with asyncio.timeout(STEP_SECONDS):
                while not condition():
                    await asyncio.sleep(PERIOD / 2)
        except TimeoutError:
            raise DemoFailedError(f"waited {STEP_SECONDS:g} s for {what}") from None
