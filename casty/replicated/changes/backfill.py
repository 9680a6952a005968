"""Builds the index of a newly declared change feed from the existing actors (spec CHANGES-1)."""

from collections.abc import Callable

from casty.errors import NotExecutedError
from casty.node.node import Node
from casty.replicated.leader.admission import Priority
from casty.replicated.leader.pipeline import Pipeline, PipelineObserver
from casty.replicated.scheduling.scheduler import Kind, Scheduler
from casty.replicated.store import change_index


class IndexBackfill(PipelineObserver):
    """Builds change feed indexes in the background, including any that a previous leader left unfinished.

    `has_passed` returns whether this member has passed its compatibility check.
    """

    def __init__(
        self, node: Node, pipeline: Pipeline, scheduler: Scheduler, has_passed: Callable[[], bool]
    ) -> None:
        self.declared: set[str] = set()
        self._pipeline = pipeline
        self._scheduler = scheduler
        self._has_passed = has_passed
        pipeline.subscribe(self)
        node.on_tick(self._schedule_build)

    def pending_state_begins(self) -> None:
        self._schedule_build()

    def check_passed(self) -> None:
        self._schedule_build()

    def _schedule_build(self) -> None:
        if self._pipeline.is_ready and (self.declared or self._pipeline.pending.indexed):
            self._scheduler.add(Kind.BACKGROUND, self._build_next)

    def _build_next(self) -> bool:
        pipeline = self._pipeline
        pending = self._pipeline.pending
        names = {each.decode() for each in pending.indexed}
        # A rollback would not remove a new index. Until the first batch, there is nothing to roll back to.
        if self._has_passed() or not pipeline.store.revision:
            names |= self.declared
        for name in sorted(names):
            if writes := change_index.build(pending.data, name, pending.revisions):
                try:
                    pipeline.commit(writes, Priority.BACKFILL)
                except NotExecutedError:
                    return False
                pending.indexed.add(name.encode())
                return True
        return False
