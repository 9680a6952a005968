"""Turns samples into the objects and the text of `prometheus_client`. Only this module imports it."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from itertools import accumulate

from casty.base.histogram import BOUNDS, Histogram
from casty.monitoring.metrics import METRICS, Sample

try:
    from prometheus_client import ProcessCollector, generate_latest
    from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily, Metric
    from prometheus_client.registry import Collector
except ImportError as error:
    raise ImportError("metrics need prometheus_client: install the extra casty[prometheus]") from error


BaseCollector = Collector


def families(sample: Sample) -> Iterator[Metric]:
    """One family for each metric of the sample, in the order of `METRICS`."""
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


class _Page(Collector):
    def __init__(self, sample: Sample) -> None:
        self._sample = sample

    def collect(self) -> Iterable[Metric]:
        return [*families(self._sample), *ProcessCollector(registry=None).collect()]


def text_of(sample: Sample) -> bytes:
    """The sample, and the usual metrics of the process, in the text format 0.0.4."""
    return generate_latest(_Page(sample))
