"""The cluster for tests that compare a real node with a model of Raft: that node, and simulated peers.

All messages that the node sends to these peers go into one queue.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections import deque
from dataclasses import replace
from typing import Final

from conformance.harness.connection import Connection, Inbox, Received
from conformance.harness.env import CaseEnv
from conformance.harness.node.power_cut import tracing
from conformance.harness.peer.peer import Peer
from conformance.harness.peer.scripted_cluster import ScriptedCluster
from conformance.model.cluster_history import OBSERVER
from conformance.model.plan import Choices, Plan
from conformance.wire.message import Entry, Message, encode_configuration, message
from conformance.wire.value import pack

LONG_ELECTION_MS: Final = 3_600_000
"""The node's default election timeout. It never expires in a test, so the node acts only when prompted."""
SHORT_ELECTION_MS: Final = 160
"""The election timeout for steps that test timers, before it is multiplied by `--scale`."""
HEARTBEAT_MS: Final = 70
"""The node's heartbeat interval. A shorter one would speed up steps that wait for one, but cost CPU time."""


class PeerWithoutBatches(Peer):
    """A simulated peer that advertises no support for log entries with batches of replicated actors' writes.

    The node under test therefore appends no such entries of its own (REQUEST-6).
    """

    def peers(self, *known: tuple[str, str]) -> Message:
        return message("PEER_LIST.peers", self.node_id, peers=list(known), commands=pack([[""], None]))


class _MergedInbox(Inbox):
    """An inbox that queues the messages from all connections, each with its arrival time."""

    def __init__(self) -> None:
        super().__init__("the connections of the peers", 0.0)
        self.queue = deque[tuple[Received, float]]()
        self.has_arrivals = asyncio.Event()

    def put(self, received: Received) -> None:
        self.queue.append((received, time.monotonic()))
        self.has_arrivals.set()

    def take(self, received: Received) -> bool:
        self.put(received)
        return True


class TrialCluster:
    """The cluster of one random test run: the real node n1, and the simulated peers n2, n3 and so on.

    One more peer, n9, is a non-voter that acknowledges every entry at once.
    """

    def __init__(self, env: CaseEnv, plan: Plan) -> None:
        self.env = env
        self.arrivals = _MergedInbox()
        self.calls = env.folder / "calls.txt"
        """The strace output of the node's first process, if the plan enables tracing."""
        choices = Choices(plan.seed, "stage")
        self._founder_count = choices.number("founders", 1, plan.peers)
        self._is_founder = choices.fraction("is founder") < 0.7
        size = self._founder_count + self._is_founder
        heartbeat_ms = round(env.scaled(HEARTBEAT_MS))
        launch = env.launch(size=max(2, size), election_ms=LONG_ELECTION_MS, heartbeat_ms=heartbeat_ms)
        launch = replace(launch, snapshot_every=plan.snapshot_every, kept_entries=plan.kept_entries)
        ids = [*(f"n{number + 2}" for number in range(plan.peers)), OBSERVER]
        self.peers = {
            id: PeerWithoutBatches(id, size=launch.n, trace=env.trace, rng=env.rng, timeout=env.timeout)
            for id in ids
        }
        for peer in self.peers.values():
            env.add_peer(peer)
            peer.requests = self.arrivals
        self.node = env.node(
            launch, under=tracing(self.calls, env.scaled(plan.sync_ms / 1000)) if plan.is_traced else ()
        )
        self.node.fork_server_for_restarts = env.fork_server
        founders = [*self.peers.values()][: self._founder_count]
        self.scripted = ScriptedCluster(self.node, founders, env.trace, env.rng, env.timeout, setup=env.setup)
        self.scripted.cluster_id = env.rng.randbytes(16)  # another case's node may dial our ports

    @property
    def election_seconds(self) -> float:
        """The minimum election timeout of the running node, in seconds."""
        return self.node.launch.election_ms / 1000

    @property
    def has_short_timeout(self) -> bool:
        """Whether the node's election timeout is short enough to expire during a test, instead of an hour."""
        return self.node.launch.election_ms != LONG_ELECTION_MS

    async def begin(self) -> tuple[Entry, bool]:
        """Start the node and connect all peers to it.

        Returns:
            The first log entry, which n2 wrote as the leader of term 1, and whether the node is a founding
            member. A founding member has voted for n2 and stored that entry; any other node is still empty.
        """
        scripted = self.scripted
        await self.node.start()
        if self._is_founder:
            await scripted.follow(scripted.peers[0])
            scripted.announce()
            first = scripted.first_entry
        else:
            origin = [peer.server for peer in scripted.peers]
            first = Entry(1, "members", encode_configuration(scripted.cluster_id, origin))
        await scripted.join(*(peer for peer in self.peers.values() if not peer.connections))
        await self._listen(*self.peers.values())
        return first, self._is_founder

    async def restart_node(self, *, has_short_timeout: bool) -> None:
        """Restart the node after a kill, with a short or long election timeout, and reconnect all peers."""
        election_ms = round(self.env.scaled(SHORT_ELECTION_MS)) if has_short_timeout else LONG_ELECTION_MS
        self.node.launch = replace(self.node.launch, election_ms=election_ms)
        self.node.under = ()
        await self.scripted.rejoin(*self.peers.values())
        await self._listen(*self.peers.values())

    async def reconnect(self, peer: Peer, loss: str) -> None:
        """Disconnect a peer from the node, and connect it again.

        Args:
            peer: The simulated peer.
            loss: What the peer loses. With "connections" it keeps its identity. With "process" it appears to
                have restarted, and with "disk" to have restarted on a new disk (FORM-1).
        """
        boot_id = peer.boot_id
        await peer.restart()
        if loss == "connections":
            peer.boot_id = boot_id
        elif loss == "disk":
            peer.store_id = self.env.rng.randbytes(16)
        await self.scripted.meet(peer)
        await self._listen(peer)

    async def _listen(self, *peers: Peer) -> None:
        for peer in peers:
            peer.raft.on_received = self.arrivals.take
            for early in peer.raft.inbox.all:  # PEER-13
                if early.kind.endswith(("_REQ", "_REQUEST")):
                    self.arrivals.put(early)
        for peer in peers:
            await peer.dialled()

    def is_current(self, connection: Connection) -> bool:
        """Return whether `connection` links the node and a peer, neither of which has restarted since."""
        is_node = connection.hello is not None and connection.hello["store_id"] == self.node.store_id
        return is_node and connection in self.peers[connection.peer].connections

    def connection_to(self, peer: Peer) -> Connection:
        """Return the connection on which the node sends its Raft requests to `peer`."""
        dialled = (
            each for each in reversed(peer.connections) if each is not peer.raft and each.lane != "actor"
        )
        return next((each for each in dialled if self.is_current(each) and not each.closed.is_set()), peer.raft)

    async def wait(self, seconds: float) -> None:
        """Wait until a message from the node is queued, for at most `seconds`."""
        if not self.arrivals.queue:
            self.arrivals.has_arrivals.clear()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(seconds):
                    await self.arrivals.has_arrivals.wait()
