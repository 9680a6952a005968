"""`LocalCluster`: processes `casty node APP` on this machine, for `casty dev` and `casty demo`."""

from __future__ import annotations

import asyncio
import contextlib
import http.client
import json
import signal
import sys
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, Final

from casty.base.platform import CHECKS
from casty.base.threads import run_in_thread
from casty.cli.child import Child
from casty.cli.dev import breakpoints

SIZE: Final = 3
"""The smallest cluster that survives the loss of a node."""
HELP: Final = "type: kill [NODE], stop [NODE], start [NODE], restart [NODE], status or quit"
READY_SECONDS: Final = 30.0
"""How long a command waits until a node has caught up, or until one leads."""
SLOW_START_SECONDS: Final = 10.0
"""A node that has not started by then is reported, because it prints nothing while the application hangs."""
POLL_SECONDS: Final = 0.1


class CommandError(Exception):
    """A command cannot be carried out. The text says why."""


def check_size(stored: int, requested: int) -> None:
    """Raises CommandError if a single node was given the data of a larger cluster, or the reverse.

    Args:
        stored: The number of members in the node's data; 0 if the cluster has not formed yet.
        requested: The value of `--nodes`.
    """
    if stored and (stored == 1) != (requested == 1):
        raise CommandError(
            f"--persistence-dir holds a {stored}-node cluster, which cannot run with --nodes {requested}; "
            "use another directory, or the --nodes that it was created with"
        )


@dataclass(slots=True)
class LocalNode:
    """A port 0 becomes the real one at the first start."""

    name: str
    port: int = 0
    http: int = 0
    join_only: bool = False
    child: Child | None = None

    @property
    def runs(self) -> bool:
        return self.child is not None and not self.child.ended.done()

    @property
    def pid(self) -> int | None:
        """Of its latest process."""
        return self.child.pid if self.child is not None else None

    async def status(self) -> dict[str, Any]:
        """What its HTTP port says; empty if it does not answer."""
        return await run_in_thread(self._status) if self.runs else {}

    def _status(self) -> dict[str, Any]:
        try:
            with contextlib.closing(
                http.client.HTTPConnection("127.0.0.1", self.http, timeout=2)
            ) as connection:
                connection.request("GET", "/status")
                answer: dict[str, Any] = json.load(connection.getresponse())
                return answer
        except (OSError, ValueError, http.client.HTTPException):
            return {}


