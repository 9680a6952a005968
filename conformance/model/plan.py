"""Generates and shrinks plans. A plan describes one trial: a cluster and a list of steps.

A step consists of a kind and a seed. The seed determines each named choice relative to the current state,
such as "one entry before the end of the node's log". Steps establish their own preconditions (a read
first makes the node leader), so any subsequence of a plan is also a valid plan.
"""

from __future__ import annotations

import json
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from hashlib import blake2b
from random import Random
from typing import Final, NamedTuple, Self

TASTES: Final = (0.15, 1.0, 1.0, 3.0)
"""Each trial multiplies each weight by one of these (swarm testing), so that rare events sometimes coincide."""
STEPS_MAX: Final = 160
RESTARTING: Final = frozenset(
    {"restart", "crash", "timeout", "straw_poll", "check_quorum", "interrupt_snapshot"}
)
"""The kinds of steps that may end the first process."""
FLOODS: Final = ("flood", "flood_bytes")
HEAVY: Final = (*FLOODS, "interrupt_snapshot")
"""These kinds make each later step slow, so only their sequel follows them."""

SEQUELS: Final[Mapping[str, Sequence[str]]] = {
    "flurry": ("restart", "restart", "restart rival", ""),
    "tear": ("replicate restart", "overthrow restart"),
    "replicate": ("compact restart challenge", "compact restart ballot", *[""] * 10),
    "overthrow": ("challenge", "ballot", "restart challenge", "minority", "", ""),
    "compact": (
        "restart challenge",
        "reconfigure restart ballot",
        "challenge",
        "append",
        "contradict",
        *[""] * 6,
    ),
    "snapshot": ("restart challenge", "challenge", "ballot", *[""] * 9),
    "reconfigure": (
        "ballot",
        "overthrow ballot",
        "restart ballot",
        "compact restart ballot",
        "compact quorum",
        "reconfigure supplant ballot",
    ),
    "restart": ("rival", "challenge", "ballot", "append", ""),
    "backlog": ("minority overthrow minority", "minority overthrow minority", "quorum", "overthrow"),
    "read": ("minority", "answer", "", ""),
    "command": ("minority", "", ""),
    "change": ("minority", "quorum", "answer", "read minority", "command answer answer", ""),
    "quorum": ("change read minority", "", "", "", ""),
    "void_answer": ("minority", "", ""),
    "straggle": ("higher_term", "higher_term", "reconnect", ""),
    "transfer": ("recover", "quorum recover", "higher_term recover", "endure", ""),
    **dict.fromkeys(FLOODS, ("endure", "compact", "higher_term", "transfer", "restart", "", "", "")),
    "timeout": ("rival usurp", "usurp rival", "late", "stray_timeout_now", "endure", ""),
    "straw_poll": ("rival", "usurp", "pre_vote", "endure", ""),
}
"""One of these sequences follows a step. They are the events that show what a node has got wrong in it."""

type Weights = Mapping[str, float]


class Step(NamedTuple):
    """One event."""

    kind: str
    number: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """Everything that decides a trial, except the timing of the node."""

    seed: int
    peers: int
    """How many other servers may vote."""
    batches: float = 3.0
    """The weight of batches among the entries of other leaders."""
    may_be_alone: bool = False
    """Whether the node may be the only voter. It would then elect itself, so its timeout is never short."""
    snapshot_every: int = 0
    kept_entries: int = 0
    is_traced: bool = False
    """Whether the first restart is a power cut."""
    sync_ms: int = 0
    """How much longer each sync takes until then."""
    is_large: bool = False
    """Whether the state needs several chunks."""
    steps: tuple[Step, ...] = ()

    def to_json(self) -> str:
        """One line."""
        return json.dumps(asdict(self))

    @classmethod
    def from_json(cls, text: str) -> Self:
        """The reverse of `to_json`. Raises `ValueError`, `KeyError` or `TypeError` for other texts."""
        fields = json.loads(text)
        return cls(**fields | {"steps": tuple(Step(*step) for step in fields["steps"])})


