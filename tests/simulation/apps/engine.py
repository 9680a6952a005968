"""Instrument a node's transaction engine to report to the reference model and inject rare faults."""

from collections import deque
from collections.abc import Callable, Generator
from contextlib import contextmanager
from functools import partial
from typing import TYPE_CHECKING

from casty import CastyError, CommitUncertainError, OverloadedError
from casty.cluster.parts import Parts
from casty.raft.types import ClusterId
from casty.raft_host.apply.backlog import OnCommit
from casty.raft_host.proposals import Done as Applied
from casty.replicated.client.route import Route
from casty.replicated.client.transport import OutgoingRequest
from casty.replicated.leader.pipeline import MAX_BATCHES_IN_FLIGHT, PipelineObserver
from casty.replicated.leader.sessions import Session
from casty.replicated.protocol.requests import EXPIRED, MESSAGE, OutcomeCallback, Response
from casty.replicated.store.keys import CHANGES, EXPIRY, SESSIONS, TOMBSTONES, address_in
from casty.replicated.store.pending import PendingState
from casty.replicated.store.state_machine import TIME_BYTES, Batch, Writes
from casty.serialization.packing import pack
from casty.testing.recorder import wrap
from tests.simulation.apps.accounts import Run
from tests.simulation.apps.plan import SESSIONS_MAX
from tests.simulation.apps.store_model import StoreModel

if TYPE_CHECKING:
    from tests.simulation.apps.node import Node

SKIPPED_BATCHES_MAX = 100
"""The number of consecutive skipped batches above which no fault can be the explanation."""

TAKE = pack("take")
"""What follows the array header in a worker's request for jobs."""

REFUSAL_SECONDS = 0.0004
"""The delay before the leader learns that Raft refused a batch. It is shorter than any commit."""