class LocalCluster:
    """Begins with `size` nodes that do not run yet. The caller may add others to `nodes`."""

    def __init__(
        self,
        app: str,
        folder: Path,
        show: Callable[[str, str], None],
        *,
        flags: Sequence[str] = (),
        port: int = 0,
        http: int = 0,
        size: int = SIZE,
    ) -> None:
        """`show` gets the name of a process, or "dev", and a line. Each node gets the `flags`. `port` and
        `http` are the first of consecutive ports; 0 takes free ones."""
        self.nodes = [LocalNode(f"n{at + 1}", port and port + at, http and http + at) for at in range(size)]
        self._size = size
        self._app = app
        self._folder = folder
        self._show = show
        self._flags = flags

    @property
    def seeds(self) -> str:
        return ",".join(f"127.0.0.1:{node.port}" for node in self.nodes if node.port)

    async def obey(self, words: list[str]) -> None:
        """Carries out one command. Raises CommandError."""
        match words:
            case ["kill" | "stop" as verb, *names]:
                for node in self._named(names) or [await self.leader()]:
                    await self.end(node, signal.SIGKILL if verb == "kill" else signal.SIGTERM)
            case ["start", *names]:
                await self.start(self._named(names) or [node for node in self.nodes if not node.runs])
            case ["restart", *names]:
                for node in self._named(names) or sorted(self.nodes, key=lambda node: node.runs):
                    if node.runs:
                        await self.end(node, signal.SIGTERM)
                    await self.start([node])
            case ["status"]:
                command = [sys.executable, "-m", "casty", "status", "--seeds", self.seeds]
                child = await Child.start(command, {}, partial(self._show, "dev"))
                try:
                    await asyncio.wait([child.ended])
                finally:
                    await child.end()
            case _:
                raise CommandError(f"{' '.join(words)!r} is no command; {HELP}")

    def _named(self, names: list[str]) -> list[LocalNode]:
        known = {node.name: node for node in self.nodes}
        if unknown := [name for name in names if name not in known]:
            raise CommandError(f"there is no node {unknown[0]!r}; the nodes are {', '.join(known)}")
        return [known[name] for name in names]

    async def start(self, nodes: list[LocalNode]) -> None:
        """Starts the nodes one after the other, and waits until they are ready, if a majority runs."""
        if not nodes or any(node.runs for node in nodes):
            raise CommandError("that runs already; `restart` loads new code")
        for node in nodes:
            await self.launch(node)
            status = await node.status()
            check_size(len(status.get("members", ())), self._size)
        if sum(node.runs for node in self.nodes) < 2:
            self._show("dev", f"{nodes[0].name} runs, and waits for a second node")
            return
        end = asyncio.get_running_loop().time() + READY_SECONDS
        for node in nodes:
            while not (health := (await node.status()).get("health", {})).get("is_ready"):
                if not node.runs or asyncio.get_running_loop().time() > end:
                    raise CommandError(
                        f"{node.name} is not ready: {health.get('reason', 'it does not answer')}"
                    )
                await asyncio.sleep(POLL_SECONDS)
            self._show("dev", f"{node.name} is ready; its page is http://127.0.0.1:{node.http}/")

    def arguments_for(self, node: LocalNode) -> list[str]:
        """Returns the `casty` command line that starts the node."""
        command = ["node", self._app, *self._flags]
        command += [f"--node-id={node.name}", f"--persistence-dir={self._folder / node.name}"]
        command += ["--host=127.0.0.1", f"--port={node.port}", f"--http={node.http}"]
        command += [f"--seeds={self.seeds}", f"--expected-cluster-size={self._size}"]
        if node.join_only:
            command.append("--join-only")
        return command

    async def launch(self, node: LocalNode) -> None:
        """Starts the process, and waits until it listens. Raises CommandError."""
        command = [sys.executable, "-X", CHECKS, "-m", "casty", *self.arguments_for(node)]
        if node.child is not None:
            await node.child.end()  # a node that has crashed may have left descendants
        child = await Child.start(command, breakpoints.environment(), partial(self._show, node.name))
        node.child = child
        await asyncio.wait([child.ready], timeout=SLOW_START_SECONDS)
        if not child.ready.done():
            self._show("dev", f"{node.name} is still starting; check that {self._app} returns")
        if (ready := await asyncio.shield(child.ready)) is None:
            raise CommandError(f"{node.name} has not started, for the reason above")
        node.port, node.http = (int(ready[name].rpartition(":")[2]) for name in ("listen", "http"))
        child.ended.add_done_callback(lambda ended: self._show("dev", f"{node.name} {_how(ended.result())}"))

    async def leader(self) -> LocalNode:
        """Waits for an election, if a majority runs."""
        end = asyncio.get_running_loop().time() + READY_SECONDS
        while sum(node.runs for node in self.nodes) >= 2 and asyncio.get_running_loop().time() < end:
            if (node := await self._leading()) is not None:
                return node
            await asyncio.sleep(POLL_SECONDS)
        raise CommandError("no node leads; name one, or `start` those that are down")

    async def _leading(self) -> LocalNode | None:
        for node in self.nodes:
            if (await node.status()).get("role") == "leader":
                return node
        return None

    async def announce_leaders(self, known: LocalNode | None) -> None:
        """Shows each change of the leader, until it is cancelled."""
        while True:
            await asyncio.sleep(5 * POLL_SECONDS)
            if (node := await self._leading()) is not known:
                self._show("dev", f"{node.name} leads" if node is not None else "no node leads")
                known = node

    async def end(self, node: LocalNode, number: signal.Signals) -> None:
        """Sends the signal, and waits for the end. Raises CommandError."""
        if node.child is None or not node.runs:
            raise CommandError(f"{node.name} does not run")
        await node.child.end(number)

    async def stop(self) -> None:
        await asyncio.gather(*(node.child.end() for node in self.nodes if node.child is not None))


def _how(status: int) -> str:
    return "was killed" if status < 0 else f"has ended with status {status}" if status else "has stopped"
