"""A live cluster: several nodes under test, connected through the recording proxy."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from pathlib import Path
from random import Random
from typing import Any, Final

from conformance._protocol import APPEND_ENTRIES_RES, VOTE_REQUEST
from conformance.harness import clients as run_clients
from conformance.harness.clients import Clients
from conformance.harness.node.node import Node
from conformance.harness.observer import RAFT, LeaderTerm, Seen, TraceObserver
from conformance.harness.peer.client import Client
from conformance.harness.peer.peer import Peer
from conformance.harness.proxy.faults import Drop, Fault
from conformance.harness.proxy.network import Network
from conformance.harness.workload.generator import Load
from conformance.harness.workload.session_client import SessionClient
from conformance.history.operation import Operation
from conformance.outcome import ExpectationFailed
from conformance.trace.record import Marked
from conformance.trace.store import Trace

INTROSPECTION: Final = "introspect"


class Cluster:
    """The nodes by name, the proxy between them, and an observer of their frames. Clients use the proxy, too.

    `timeout` limits each wait. It is long, because a cluster may need several elections.
    """

    def __init__(
        self,
        nodes: Mapping[str, Node],
        network: Network,
        addresses: Mapping[str, str],
        trace: Trace,
        rng: Random,
        folder: Path,
        *,
        scale: float,
        timeout: float,
    ) -> None:
        self.nodes = dict(nodes)
        self.names = tuple(self.nodes)
        self.network = network
        self.addresses = dict(addresses)
        """The proxy's address for each node; it stays the same when the node restarts."""
        self.observer = TraceObserver(trace, len(self.names), timeout)
        self.timeout = timeout
        self.scale = scale
        self.trace = trace
        self._rng = rng
        self._folder = folder
        self._hand = SessionClient(
            0,
            self.addresses,
            trace.now,
            rng,
            size=len(self.names),
            attempt_seconds=1.0 * scale,
            timeout=timeout,
        )
        self._askers: dict[str, tuple[str, Client]] = {}
        self._asked = 0
        self._callers: list[Peer] = []

    def others(self, *but: str) -> list[str]:
        """All names except these."""
        return [name for name in self.names if name not in but]

    # ------------------------------------------------------------------------------------------- nodes' lives

    async def start(self, *names: str) -> None:
        """Starts these nodes at the same time, or all nodes."""
        await asyncio.gather(*(self._start(name) for name in names or self.names))

    async def _start(self, name: str) -> None:
        await self.nodes[name].start()
        self.network.serve(name, self.nodes[name].address)

    async def kill(self, *names: str) -> None:
        """Sends SIGKILL to these nodes, or to all nodes."""
        for name in names or self.names:
            self.network.serve(name, None)
        await asyncio.gather(*(self.nodes[name].kill() for name in names or self.names))

    async def restart(self, *names: str) -> None:
        """Kills these nodes, or all nodes, and starts them again on their data directories."""
        await self.kill(*names)
        await self.start(*names)

    def pause(self, *names: str) -> None:
        """SIGSTOP."""
        for name in names:
            self.nodes[name].pause()

    def resume(self, *names: str) -> None:
        """SIGCONT."""
        for name in names:
            self.nodes[name].resume()

    def drop_raft(self, sources: Iterable[str], targets: Iterable[str]) -> None:
        """Drops all Raft frames from the sources to the targets from now on.

        The connections stay open, because pings still pass (PEER-9). So the trace shows requests that get no
        answer.
        """
        targets = tuple(targets)
        for source in sources:
            for target in targets:
                if source != target:
                    self.network.add(Fault(Drop(), source, target, kinds=RAFT))

    # --------------------------------------------------------------------------------------------- commands

    async def leader(self, *, excluding: Iterable[str] = (), since: int | None = None) -> LeaderTerm:
        """The leader from now on, or from record `since` on: see `TraceObserver.leader`.

        Ignores nodes that do not run.
        """
        down = {name for name, node in self.nodes.items() if not node.runs}
        return await self.observer.leader(since=since, excluding=down | set(excluding))

    async def expect_only_prevotes(self, *names: str, rounds: int = 2) -> None:
        """Returns when each of these nodes, which cannot win an election, has started `rounds` pre-votes.

        Raises `ExpectationFailed` if one of them asked for votes.
        """
        await self.observer.rounds(1, *names)  # pre-votes that were granted before no longer count
        since = self.observer.now
        await self.observer.rounds(rounds, *names)
        for seen in self.observer.frames(VOTE_REQUEST, since=since):
            if seen.source in names:
                raise seen.failure(f"no election by {seen.source} without a majority (PREVOTE-1)")

    async def put(self, key: str, value: object) -> Operation:
        """Puts a value and retries until it succeeds. Raises `ExpectationFailed` if that takes too long."""
        return await self._insist("put", key, value)

    async def get(self, key: str) -> Operation:
        """Gets the value of a key and retries until it succeeds. Raises `ExpectationFailed` if that takes too
        long."""
        return await self._insist("get", key)

    async def _insist(self, op: str, key: str, argument: object = None) -> Operation:
        give_up = self.trace.now() + self.timeout
        while True:
            done = await self._hand.run(op, key, argument)
            if done.outcome == "ok":
                return done
            if self.trace.now() >= give_up:
                raise ExpectationFailed(
                    f"{op} {key} to succeed within {self.timeout:.1f} s", f"{done}, from {done.node}"
                )

    async def client(self, name: str) -> Client:
        """Connects a client directly to the running process of a node, without the proxy."""
        self._asked += 1
        caller = Peer(
            f"caller-{self._asked}",
            size=len(self.names),
            trace=self.trace,
            rng=self._rng,
            timeout=self.timeout,
            member=False,
        )
        self._callers.append(caller)
        return Client(caller, await caller.dial(self.nodes[name].address, name, "actor"))

    async def raft(self, name: str, op: str, **rest: Any) -> Any:
        """The answer of the node's `$raft` actor (capability `introspect`)."""
        address = self.nodes[name].address
        known = self._askers.get(name)
        if known is None or known[0] != address or known[1].connection.closed.is_set():
            known = self._askers[name] = (address, await self.client(name))
        return await known[1].raft(op, **rest)

    # ---------------------------------------------------------------------------------------- members

    async def change(self, *, add: Sequence[str] = (), remove: Sequence[str] = ()) -> None:
        """Asks the leader to change the members, and repeats that until it is done (capability `members`).

        Raises `ExpectationFailed` if that takes too long.
        """
        give_up, seconds = self.trace.now() + self.timeout, self.timeout / 3
        while True:
            answer = await self._ask_leader(lambda client: client.send_change(add, remove, seconds=seconds))
            if answer["result"] == "done":
                return
            if self.trace.now() >= give_up:
                wanted = f"$cluster to add {[*add]} and remove {[*remove]} within {self.timeout:.1f} s"
                raise ExpectationFailed(wanted, repr(answer))

    async def transfer(self, to: str) -> None:
        """Asks the leader once to hand over to this node, and waits for its answer, whatever it is."""
        await self._ask_leader(lambda client: client.send_transfer(to))

    async def _ask_leader(self, send: Callable[[Client], int]) -> dict[str, Any]:
        """The answer of the leader's `$cluster`; uncertain if the leader dies."""
        _, leader = await self.leader()
        try:
            client = await self.client(leader)
            return await client.cluster_answer(send(client))
        except ExpectationFailed as failure:
            return {"result": "uncertain", "reason": failure.got}

    # -------------------------------------------------------------------------------------- under load

    def run_clients(self, load: Load = run_clients.LOAD) -> AbstractAsyncContextManager[Clients]:
        """Runs clients until the block ends."""
        return run_clients.run_clients(
            self.addresses, self.trace, self._rng, scale=self.scale, timeout=self.timeout, load=load
        )

    async def expect_consistent(self, *works: Clients) -> None:
        """Removes all faults and checks the cluster: commands succeed, all nodes have the same state, no
        acknowledged command is lost, and the history is linearizable."""
        self.network.heal()
        await self.put("conclusion", "reached")
        history = [done for each in works for done in each.history]
        reads = [await self.get(key) for key in sorted({done.key for done in history})]
        await self.expect_equal_states()
        run_clients.expect_kept(history, {read.key: read.value for read in reads})
        run_clients.expect_linearizable([*history, *reads], self.trace, self._folder, self.scale)

    async def expect_equal_states(self) -> None:
        """Returns when all running nodes have applied the same entries and have the same state (R-27).

        Only nodes with the capability `introspect` are compared. The others must acknowledge a new command.
        """
        running = {name: node.description.caps for name, node in self.nodes.items() if node.runs}
        if len(running) > 1 and not all(INTROSPECTION in caps for caps in running.values()):
            await self._expect_caught_up(set(running))
        give_up = self.trace.now() + self.timeout
        while True:
            applied = await self.record_digests()
            if len({index for index, _ in applied.values()}) <= 1:
                break
            if self.trace.now() >= give_up:
                raise ExpectationFailed(
                    f"all nodes to apply the same entries within {self.timeout:.1f} s", repr(applied)
                )
            await self.observer.wait_for_frames(1, APPEND_ENTRIES_RES)
        if len(set(applied.values())) > 1:
            raise ExpectationFailed("equal states after the same entries (COMMIT-3)", repr(applied))

    async def _expect_caught_up(self, behind: set[str]) -> None:
        since, index = self.observer.now, (await self.put("conclusion", "shared")).index or 0

        def is_last(seen: Seen) -> bool:
            if seen.said["success"] and seen.said["match_index"] >= index:
                behind.difference_update((seen.source, seen.target))
            return not behind

        expected = f"every running node to acknowledge entry {index}"
        await self.observer.frame(expected, is_last, APPEND_ENTRIES_RES, since=since)

    async def record_digests(self) -> dict[str, tuple[int, str]]:
        """The last applied index and the state digest of each running node with `introspect`. Both are added
        to the trace, where invariant W11 compares them."""
        found: dict[str, tuple[int, str]] = {}
        for name, node in self.nodes.items():
            if node.runs and INTROSPECTION in node.description.caps:
                said = await self.raft(name, "digest")
                found[name] = said["last_applied"], said["sha256"]
                text = f"applied={said['last_applied']} sha256={said['sha256']}"
                self.trace.append(Marked(self.trace.now(), name, "digest", text))
        return found

    async def close(self) -> None:
        """Closes the connections of all clients."""
        await self._hand.close()
        await asyncio.gather(*(caller.close() for caller in self._callers))