@dataclass(frozen=True, slots=True)
class Dice:
    """The choices of one step. Each depends on its name, and not on earlier choices."""

    seed: int
    step: str

    def part(self, name: object) -> Dice:
        """Independent choices with the same tastes."""
        return Dice(self.seed, f"{self.step}/{name}")

    def fraction(self, name: str) -> float:
        """From 0 to below 1."""
        return (
            int.from_bytes(blake2b(f"{self.seed}/{self.step}/{name}".encode(), digest_size=6).digest()) / 2**48
        )

    def number(self, name: str, low: int, high: int) -> int:
        """From `low` to `high`, both included."""
        return low + int(self.fraction(name) * (high - low + 1))

    def pick[T](self, name: str, *options: T) -> T:
        """One of the options."""
        return options[self.number(name, 0, len(options) - 1)]

    def shuffled[T](self, name: str, items: Iterable[T]) -> list[T]:
        """The items in some order. They must come in the same order in each trial."""
        return [item for _, item in sorted(enumerate(items), key=lambda it: self.fraction(f"{name}{it[0]}"))]

    def chance(self, name: str, usual: float) -> bool:
        """True with about this probability, by the taste of the trial."""
        return self.fraction(name) < min(0.9, usual * self._taste(name))

    def weighted(self, name: str, /, **weights: float) -> str:
        """One of the keywords, by its weight and the taste of the trial."""
        tasted = {option: weight * self._taste(option) for option, weight in weights.items()}
        left = self.fraction(name) * sum(tasted.values())
        for option, weight in tasted.items():
            if (left := left - weight) < 0:
                return option
        return max(tasted, key=tasted.__getitem__)

    def _taste(self, name: str) -> float:
        return Dice(self.seed, "tastes").pick(name, *TASTES)


def draw(
    rng: Random,
    phases: Iterable[tuple[Weights, int]],
    *,
    batches: float,
    may_trace: bool,
    length: int = STEPS_MAX,
) -> Plan:
    """A plan that goes through the phases again and again. Each has its kinds of steps and its usual length.

    It ends with a check of progress.
    """
    seed, phases, steps = rng.getrandbits(32), list(phases), list[Step]()
    while len(steps) < STEPS_MAX:
        for weights, usual in phases:
            for _ in range(round(usual * rng.choice((0, 0.3, 1, 1, 2)))):
                kind = Dice(seed, str(len(steps))).weighted("kind", **weights)
                sequel = rng.choice(SEQUELS.get(kind, [""])).split()
                steps += [Step(each, rng.getrandbits(32)) for each in (kind, *sequel)]
                if kind in HEAVY:
                    length = min(length, len(steps) + 1)
    may_be_alone, is_traced = rng.random() < 0.15, may_trace and rng.random() < 0.15
    return Plan(
        seed=seed,
        peers=rng.choice((1, 2, 2, 3, 3, 3, 4, 4, 5, 6)),
        batches=batches,
        may_be_alone=may_be_alone,
        snapshot_every=0 if may_be_alone else rng.choice((0, 0, 0, 0, 4)),
        kept_entries=rng.choice((0, 0, 0, 2)),
        is_traced=is_traced,
        is_large=not is_traced and rng.random() < 0.06,
        steps=(*steps[: min(length, STEPS_MAX) - 1], Step("recover", rng.getrandbits(32))),
    )


def with_outage(rng: Random, plan: Plan, cut: str) -> Plan:
    """A short plan on a slow disk, in which the power fails during a step of the kind `cut`.

    Only the first process is traced, because a trace must begin with an empty directory.
    """
    before = [step for step in plan.steps if step.kind not in RESTARTING][: rng.choice((0, 3, 8, 20))]
    steps = (*before, Step(cut, rng.getrandbits(32)), *plan.steps[-4:])
    plan = replace(plan, steps=steps, is_traced=True, sync_ms=rng.choice((15, 40)), is_large=False)
    return replace(plan, may_be_alone=True, snapshot_every=0) if rng.random() < 0.5 else plan


async def shrink(
    plan: Plan, attempt: Callable[[Plan], Awaitable[Plan | None]], has_time: Callable[[], bool]
) -> Plan:
    """The smallest failing plan that is found in time.

    `attempt` runs a plan, and returns its part up to the failure, or None. Short plans are cheap, so the last
    steps alone are tried first. Then halves are left out, quarters, and finally single steps.
    """

    async def keeps(smaller: Plan) -> bool:
        nonlocal plan
        failed = await attempt(smaller) if smaller != plan and has_time() else None
        plan = failed or plan
        return failed is not None

    await keeps(replace(plan, is_traced=False, is_large=False, snapshot_every=0, kept_entries=0))
    length = 2
    while length < len(plan.steps) and not await keeps(replace(plan, steps=plan.steps[-length:])):
        length *= 2
    size = max(1, len(plan.steps) // 2)
    while has_time():
        before, start = plan, 0
        while start < len(plan.steps) - 1 and has_time():
            end = min(start + size, len(plan.steps) - 1)
            if not await keeps(replace(plan, steps=plan.steps[:start] + plan.steps[end:])):
                start = end
        if size == 1 and plan == before:
            break
        size = max(1, min(size, len(plan.steps)) // 2)
    return plan
