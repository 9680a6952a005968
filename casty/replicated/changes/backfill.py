"""`IndexBuilder`: on the leader, it switches on the indexes that its program has declared (spec CHANGES-1)."""

from __future__ import annotations

from casty.network.node import Node
from casty.replicated.leader.pipeline import Leader, LeaderObserver
from casty.replicated.scheduling.scheduler import Kind, Scheduler
from casty.replicated.store import change_index


class IndexBuilder(LeaderObserver):
    """It also completes an index that another leader has begun."""

    def __init__(self, node: Node, leader: Leader, scheduler: Scheduler) -> None:
        self.declared: set[str] = set()
        self._leader = leader
        self._scheduler = scheduler
        leader.subscribe(self)
        node.on_tick(self.pending_state_begins)

    def pending_state_begins(self) -> None:
        if self._leader.is_ready and (self.declared or self._leader.pending.indexed):
            self._scheduler.add(Kind.BACKGROUND, self._build_next)

    def _build_next(self) -> bool:
        leader, pending = self._leader, self._leader.pending
        for name in sorted(self.declared | {each.decode() for each in pending.indexed}):
            if writes := change_index.build(pending.data, name, pending.stamps):
                size = writes.size()
                if leader.limit.refusal(pending.data.size) or leader.disk_refusal(size, 0.0):
                    return False
                leader.make_room(size)
                leader.write(writes, size)
                pending.indexed.add(name.encode())
                return True
        return False
