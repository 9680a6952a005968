"""The open calls of `wait_ready`, and the error texts that say what is missing."""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Iterable
from functools import partial
from typing import cast

from casty.base.containers import OrderedSet
from casty.base.futures import fail, resolve
from casty.errors import CastyError, HandshakeError
from casty.log.apply.applier import Applier
from casty.log.loop import RaftLoop
from casty.network.connection import Connection
from casty.network.mesh import Mesh
from casty.network.node import Node
from casty.network.observer import MeshObserver
from casty.network.options import JOIN_ONLY
from casty.raft.events import BarrierLifted, BarrierSet, Passed
from casty.raft.messages import AppendEntriesRequest, InstallSnapshotRequest
from casty.raft.node import Raft
from casty.raft.quorum import quorum_of
from casty.raft.types import Configuration, Index, Members, ServerId


class ReadyWaiter:
    """One call of `wait_ready`. It waits until the core has passed a barrier, then until everything up to there
    is applied.

    On a follower the barrier needs a request that the leader sent after the call. A ping identifies such
    requests: everything that arrives after the pong on the same connection was sent after the ping.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self.passed: asyncio.Future[Index] = loop.create_future()
        """The index up to which everything must be applied, once the core knows it."""
        self.pings: dict[Connection, int] = {}
        """The numbers of the pings, by connection."""
        self.answered: OrderedSet[Connection] = OrderedSet()
        """The connections on which the pong has arrived."""

    def reset(self) -> None:
        """Waits for another barrier, because the leader was lost."""
        self.passed = self._loop.create_future()

    @property
    def index(self) -> Index | None:
        """The index in `passed`; None while there is none."""
        if not self.passed.done() or self.passed.cancelled() or self.passed.exception() is not None:
            return None
        return self.passed.result()


class Readiness(MeshObserver):
    """Owns the open calls of `wait_ready`."""

    def __init__(self, node: Node, mesh: Mesh, loop: RaftLoop, applier: Applier) -> None:
        self.waiters: OrderedSet[ReadyWaiter] = OrderedSet()
        self._node = node
        self._mesh = mesh
        self._loop = loop
        self._applier = applier
        mesh.subscribe(self)

    async def wait(self, seconds: float | None) -> None:
        """See `wait_ready`."""
        await self._node.require_running("wait_ready()")
        await self._applier.calls.check_reentrancy("wait_ready()")
        waiter = ReadyWaiter(self._node.loop)
        self.waiters.add(waiter)
        try:
            async with asyncio.timeout(seconds):
                await self._node.start_finished.wait()
                while not await self._become_ready(waiter):
                    waiter.reset()
        except TimeoutError:
            raise TimeoutError(self._why_not_ready(waiter, seconds or 0.0)) from None
        finally:
            self.waiters.discard(waiter)
            for connection, number in waiter.pings.items():
                self._mesh.pings.drop(connection, number)
            self._loop.post(BarrierLifted(waiter))

    async def _become_ready(self, waiter: ReadyWaiter) -> bool:
        """Waits for the barrier and for the state machine. Returns False if the leader was lost meanwhile."""
        await self._node.require_running("wait_ready()")
        raft, applier = self._loop.raft, self._applier
        if raft is None:
            msg = "wait_ready() needs a node that takes part in Raft (member=True)"
            raise RuntimeError(msg)
        if (error := self.fatal_error()) is not None:
            await asyncio.sleep(0)  # a loop of retries must let others run
            raise error
        if raft.would_pass:
            resolve(waiter.passed, raft.commit_index)
        else:
            self._set_barrier(waiter, raft)
        await applier.calls.outcome(applier.applied(await waiter.passed))
        return self._loop.raft is not None and self._loop.raft.leader is not None

    def _set_barrier(self, waiter: ReadyWaiter, raft: Raft) -> None:
        self._loop.post(BarrierSet(waiter))
        for connection in waiter.answered:
            self._loop.post(BarrierSet(waiter, connection))
        routes = self._mesh.routes
        # A leader that cannot dial this node uses the connections that this node dialled.
        for table in (routes.accepted, routes.dialed):
            for (node_id, lane), connection in table.items():
                if raft.leader is not None and node_id == raft.leader.node_id and lane != "actor":
                    self._ping_for(waiter, connection)

    def _ping_for(self, waiter: ReadyWaiter, connection: Connection) -> None:
        if connection.is_open and connection not in waiter.pings:
            waiter.pings[connection] = self._mesh.pings.send(
                connection, partial(self._on_pong, waiter, connection)
            )

    def on_raft_message(self, connection: Connection, message: object) -> None:
        """Pings the sender of a leader's request for the calls that have not done so yet."""
        if self.waiters and isinstance(message, (AppendEntriesRequest, InstallSnapshotRequest)):
            for waiter in self.waiters:
                self._ping_for(waiter, connection)

    def _on_pong(self, waiter: ReadyWaiter, connection: Connection) -> None:
        """Notes that all that arrives on this connection from now on was sent after the call."""
        waiter.answered.add(connection)
        if not waiter.passed.done():
            self._loop.post(BarrierSet(waiter, connection))

    def pass_barriers(self, passed: Iterable[Passed]) -> None:
        """Notes the barriers that the core has passed."""
        for waiter, index in passed:
            resolve(cast("ReadyWaiter", waiter).passed, index)

    def fail(self, error: CastyError) -> None:
        """Ends the calls that have not passed their barrier with this error."""
        for waiter in self.waiters:
            fail(waiter.passed, error)

    def refused(self) -> None:
        if (error := self.fatal_error()) is not None:
            self.fail(error)

    def fatal_error(self) -> HandshakeError | None:
        """Why this node will not find a leader until an operator changes its options or those of others; else
        None."""
        raft = self._loop.raft
        if raft is None or raft.leader is not None:
            return None
        is_alone = raft.configuration is not None and raft.configuration.servers == frozenset({raft.me})
        return None if is_alone else self._mesh.refusals.fatal_error()

    def _why_not_ready(self, waiter: ReadyWaiter, seconds: float) -> str:
        """What is missing, for the text of a TimeoutError."""
        raft = self._loop.raft
        if raft is None:
            return f"this node has not started within {seconds:g} s"
        if raft.configuration is None or raft.leader is None:
            what, why = self.diagnose(raft)
            return f"{what} within {seconds:g} s: {why}"
        return f"this node is not ready within {seconds:g} s: {self._missing(raft, raft.leader, waiter.index)}"

    def _missing(self, raft: Raft, leader: ServerId, index: Index | None) -> str:
        if leader == raft.me and index is None:
            return f"it leads, but has no answers from a majority; {self.diagnose(raft)[1]}"
        known, applier = f"leader {leader.node_id} is known", self._applier
        if index is not None:
            needs = f"; {applier.missing}" if applier.missing is not None else ""
            return f"{known}; {applier.last_applied:,} of {index:,} entries are applied here{needs}"
        if raft.awaits_its_place:
            return f"{known}; the cluster has not replaced the store that this node has lost"
        if raft.commit_index < raft.leader_commit:
            return f"{known}; {raft.commit_index:,} of {raft.leader_commit:,} entries are committed here"
        return f"{known}, but has not reported its commit index since the call"

    def diagnose(self, raft: Raft) -> tuple[str, str]:
        """What has not happened, and why, as far as this node can tell."""
        mesh = self._mesh
        what, why = diagnosis(
            raft.me,
            mesh.address_book.discovered(self._node.loop.time()) | {raft.me},
            self._node.options.raft.expected_size,
            formed=mesh.routes.clusters(),
            bound_to=raft.origin,
            configuration=raft.configuration,
        )
        return what, "; ".join([why, *mesh.refusals.reasons(), *mesh.refusals.problems()])


