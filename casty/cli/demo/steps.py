"""The steps of the demonstration, and the checks after each."""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import itertools
import logging
import tempfile
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from casty.base.platform import absolute
from casty.cli.demo.chat import ChatRoom, GetHistory, GetUsers, Join, Message
from casty.cli.demo.load import Load
from casty.cli.demo.process import NodeProcess
from casty.cli.demo.view import LiveView, Row, Tally, View, open_view
from casty.cli.exit_status import EXIT_USAGE
from casty.cluster.system import DistributedActorSystem
from casty.errors import ActorUnavailableError, AskTimeoutError
from casty_console import complain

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
        except (DemoFailedError, RuntimeError, TimeoutError) as error:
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
    new = {who: NodeProcess(who, folder, size=len(FIRST), hosts_room=who == FIRST[0]) for who in names}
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
            await self._chat()
            self._load.start()
            await self._until(lambda: len(self._load.acknowledged) >= 300, "300 commands")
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

    async def _chat(self) -> None:
        """Uses the chat room, an actor on one node, from this process."""
        room = await self._system.lookup("general", ChatRoom, timeout=5.0)
        await room.send(Join("demo"))
        await room.send(Message("demo", "Hello from another process!"))
        users, history = await room.ask(GetUsers()), await room.ask(GetHistory())
        self._view.event(
            f"chat room 'general' found on {room.node_id}: users {users}, {len(history)} message(s)"
        )

    async def _fail_over(self, how: str, *, compact: bool) -> None:
        """Kills the leader under load, checks that the others continue, and starts it again."""
        victim = self._leader()
        if victim is None:
            raise DemoFailedError("there was no leader to kill")
        node = self._nodes[victim]
        pid = node.pid
        await node.kill()
        self._statuses.pop(victim, None)
        before = len(self._load.acknowledged)
        self._view.event(f"leader {victim} killed (SIGKILL, process {pid})", "bad")
        await self._until(lambda: self._leader() not in (None, victim), "another leader")
        self._view.event(f"{self._leader()} leads now, in term {self._term()}", "good")
        await asyncio.sleep(self._pause)
        await self._until(lambda: len(self._load.acknowledged) >= before + 300, "300 more commands")
        self._view.event("the work went on: 300 more commands acknowledged without it")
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
                await self._system.ref(who, "$raft").ask({"op": "snapshot"}, timeout=5.0)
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
        """Checks that all states are equal and contain every acknowledged command."""
        keys = sorted(self._load.acknowledged)
        there = [await self._are_there(keys[i : i + 200]) for i in range(0, len(keys), 200)]
        lost = [key for key, is_there in zip(keys, itertools.chain(*there), strict=True) if not is_there]
        if lost:
            raise DemoFailedError(f"{len(lost)} acknowledged commands were lost, such as {', '.join(lost[:5])}")
        await self._until(self._is_settled, "all nodes to apply everything")
        digests = {who: (await self._ask(who, {"op": "digest"}))["sha256"] for who in self._nodes}
        if len(set(digests.values())) != 1:
            found = ", ".join(f"{who} has {digest}" for who, digest in digests.items())
            raise DemoFailedError(f"the states differ: {found}")
        return (
            f"\n{len(self._load.acknowledged)} commands were acknowledged, and every one is there.\n"
            f"{len(self._load.uncertain)} more were under way when a node died, and may or may not be.\n"
            f"2 leaders were killed, and a disk was deleted; {', '.join(self._leaders)} led in turn.\n"
            f"None of the first {len(FIRST)} machines is left. "
            f"{', '.join(self._nodes)} have the same state: {digests.popitem()[1][:16]}…"
        )

    async def _are_there(self, keys: list[str]) -> list[bool]:
        """Whether each key has its value. The read goes through the log, so it comes after all acknowledged
        commands."""
        return await asyncio.gather(*map(self._is_there, keys))

    async def _is_there(self, key: str) -> bool:
        while True:
            leader = self._system.ref(self._leader() or next(iter(self._nodes)), "$kv")
            answer = await leader.ask({"op": "get", "key": key})
            if answer["ok"]:
                return bool(answer["value"] == key[::-1])
            await asyncio.sleep(PERIOD)  # another node leads now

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
            load = self._load
            tally = Tally(len(load.acknowledged), load.refused, len(load.uncertain))
            self._view.update([self._row(who) for who in self._nodes], tally)
            await asyncio.sleep(PERIOD)

    async def _ask(self, who: str, request: dict[str, Any]) -> dict[str, Any]:
        answer: dict[str, Any] = await self._system.ref(who, "$raft").ask(request, timeout=1.0)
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

    def _is_settled(self) -> bool:
        ends = {(s["last_log_index"], s["last_applied"]) for s in self._statuses.values()}
        return self._statuses.keys() == self._nodes.keys() and len(ends) == 1 and all(a == b for a, b in ends)

    async def _until(self, condition: Callable[[], bool], what: str) -> None:
        try:
            async with asyncio.timeout(STEP_SECONDS):
                while not condition():
                    await asyncio.sleep(PERIOD / 2)
        except TimeoutError:
            raise DemoFailedError(f"waited {STEP_SECONDS:g} s for {what}") from None