class EngineHooks(PipelineObserver):
    """Hooks in one node's engine that report its batches to the `BankModel` and inject faults."""

    def __init__(self, node: Node, parts: Parts) -> None:
        self.last_asked: Run | None = None
        """The run that finished most recently, which tells an asking account which run answered it."""
        self._last_run: Run | None = None
        """The outermost run of the latest transaction, until it is assigned to a batch."""
        self._depth = 0
        self._node = node
        self._world = node.world
        self._pipeline = parts.engine.pipeline
        self._store = parts.engine.store
        self._runs: list[Run] = []
        """The runs in the batch that is being built."""
        self._in_flight: deque[bytes] = deque()
        """The revisions of the batches that contain runs and are proposed but not yet applied."""
        self._skipped_batches = 0
        self._on_refusal: Callable[[], object] | None = None
        self._model: StoreModel | None = None
        if self._world.plan.paging is not None and not node.is_foreign:
            self._model = StoreModel(node, self._store)
        self._pipeline.subscribe(self)
        self._store.subscribe(self._record_batch)
        wrap(self._pipeline, "commit", self._commit)
        wrap(self._store, "apply", self._apply)
        wrap(parts.raft_host.proposals, "propose", self._propose)

    def pending_state_begins(self) -> None:
        self._runs = []
        self._in_flight.clear()
        wrap(self._pipeline.sessions, "record", self._record)

    def _record_batch(self, writes: Writes | None) -> None:
        self._skipped_batches = 0
        if writes is not None and not self._node.is_foreign:
            if self._store.revision > self._world.bank.revisions[-1]:
                self._world.deliveries.check_turns(self._store)
            self._world.bank.record_batch(self._store.revision, writes, self._node.name)
            if any(key.startswith(CHANGES) for key in writes.keys):
                self._check_feeds()

    def _check_feeds(self) -> None:
        """Check that a feed grows with the number of keys, not with the number of changes (CHANGES-1)."""
        data = self._store.data
        entries = dict(data.with_prefix(CHANGES))
        actors = [(address_in(key), value[1:]) for key, value in entries.items()]
        if len(set(actors)) != len(actors):
            self._world.violate("a feed has one entry per key", str(actors))
        tombstones = {key for key, value in entries.items() if value.startswith(b"-")}
        expiring = [key[len(EXPIRY) + TIME_BYTES :] for key, _ in data.with_prefix(EXPIRY)]
        expiring_entries = {key for key in expiring if key.startswith(CHANGES)}
        if expiring_entries != tombstones or data.count(TOMBSTONES) != len(tombstones):
            self._world.violate("each tombstone has one expiry key and one pointer", str(entries))

    def _apply(self, apply: Callable[..., bool], *batch: object) -> bool:
        self._skipped_batches += 1
        if self._skipped_batches > SKIPPED_BATCHES_MAX:
            self._world.violate(
                "the leader makes progress", f"{self._skipped_batches} consecutive batches were skipped"
            )
        return apply(*batch)

    # ----------------------------------------------------------------------------------------- on the leader

    @contextmanager
    def running(self, run: Run) -> Generator[None]:
        """Track a call of `Account.receive` for the duration of the block."""
        if self._depth == 0:
            self._last_run = self._world.bank.runs[run.id] = run
        self._depth += 1
        try:
            yield
        finally:
            self._depth -= 1
            self.last_asked = run

    def _commit(self, commit: Callable[..., int], writes: Writes, *others: object, **options: object) -> int:
        size = commit(writes, *others, **options)
        self._assign_run(b"".join(filter(None, writes.keys.values())))
        return size

    def _record(
        self, record: Callable[..., None], session: Session, serial: int, status: str, data: bytes
    ) -> None:
        self._assign_run(data)
        record(session, serial, status, data)

    def _assign_run(self, written: bytes) -> None:
        """Add the latest run to the next batch if its id occurs in the written state, messages or reply."""
        if self._last_run is not None and self._last_run.id.encode() in written:
            self._runs.append(self._last_run)
            self._last_run = None

    def _propose(
        self,
        propose: Callable[..., None],
        data: bytes,
        done: Applied,
        batch: Batch | None = None,
        on_commit: OnCommit | None = None,
    ) -> None:
        if batch is not None:
            self._record_proposal(batch)
        if batch is None or (meanwhile := self._on_refusal) is None:
            propose(data, done, batch, on_commit)
            return
        self._on_refusal = None
        self._world.counts["batches refused"] += 1
        self._node.process.loop.call_later(REFUSAL_SECONDS, done, OverloadedError("too much is not committed"))
        meanwhile()

    def _record_proposal(self, batch: Batch) -> None:
        runs = self._runs
        self._runs = []
        if self._node.is_foreign and runs:
            self._world.violate("a client stays with its cluster", f"a foreign cluster ran {runs[0]}")
        if self._node.is_foreign:
            return
        self._world.bank.proposed[batch.revision] = runs
        if self._model is not None:
            self._model.record_proposal(batch.revision, self._pipeline.pending)
        while self._in_flight and self._in_flight[0] <= self._store.revision:
            self._in_flight.popleft()
        if runs:
            self._in_flight.append(batch.revision)
        # One extra batch is allowed, because the last transaction may not have fit in its batch.
        if len(self._in_flight) > MAX_BATCHES_IN_FLIGHT + 1:
            self._world.violate(
                "batches in flight are limited", f"{self._node.name} has {len(self._in_flight)}"
            )

    # ------------------------------------------------------------------------------------------------ faults

    def refuse_next_batch(self, meanwhile: Callable[[], object] = lambda: None) -> None:
        """Refuse the next batch, as Raft does when too many bytes are uncommitted.

        `meanwhile` is called before the leader learns of the refusal. Later batches are accepted again.
        """
        self._on_refusal = meanwhile

    async def expire_sessions(self, kept: int) -> None:
        """Close all but `kept` sessions, as if their clients had been idle for an hour."""

        def end(pending: PendingState) -> None:
            sessions = self._pipeline.sessions
            for key, _ in list(pending.data.with_prefix(SESSIONS))[kept:]:
                if (session := sessions.find(key.removeprefix(SESSIONS), "")) is not None:
                    sessions.close(session)

        await self._pipeline.change(end)

    async def evict_sessions(self) -> None:
        """Evict every session by opening sessions for many other clients."""

        def evict(pending: PendingState) -> None:
            sessions = self._pipeline.sessions
            for number in range(SESSIONS_MAX):
                sessions.open("", f"host {number}")  # among equal clients, the oldest session is evicted
            for session in list(sessions._open.values()):
                sessions.close(session)

        await self._pipeline.change(evict)


def watch_requests(node: Node, route: Route) -> None:
    """Check a node's use of sessions, and drop some responses while `World.drops_responses` is set."""
    world = node.world
    cluster_ids: dict[bytes, ClusterId | None] = {}
    """The id of the cluster that received the first message of each session."""

    def check(request: OutgoingRequest, done: OutcomeCallback, outcome: Response | CastyError) -> None:
        if outcome == Response(EXPIRED) and request.session in world.bank.sessions:
            world.violate(
                "an open session is never reported as expired", f"{node.name} has {request.session.hex()}"
            )
        done(outcome)

    def send(
        send: Callable[[OutgoingRequest, OutcomeCallback], None],
        request: OutgoingRequest,
        done: OutcomeCallback,
    ) -> None:
        if (
            request.kind == MESSAGE
            and cluster_ids.setdefault(request.session, route.bound_cluster_id) != route.bound_cluster_id
        ):
            world.violate(
                "a session is used with one cluster", f"{node.name} uses {request.session.hex()} again"
            )
        if any(isinstance(each, bytes) and each.startswith(TAKE, 1) for each in request.fields):
            world.polling_hosts.add(node.host)
        if request.kind == MESSAGE and world.drops_responses and node.process.random.random() < 0.3:
            world.counts["responses dropped"] += 1
            send(request, lambda outcome: None)
            done(CommitUncertainError("the answer is lost"))
        else:
            send(request, partial(check, request, done))

    wrap(route, "send", send)
