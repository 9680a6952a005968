"""Exports metrics in the Prometheus format. This is the only module that imports `prometheus_client`."""

import asyncio
import threading
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from itertools import accumulate
from typing import Final

from casty.base.exceptions import line_of
from casty.base.futures import resolve
from casty.base.histogram import BOUNDS, Histogram
from casty.base.limited_logger import LimitedLogger
from casty.base.log_limiter import LogLimiter
from casty.base.logs import logger_of
from casty.monitoring.metrics import METRICS, Sample

try:
    from prometheus_client import REGISTRY, ProcessCollector, generate_latest
    from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily, Metric
    from prometheus_client.registry import Collector
except ImportError as error:
    raise ImportError("metrics require prometheus_client; run `pip install prometheus-client`") from error

logger = logger_of(__name__)

BaseCollector = Collector

COLLECT_SECONDS = 2.0
"""How long a scrape waits for the application's collectors. Prometheus waits 10 s by default."""

_SUFFIXES: Final = ("", "_total", "_created", "_bucket", "_count", "_sum", "_info")
"""Suffixes that Prometheus may append to a metric name. A metric reserves all the resulting names."""


def families(sample: Sample) -> Iterator[Metric]:
    """Yield a Prometheus metric family for each metric in the sample, in the order of `METRICS`."""
    for name, (kind, text, labels) in METRICS.items():
        value = sample.get(name)
        if isinstance(value, Histogram):
            buckets = list(zip([*map(str, BOUNDS), "+Inf"], accumulate(value.counts), strict=True))
            yield HistogramMetricFamily(f"casty_{name}", text, buckets, value.sum)
        elif value is not None:
            make = CounterMetricFamily if kind == "counter" else GaugeMetricFamily
            family = make(f"casty_{name}", text, labels=labels)
            for key, number in sorted(value.items()) if isinstance(value, Mapping) else [((), value)]:
                family.add_metric([key] if isinstance(key, str) else key, float(number))
            yield family


def all_families() -> Iterator[Metric]:
    """Return an empty family for every metric that a node can export."""
    return families({name: Histogram() if of.kind == "histogram" else {} for name, of in METRICS.items()})


class _Page(Collector):
    def __init__(self, *listed: Metric) -> None:
        self._listed = listed

    def collect(self) -> Iterable[Metric]:
        return self._listed


class Exposition:
    """Renders `/metrics`. The application's collectors run in a thread, because they may block."""

    def __init__(self, limiter: LogLimiter) -> None:
        self._log = LimitedLogger(logger, limiter)
        self._collected: asyncio.Future[str | None] | None = None
        """Resolves to the last collector thread's error, if any. No new thread starts while it is pending."""

    async def text_of(self, sample: Sample) -> bytes:
        """Render the sample, process metrics and the default registry in Prometheus text format 0.0.4."""
        process = list(ProcessCollector(registry=None).collect())
        texts = list[bytes]()
        own = generate_latest(_Page(*families(sample), *process))
        if self._collected is None or self._collected.done():
            self._collected = asyncio.get_running_loop().create_future()
            taken = {each.name + suffix for each in (*all_families(), *process) for suffix in _SUFFIXES}
            arguments = taken, texts, self._collected
            threading.Thread(target=_collect, args=arguments, name="casty-metrics", daemon=True).start()  # noqa: TID251
            await asyncio.wait([self._collected], timeout=COLLECT_SECONDS)
        if self._collected.done():
            problem = self._collected.result()
        else:
            problem = "timed out"
        if problem:
            text = f"/metrics is missing application metrics, because a collector {problem}"
            self._log.warning(text, key=("collector",))
        return b"".join([own, *texts])


def _collect(taken: set[str], texts: list[bytes], collected: asyncio.Future[str | None]) -> None:
    """Append the metrics from the default Prometheus registry to `texts`.

    Metrics whose names are already in use are skipped, because duplicates would make the scrape fail.
    """
    problem = None
    try:
        for family in REGISTRY.collect():
            names = {family.name, *(sample.name for sample in family.samples)}
            if taken.isdisjoint(names):
                taken |= names
                texts.append(generate_latest(_Page(family)))
    except BaseException as error:
        problem = f"has raised {line_of(error)}"
    with suppress(RuntimeError):  # the event loop may be closed
        collected.get_loop().call_soon_threadsafe(resolve, collected, problem)
