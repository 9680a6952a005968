"""`Collector`: the metrics of an actor system for `prometheus_client`. It needs the extra
`casty[prometheus]`."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from typing import TYPE_CHECKING, Final, cast

from casty.base.arguments import shown_value
from casty.cluster.system import DistributedActorSystem, parts_of
from casty.monitoring.exposition import BaseCollector, all_families, families
from casty.monitoring.metrics import Sample, measure, of_actors, of_node
from casty.runtime.host import running_loop
from casty.system import ActorSystem, registry_of

if TYPE_CHECKING:
    from prometheus_client.core import Metric

__all__ = ["Collector"]

ANSWER_SECONDS: Final = 3.0
"""How long a scrape in another thread waits for the event loop."""


class Collector(BaseCollector):
    """The metrics of one system. Register it: `prometheus_client.REGISTRY.register(Collector(system))`.

    A system without a cluster has only the metrics of actors. Messages and their times are counted from this
    call on. Any thread may scrape. If the event loop is blocked for 3 seconds, or has stopped, the scrape gets
    only `casty_node_ready 0`. One registry takes one collector; a second one raises ValueError there.

    Raises TypeError if `system` is no actor system, which is the caller's fault.
    """

    def __init__(self, system: ActorSystem) -> None:
        if not isinstance(cast("object", system), ActorSystem):
            raise TypeError(f"Collector takes an ActorSystem, not {shown_value(system)}")
        self._registry = registry_of(system)
        self._parts = parts_of(system) if isinstance(system, DistributedActorSystem) else None
        measure(self._registry, self._parts)

    def describe(self) -> Iterable[Metric]:
        """All families, so that a registry knows their names."""
        return all_families()

    def collect(self) -> Iterable[Metric]:
        """The present values."""
        loop = getattr(self._registry, "loop", None)
        if loop is None or loop is running_loop():
            return list(families(self._sample()))
        if loop.is_running():
            answer = asyncio.run_coroutine_threadsafe(self._collect_in_loop(), loop)
            try:
                return answer.result(ANSWER_SECONDS)
            except TimeoutError:
                answer.cancel()
        return families({"node_ready": 0})

    async def _collect_in_loop(self) -> Iterable[Metric]:
        return self.collect()

    def _sample(self) -> Sample:
        return of_actors(self._registry, {}) if self._parts is None else of_node(self._parts)
