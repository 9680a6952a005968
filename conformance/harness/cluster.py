"""A live cluster: several nodes under test, connected through the recording proxy."""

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
from conformance.harness.observer import RAFT, LeaderTerm, ObservedFrame, TraceObserver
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
    """A cluster of real node processes, with a fault-injecting proxy between them and their clients.

    `timeout` bounds each wait, in seconds. It is generous, because a cluster may need several elections.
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
        self._retrying_client = SessionClient(
            0,
            self.addresses,
            trace.now,
            rng,
            size=len(self.names),
            attempt_seconds=1.0 * scale,
            timeout=timeout,
        )
        self._introspection_clients: dict[str, tuple[str, Client]] = {}
        self._client_count = 0
        self._client_peers: list[Peer] = []

    def others(self, *excluded: str) -> list[str]:
        """Return the names of all nodes except the given ones."""
        return [name for name in self.names if name not in excluded]

    # ------------------------------------------------------------------------------------------- node lifecycle

    async def start(self, *names: str) -> None:
        """Start the named nodes concurrently, or all nodes if none are named."""
        await asyncio.gather(*(self._start(name) for name in names or self.names))

    async def _start(self, name: str) -> None:
        await self.nodes[name].start()
        self.network.serve(name, self.nodes[name].address)

    async def kill(self, *names: str) -> None:
        """Kill the named nodes with SIGKILL, or all nodes if none are named."""
        for name in names or self.names:
            self.network.serve(name, None)
        await asyncio.gather(*(self.nodes[name].kill() for name in names or self.names))

    async def restart(self, *names: str) -> None:
        """Kill the named nodes (by default, all) and start them again on their existing data directories."""
        await self.kill(*names)
        await self.start(*names)

    def pause(self, *names: str) -> None:
        """Suspend the named nodes with SIGSTOP."""
        for name in names:
            self.nodes[name].pause()

    def resume(self, *names: str) -> None:
        """Resume the named nodes with SIGCONT."""
        for name in names:
            self.nodes[name].resume()

    def drop_raft(self, sources: Iterable[str], targets: Iterable[str]) -> None:
        """Start dropping all Raft frames from any of `sources` to any of `targets`.

        Pings still pass, so the connections stay open (PEER-9) and the trace shows the unanswered requests.
        """
        targets = tuple(targets)
        for source in sources:
            for target in targets:
                if source != target:
                    self.network.add(Fault(Drop(), source, target, kinds=RAFT))

    # --------------------------------------------------------------------------------------------- commands

    async def leader(self, *, excluding: Iterable[str] = (), since: int | None = None) -> LeaderTerm:
        """Wait until a majority acknowledges a running node as leader, and return its term and name.

        Only trace records from index `since` on count (by default, future ones). Nodes in `excluding` are
        ignored.
        """
        down = {name for name, node in self.nodes.items() if not node.runs}
        return await self.observer.leader(since=since, excluding=down | set(excluding))

    async def expect_only_prevotes(self, *names: str, rounds: int = 2) -> None:
        """Wait until each named node has started `rounds` pre-vote rounds, and fail if it asks for real votes.

        The caller must have cut these nodes off from a majority, so that they cannot win a pre-vote.
        """
        await self.observer.rounds(1, *names)  # pre-votes that were granted before no longer count
        since = self.observer.now
        await self.observer.rounds(rounds, *names)
        for seen in self.observer.frames(VOTE_REQUEST, since=since):
            if seen.source in names:
                raise seen.failure(f"no election by {seen.source} without a majority (PREVOTE-1)")

    async def put(self, key: str, value: object) -> Operation:
        """Write a key in the replicated dictionary, retrying until it succeeds or the case times out."""
        return await self._retry("put", key, value)

    async def get(self, key: str) -> Operation:
        """Read a key from the replicated dictionary, retrying until it succeeds or the case times out."""
        return await self._retry("get", key)

    async def _retry(self, op: str, key: str, argument: object = None) -> Operation:
        deadline = self.trace.now() + self.timeout
        while True:
            done = await self._retrying_client.run(op, key, argument)
            if done.outcome == "ok":
                return done
            if self.trace.now() >= deadline:
                raise ExpectationFailed(
                    f"{op} {key} to succeed within {self.timeout:.1f} s", f"{done}, from {done.node}"
                )

    async def client(self, name: str) -> Client:
        """Connect a new client directly to the named node, bypassing the proxy and its faults."""
        self._client_count += 1
        caller = Peer(
            f"caller-{self._client_count}",
            size=len(self.names),
            trace=self.trace,
            rng=self._rng,
            timeout=self.timeout,
            member=False,
        )
        self._client_peers.append(caller)
        return Client(caller, await caller.dial(self.nodes[name].address, name, "actor"))

    async def raft(self, name: str, op: str, **rest: Any) -> Any:
        """Send the operation `op` to a node's `$raft` actor, and return the reply (capability `introspect`)."""
        address = self.nodes[name].address
        known = self._introspection_clients.get(name)
        if known is None or known[0] != address or known[1].connection.closed.is_set():
            known = self._introspection_clients[name] = (address, await self.client(name))
        return await known[1].raft(op, **rest)

    # ---------------------------------------------------------------------------------------- members

    async def change(self, *, add: Sequence[str] = (), remove: Sequence[str] = ()) -> None:
        """Ask the leader to add and remove voters, retrying until the change is done (capability `members`).

        Raises:
            ExpectationFailed: The change did not complete within the timeout.
        """
        deadline = self.trace.now() + self.timeout
        seconds = self.timeout / 3
        while True:
            answer = await self._ask_leader(lambda client: client.send_change(add, remove, seconds=seconds))
            if answer["result"] == "done":
                return
            if self.trace.now() >= deadline:
                wanted = f"$cluster to add {[*add]} and remove {[*remove]} within {self.timeout:.1f} s"
                raise ExpectationFailed(wanted, repr(answer))

    async def transfer(self, to: str) -> None:
        """Ask the leader once to transfer leadership to the node `to`, and wait for any reply."""
        await self._ask_leader(lambda client: client.send_transfer(to))

    async def _ask_leader(self, send: Callable[[Client], int]) -> dict[str, Any]:
        """Send a `$cluster` request to the leader. Return its reply, or the result "uncertain" if none."""
        _, leader = await self.leader()
        try:
            client = await self.client(leader)
            return await client.cluster_answer(send(client))
        except ExpectationFailed as failure:
            return {"result": "uncertain", "reason": failure.got}

    # -------------------------------------------------------------------------------------- under load

    def run_clients(self, load: Load = run_clients.LOAD) -> AbstractAsyncContextManager[Clients]:
        """Return a context manager that runs a client workload against this cluster during its block."""
        return run_clients.run_clients(
            self.addresses, self.trace, self._rng, scale=self.scale, timeout=self.timeout, load=load
        )

    async def expect_consistent(self, *workloads: Clients) -> None:
        """Remove all network faults, then check the cluster against the histories of the given workloads.

        New writes must succeed, all nodes must reach the same state, no acknowledged write may be lost, and the
        combined history must be linearizable.
        """
        self.network.heal()
        await self.put("conclusion", "reached")
        history = [done for each in workloads for done in each.history]
        reads = [await self.get(key) for key in sorted({done.key for done in history})]
        await self.expect_equal_states()
        run_clients.expect_no_lost_writes(history, {read.key: read.value for read in reads})
        run_clients.expect_linearizable([*history, *reads], self.trace, self._folder, self.scale)

    async def expect_equal_states(self) -> None:
        """Wait until all running nodes have applied the same entries, and fail if their states differ (R-27).

        Only nodes with the capability `introspect` are compared. The others must acknowledge a new command.
        """
        running = {name: node.description.caps for name, node in self.nodes.items() if node.runs}
        if len(running) > 1 and not all(INTROSPECTION in caps for caps in running.values()):
            await self.expect_caught_up(*running)
        deadline = self.trace.now() + self.timeout
        while True:
            applied = await self.record_digests()
            if len({index for index, _ in applied.values()}) <= 1:
                break
            if self.trace.now() >= deadline:
                raise ExpectationFailed(
                    f"all nodes to apply the same entries within {self.timeout:.1f} s", repr(applied)
                )
            await self.observer.wait_for_frames(1, APPEND_ENTRIES_RES)
        if len(set(applied.values())) > 1:
            raise ExpectationFailed("equal states after the same entries (COMMIT-3)", repr(applied))

    async def expect_caught_up(self, *names: str) -> None:
        """Write a key, and wait until each named node has acknowledged that entry, or has sent it as leader."""
        behind = set(names)
        since = self.observer.now
        index = (await self.put("conclusion", "shared")).index or 0

        def is_last(seen: ObservedFrame) -> bool:
            if seen.message["success"] and seen.message["match_index"] >= index:
                behind.difference_update((seen.source, seen.target))
            return not behind

        expected = f"{', '.join(names)} to acknowledge entry {index}"
        await self.observer.frame(expected, is_last, APPEND_ENTRIES_RES, since=since)

    async def record_digests(self) -> dict[str, tuple[int, str]]:
        """Return the last applied index and state digest of each running node that supports `introspect`.

        The values are also recorded in the trace, where the invariant W11 compares them.
        """
        found: dict[str, tuple[int, str]] = {}
        for name, node in self.nodes.items():
            if node.runs and INTROSPECTION in node.description.caps:
                digest = await self.raft(name, "digest")
                found[name] = digest["last_applied"], digest["sha256"]
                text = f"applied={digest['last_applied']} sha256={digest['sha256']}"
                self.trace.append(Marked(self.trace.now(), name, "digest", text))
        return found

    async def close(self) -> None:
        """Closes the connections of all clients."""
        await self._retrying_client.close()
        await asyncio.gather(*(caller.close() for caller in self._client_peers))
