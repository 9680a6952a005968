"""Exports an actor system's metrics to Prometheus. Requires the `prometheus-client` package."""

import asyncio
from collections.abc import Iterable
from concurrent.futures import Future
from typing import Final, cast

lazy from prometheus_client.core import Metric

from casty.base.arguments import shown_value
from casty.cluster.system import DistributedActorSystem, parts_of
from casty.monitoring.exposition import BaseCollector, all_families, families
from casty.monitoring.metrics import Sample, collect_actor_metrics, collect_node_metrics, measure
from casty.runtime.host import running_loop
from casty.system import ActorSystem, registry_of

__all__ = ["Collector"]

ANSWER_SECONDS: Final = 3.0
"""How long a scrape in another thread waits for the event loop."""


class Collector(BaseCollector):
    """A `prometheus_client` collector for the metrics of one actor system.

    Message counts and timings start when the collector is created. Scraping is thread-safe. If the event loop
    has stopped or is blocked for 3 seconds, a scrape returns only `casty_node_ready 0`. Registering a second
    Casty collector in the same registry raises `ValueError`.

    Args:
        system: The system to measure. Outside a cluster, only actor metrics are available.

    Raises:
        TypeError: `system` is not an `ActorSystem`.

    Example:
        >>> from prometheus_client import CollectorRegistry
        >>> from casty import ActorSystem
        >>> from casty.metrics import Collector
        >>> system = ActorSystem()
        >>> registry = CollectorRegistry()  # or prometheus_client.REGISTRY
        >>> registry.register(Collector(system))
    """

    def __init__(self, system: ActorSystem) -> None:
        if not isinstance(cast("object", system), ActorSystem):
            raise TypeError(f"Collector takes an ActorSystem, not {shown_value(system)}")
        self._registry = registry_of(system)
        self._parts = parts_of(system) if isinstance(system, DistributedActorSystem) else None
        measure(self._registry, self._parts)

    def describe(self) -> Iterable[Metric]:
        """Return every metric family, so that the registry can detect name collisions."""
        return all_families()

    def collect(self) -> Iterable[Metric]:
        """Return the metric families with their current values."""
        loop = getattr(self._registry, "loop", None)
        if loop is None or loop is running_loop():
            return list(families(self._sample()))
        collected = self._collect_in_loop(loop)
        if collected is None:
            return families({"node_ready": 0})
        return collected

    def _collect_in_loop(self, loop: asyncio.AbstractEventLoop) -> Iterable[Metric] | None:
        """Collect the metrics in the event loop's thread. Return None if the loop is stopped or blocked."""
        if not loop.is_running():
            return None
        answer: Future[Iterable[Metric]] = Future()

        def collect_unless_cancelled() -> None:
            if not answer.set_running_or_notify_cancel():
                return
            try:
                answer.set_result(self.collect())
            except Exception as error:
                answer.set_exception(error)

        try:
            # A loop that is shutting down discards a callback silently, whereas a task would be left pending.
            loop.call_soon_threadsafe(collect_unless_cancelled)
        except RuntimeError:  # the loop has closed in the meantime
            return None
        try:
            return answer.result(ANSWER_SECONDS)
        except TimeoutError:
            answer.cancel()
            return None

    def _sample(self) -> Sample:
        if self._parts is None:
            return collect_actor_metrics(self._registry, {})
        return collect_node_metrics(self._parts)
