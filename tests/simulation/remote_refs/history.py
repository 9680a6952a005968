"""What the actors observe in one run of a program. All nodes share a process, and one `History`."""

from dataclasses import dataclass, field
from typing import Literal, NamedTuple

type Kind = Literal[
    "hooks",  # the calls of `on_start` and `on_stop` of `actor`
    "order",  # the ids of the scripts that `actor` has handled
    "terminated",  # the reasons that `actor` got for the termination of `watched`
    "context",  # the propagated context that the handler of a script saw
    "outcome",  # what a step of a script returned or raised
    "dead letter",  # that a script became a dead letter
    "reply order",  # whether the reply to a script arrived before or after a message that its handler sent
    "burst",  # the numbers of the messages of a burst that were handled
    "burst reply",  # the outcome of the ask that ends a burst
]


class Key(NamedTuple):
    """Identifies a sequence of observations whose order does not depend on timing."""

    kind: Kind
    id: int = 0
    """The script or burst, if any."""
    step: int = 0
    actor: str = ""
    watched: str = ""

    def __str__(self) -> str:
        details = [f"{name}={value}" for name, value in self._asdict().items() if value and name != "kind"]
        return f"{self.kind} ({', '.join(details)})"


@dataclass
class History:
    observations: dict[Key, list[str]] = field(default_factory=dict[Key, list[str]])
    """What is compared between the runs. The other fields explain differences, or report a broken run."""
    canceled_scripts: set[int] = field(default_factory=set[int])
    """The scripts whose caller canceled its ask."""
    last_hooks: list[Key] = field(default_factory=list)
    """The calls of `on_terminated` after which an actor was never idle again."""
    stop_times: dict[str, list[float]] = field(default_factory=dict[str, list[float]])
    """When each actor stopped, in time units."""
    unexpected_errors: list[str] = field(default_factory=list[str])
    running_handlers: int = 0

    def record(self, key: Key, observation: str) -> None:
        self.observations.setdefault(key, []).append(observation)

    def count_observations(self) -> int:
        return sum(len(sequence) for sequence in self.observations.values())
