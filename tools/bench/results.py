"""Summary statistics for benchmark samples: medians, quartiles and ratios."""

import statistics
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import accumulate
from typing import Any, NamedTuple

from bench.worker import Sample


class Quartiles(NamedTuple):
    """The first quartile, median and third quartile of a set of values."""

    low: float
    median: float
    high: float

    @classmethod
    def of(cls, values: Iterable[float]) -> Quartiles:
        """Compute the quartiles of `values`. Raise ValueError if there are none."""
        match list(values):
            case []:
                raise ValueError("quartiles need at least one value")
            case [only]:
                return cls(only, only, only)
            case several:
                return cls(*statistics.quantiles(several, method="inclusive"))


class Figure(NamedTuple):
    """A single measurement with its title, unit and optional target."""

    title: str
    value: float | None
    """The measured value, or None if the measurement was skipped."""
    target: float | None
    """The value to reach, or None if the figure is only informational."""
    unit: str
    is_minimum: bool = False
    """Whether the target is a lower bound rather than an upper bound."""

    def __str__(self) -> str:
        if self.target is None:
            return f"{self.title:<72}{self.value:>9,.2f} {self.unit}"
        if self.value is None:
            return f"{self.title:<72}{'':>14}target {self.target:g}: not measured"
        is_met = self.value >= self.target if self.is_minimum else self.value <= self.target
        verdict = "met" if is_met else "MISSED"
        return f"{self.title:<72}{self.value:>9,.2f} {self.unit:<4}target {self.target:g}: {verdict}"


@dataclass(frozen=True)
class Result:
    """The samples of one workload, by system name. Each system has at least one, in round order."""

    group: str
    work: str
    in_flight: int
    samples: Mapping[str, Sequence[Sample]]

    def rate(self, name: str) -> Quartiles:
        """Return the quartiles of a system's throughput, in operations per second."""
        return Quartiles.of(map(rate_of, self.samples[name]))

    def duration(self, name: str) -> float:
        """Return a system's median latency per operation, in seconds."""
        return statistics.median(sample["median"] for sample in self.samples[name])

    def percentile(self, name: str, percent: float) -> float:
        """Return a latency percentile over all rounds, in seconds."""
        counts = sum((Counter(sample["durations"]) for sample in self.samples[name]), Counter[str]())
        durations = sorted(counts, key=float)
        ranks = zip(durations, accumulate(counts[each] for each in durations), strict=True)
        return next(float(duration) for duration, rank in ranks if 100 * rank >= percent * counts.total())

    def cpu(self, name: str) -> dict[str, float]:
        """Return a system's median CPU seconds per operation, for each process role that appears in every
        sample.
        """
        samples = self.samples[name]
        roles = set.intersection(*(set(sample["cpu"]) for sample in samples))
        return {
            role: statistics.median(sample["cpu"][role] / sample["count"] for sample in samples)
            for role in samples[0]["cpu"]
            if role in roles
        }

    def ratio(self, name: str, other: str) -> Quartiles:
        """Return the quartiles of `name`'s throughput divided by `other`'s, comparing samples of the same
        round.
        """
        pairs = zip(self.samples[name], self.samples[other], strict=False)
        return Quartiles.of(rate_of(one) / rate_of(two) for one, two in pairs)

    def as_json(self) -> dict[str, Any]:
        return {
            "group": self.group,
            "work": self.work,
            "in_flight": self.in_flight,
            "systems": {
                name: {
                    "operations_per_second": self.rate(name)._asdict(),
                    "seconds": self.duration(name),
                    "seconds_p99": self.percentile(name, 99),
                    "cpu_seconds": self.cpu(name),
                    "samples": self.samples[name],
                }
                for name in self.samples
            },
        }


def rate_of(sample: Sample) -> float:
    return sample["count"] / sample["seconds"]
