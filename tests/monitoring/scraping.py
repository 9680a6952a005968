"""Reads a node's metrics as Prometheus does."""

from casty.metrics import Collector


def scrape(collector: Collector) -> dict[str, float]:
    """Return all samples, keyed by the metric name and its label values, separated by spaces."""
    return {
        " ".join([sample.name.removeprefix("casty_"), *sample.labels.values()]): sample.value
        for family in collector.collect()
        for sample in family.samples
    }