def diagnosis(
    me: ServerId,
    here: Collection[ServerId],
    expected_size: int,
    *,
    formed: Collection[ServerId],
    bound_to: Members | None,
    configuration: Configuration | None,
) -> tuple[str, str]:
    """What has not happened, and why, as far as this node knows.

    `here` has the servers that are connected as members, and this one. `formed` has those that report that
    their cluster has formed. `bound_to` is the member list that this server has accepted, `configuration` that
    of the cluster it knows.
    """
    if configuration is not None:
        return "this node knows no leader", _describe_quorum(me, here, configuration)
    if bound_to is not None:
        there = [member for member in bound_to if member in here]
        return (
            "the cluster has not formed",
            f"{_connected(there, f'its {len(bound_to)} members')}; it forms when all are: {_names(bound_to)}",
        )
    if formed:
        return (
            "this node has not become a member",
            f"the cluster has formed, and this node is connected with {_names(formed)}; it is new or has lost "
            f"its data, and waits to be added: casty members add {me.node_id}",
        )
    if expected_size == JOIN_ONLY:
        return "this node has not become a member", "it only joins a cluster, and is connected with none"
    if len(here) > expected_size:
        return (
            "the cluster has not formed",
            f"{len(here)} members are connected ({_names(here)}), and it forms with exactly {expected_size}: "
            "stop those that do not belong, or give all the right expected_cluster_size",
        )
    return "the cluster has not formed", _connected(here, f"{expected_size} members")


def _describe_quorum(me: ServerId, here: Collection[ServerId], configuration: Configuration) -> str:
    quorum = quorum_of(configuration)
    there = [voter for voter in quorum.voters if voter in here]
    needed = "" if quorum.reached(set(there)) else f", and {quorum} are needed to elect a leader"
    what = "a member" if me in quorum.voters else "a learner" if me in configuration.servers else "no member"
    place = f"it is {what} of the cluster of {_names(quorum.voters)}"
    if me not in configuration.servers and any(voter.node_id == me.node_id for voter in quorum.voters):
        place += f", because it has lost the data of {me.node_id}"
    return f"{place}; {_connected(there, 'them')}{needed}"


def _names(servers: Iterable[ServerId]) -> str:
    return ", ".join(sorted({server.node_id for server in servers}))


def _connected(servers: Collection[ServerId], whole: str) -> str:
    """For example `2 of 3 members are connected (n1, n2)`."""
    if not servers:
        return f"none of {whole} is connected"
    return f"{len(servers)} of {whole} {'is' if len(servers) == 1 else 'are'} connected ({_names(servers)})"
