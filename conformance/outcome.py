"""The result of a case, and the exceptions that a case raises for each kind of result."""

from __future__ import annotations

from collections.abc import Generator
from contextlib import contextmanager
from dataclasses import dataclass, field
from enum import StrEnum
from time import monotonic
from typing import Any, Final

from conformance.wire.frame import Frame


class State(StrEnum):
    """The state of one case after a run."""

    PASS = "PASS"
    FAIL = "FAIL"
    NONSTRICT = "NONSTRICT"
    """It broke a SHOULD rule: it still conforms."""
    UNSUPPORTED = "UNSUPPORTED"
    """The node does not declare the capability, or the suite cannot observe what the node does."""
    SKIP = "SKIP"
    """This machine lacks a tool or a right that the case needs."""
    XFAIL = "XFAIL"
    """It failed, as the baseline expects."""
    XPASS = "XPASS"
    """It passed, but the baseline expects a failure: the baseline is out of date."""
    INCONCLUSIVE = "INCONCLUSIVE"
    """No failure was found, but a check could not be completed."""
    HARNESS_ERROR = "HARNESS-ERROR"
    """An error of the suite or of this machine: the case says nothing about the node."""

    @property
    def has_evidence(self) -> bool:
        """Whether the artifacts are kept."""
        return self in _REMARKABLE


_REMARKABLE: Final = (
    State.FAIL, State.NONSTRICT, State.XFAIL, State.XPASS, State.INCONCLUSIVE, State.HARNESS_ERROR,
)  # fmt: skip


_ALIKE_MIN: Final = 40
"""How many equal characters are shown before the first difference of two long texts."""
TEXT_MAX = 1000
"""The most characters that a failure shows of what was expected, and of what came."""


@dataclass(frozen=True, slots=True)
class SetupStep:
    """A preparatory step that many cases share, and the rules that a node must follow to complete it."""

    name: str
    rules: tuple[str, ...]


class ExpectationFailed(AssertionError):
    """The node did not do what the case expects.

    `frame` and its bytes from `start` to `end` show the failure, if a frame does. `seconds` is the time limit
    that ended, if the node was too late. `is_cut_off`: the node closed the connection on which the case waited.
    `rules` are the rules that it certainly breaks, and `candidates` those that may have caused it. Without
    both, `conformance.suite.blame` decides. `is_safety_violation` marks behavior that is wrong under any
    timing, which fails the case even if the suite stalled.
    """

    def __init__(
        self,
        expected: str,
        got: str,
        *,
        frame: Frame | None = None,
        start: int = 0,
        end: int = 0,
        seconds: float = 0.0,
        rules: tuple[str, ...] = (),
        candidates: tuple[str, ...] = (),
        is_safety_violation: bool = False,
    ) -> None:
        if min(len(expected), len(got)) > _ALIKE_MIN:
            expected, got = _from_the_difference(expected, got)
        self.expected = _without_middle(expected)
        self.got = _without_middle(got)
        super().__init__(f"expected {self.expected}, got {self.got}")
        self.frame = frame
        self.start = start
        self.end = end
        self.seconds = seconds
        self.detected_at = monotonic()
        self.is_safety_violation = is_safety_violation
        self.rules = rules
        self.candidates = candidates
        self.is_cut_off = False
        self.setup_step: SetupStep | None = None
        """The step that failed, if the case was still in its setup."""
        self.steps: list[str] = []
        """What led to the failure, if the case can say that better than the last messages."""


@contextmanager
def blaming(*rules: str) -> Generator[None]:
    """A failure in the block breaks these rules, and not those of the case."""
    try:
        yield
    except ExpectationFailed as failure:
        failure.rules = failure.rules or rules
        raise


def _from_the_difference(one: str, other: str) -> tuple[str, str]:
    """Both texts without their common beginning, except for some characters before the difference."""
    pairs = enumerate(zip(one, other, strict=False))
    alike = next((at for at, (a, b) in pairs if a != b), min(len(one), len(other))) - _ALIKE_MIN
    if alike <= 0:
        return one, other
    cut = f"… after {alike:,} equal characters: "
    return cut + one[alike:], cut + other[alike:]


def _without_middle(text: str) -> str:
    """The text, without its middle if it is very long, such as a value of a megabyte."""
    if len(text) <= TEXT_MAX:
        return text
    half = TEXT_MAX // 2
    return f"{text[:half]} … {len(text) - 2 * half:,} characters … {text[-half:]}"


class Skip(Exception):
    """This machine lacks what the case needs. The text is the reason."""


class Unsupported(Exception):
    """The suite cannot observe this node as the case needs. The text says why."""


class Inconclusive(Exception):
    """A check reached its limit without a result. The text is the reason."""


class Stalled(Inconclusive):
    """A trial of the model failed after a stall of the suite, and its rerun had no result either."""


class HarnessError(Exception):
    """An error of the suite or of this machine, not of the node."""


@dataclass(slots=True)
class Outcome:
    """The result of running one case once."""

    case: str
    state: State
    seconds: float
    seed: str
    repeat: int = 0
    expected: str = ""
    got: str = ""
    reason: str = ""
    """Why the case was skipped, was inconclusive or ended with an error of the harness."""
    hexdump: str = ""
    """The bytes that show the failure, marked with carets."""
    frame: str = ""
    """The number, direction and size of that frame."""
    record: int = -1
    """The index of the trace record that shows the failure; -1 if no record does."""
    seen: int = 0
    """The number of trace records when the case ended. Later records belong to the cleanup."""
    start: int = 0
    end: int = 0
    """The marked bytes of that frame; no bytes if both are 0."""
    artifacts: str = ""
    """The folder with the artifacts; empty if they were not kept."""
    notes: list[str] = field(default_factory=list)
    stalled: bool = False
    """Whether the case is INCONCLUSIVE because the suite stalled."""
    reruns: list[str] = field(default_factory=list)
    """Why the case, or a trial of the model, was rerun: the stall and the result that was discarded."""
    steps: list[str] = field(default_factory=list)
    """The last messages before the failure, oldest first."""
    rules: list[str] = field(default_factory=list)
    """The rules that a check has found broken."""
    candidates: list[str] = field(default_factory=list)
    """Rules that no check has tested alone. A fault in any of them would look the same."""
    invariant: str = ""
    """The first invariant that the trace breaks, if any."""
    invariants: list[str] = field(default_factory=list)
    """All invariants that the trace breaks."""
    setup_step: str = ""
    """The name of the setup step that failed; empty if the case got past its setup."""

    def as_dict(self) -> dict[str, Any]:
        """The fields as JSON values, for `results.json` and for workers that report to the main process."""
        return {name: getattr(self, name) for name in self.__slots__} | {"state": self.state.value}

    @classmethod
    def from_dict(cls, fields: dict[str, Any]) -> Outcome:
        """The reverse of `as_dict`."""
        known = {name: value for name, value in fields.items() if name in cls.__slots__}
        given: dict[str, Any] = {**known, "state": State(fields["state"])}
        return cls(**given)
