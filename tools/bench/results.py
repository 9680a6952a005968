"""Summary statistics for benchmark samples: medians, quartiles and ratios. Pure."""

from __future__ import annotations

import statistics
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import accumulate
from typing import Any, NamedTuple

from bench.worker import Sample


class Quartiles(NamedTuple):
    """The middle half of some values."""

    low: float
    median: float
    high: float

    @classmethod
    def of(cls, values: Iterable[float]) -> Quartiles:
        """Raises ValueError without values."""
        match list(values):
            case []:
                raise ValueError("quartiles need at least one value")
            case [only]:
                return cls(only, only, only)
            case several:
                return cls(*statistics.quantiles(several, method="inclusive"))


class Figure(NamedTuple):
    """One result and its target."""

    title: str
    value: float | None
    """None if it was not measured."""
    target: float | None
    """None if the figure is only informative."""
    unit: str
    is_minimum: bool = False
    """Whether the target is the lowest value that is good enough, and not the highest."""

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
    """The samples of one operation by the name of the system, at least one each, in the order of the rounds."""

    group: str
    work: str
    in_flight: int
    samples: Mapping[str, Sequence[Sample]]

    def rate(self, name: str) -> Quartiles:
        """Operations a second."""
        return Quartiles.of(map(rate_of, self.samples[name]))

    def duration(self, name: str) -> float:
        """The median seconds of one operation."""
        return statistics.median(sample["median"] for sample in self.samples[name])

    def percentile(self, name: str, percent: float) -> float:
        """Return a latency percentile over all rounds, in seconds."""
        counts = sum((Counter(sample["durations"]) for sample in self.samples[name]), Counter[str]())
        durations = sorted(counts, key=float)
        ranks = zip(durations, accumulate(counts[each] for each in durations), strict=True)
        return next(float(duration) for duration, rank in ranks if 100 * rank >= percent * counts.total())

    def cpu(self, name: str) -> dict[str, float]:
        """The median processor seconds of one operation, by the role of the process."""
        samples = self.samples[name]
        roles = set.intersection(*(set(sample["cpu"]) for sample in samples))
        return {
            role: statistics.median(sample["cpu"][role] / sample["count"] for sample in samples)
            for role in samples[0]["cpu"]
            if role in roles
        }

    def ratio(self, name: str, other: str) -> Quartiles:
        """How many times as fast the first system is as the other one, from the samples of the same rounds."""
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
