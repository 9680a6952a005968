"""What one seed means: the cluster, the work of its users, and the events that it lives through."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace
from random import Random
from typing import NamedTuple

from casty.testing.sim.faults import FAULTS

USERS = ("commands", "reads", "leases", "lease races", "singleton", "groups")
"""Each is a function in `work`, as `accounts` and `mail` are."""
CALLS = ("batches", "cancels", "large results", "unreadable results", "refusals")
"""What the user of commands does besides single calls with small results."""

HARMLESS = ("clock", "evict", "slow apply", "slow snapshot", "wrong machine")
"""Events during which a cluster without faults keeps its leases. Each event is a function in `events`."""
ANY_CLUSTER = (*HARMLESS, "fall behind", "idle")
WITH_DISKS = (
    "restore",
    "recover",
    "stranger",
    "deploy",
    "local error",
    "poison",
    "diverge",
    "failover",
    "remove",
    "outage",
)
WITHOUT_DISKS = ("restart all",)
OF_ACCOUNTS = ("conflicts", "rush", "upgrade")
"""Each is a function in `bank`. The last needs disks."""
OF_LIGHTS = ("cut off", "silent leader")
"""The events for light clients."""

KEEP_MEMORY = ("pause", "pause the leader", "split", "isolate the leader", "one way", "reset", "half open")
"""The faults that end no process. Others could take the data of a cluster without disks."""

EVENTS = (*ANY_CLUSTER, *WITH_DISKS, *WITHOUT_DISKS, *OF_ACCOUNTS, *OF_LIGHTS)
PARTS = (*USERS, "accounts", "mail", "light clients", *CALLS, *EVENTS, *FAULTS)
"""What `--without` can leave out."""


class Round(NamedTuple):
    event: str
    faults: tuple[str, ...]
    """The kinds of faults that strike meanwhile."""


@dataclass(frozen=True, slots=True)
class Plan:
    seed: int
    size: int
    clients: int
    """Nodes with `member=False`."""
    has_disks: bool
    has_disk_machine: bool
    """Whether the ledger is a `DiskStateMachine`."""
    snapshot_every: int | None
    kept_entries: int
    latency: tuple[float, float]
    pause_seconds: float
    """The mean time between two calls of one user."""
    work: tuple[str, ...]
    rounds: tuple[Round, ...]
    lights: tuple[float, ...] = ()
    """The rate of the clock of each light client. The clocks of the nodes are exact."""


def draw_plan(seed: int, without: Collection[str] = ()) -> Plan:
    """The plan of a seed. Leaving parts out changes nothing else in it."""
    rng = Random(f"apps {seed}")

    def some(names: Sequence[str], chance: float) -> tuple[str, ...]:
        return tuple(name for name in names if rng.random() < chance and name not in without)

    has_disks = rng.random() < 0.85
    events = (*ANY_CLUSTER, *(2 * WITH_DISKS if has_disks else 4 * WITHOUT_DISKS))

    def draw_rounds(events: Sequence[str], count: int) -> list[Round]:
        faults = FAULTS if has_disks else KEEP_MEMORY
        return [Round(event, some(faults, rng.choice((0.0, 0.3)))) for event in rng.choices(events, k=count)]

    rounds = draw_rounds(events, rng.randint(2, 4))
    plan = Plan(
        seed,
        size=rng.choice((1, 3, 3, 3, 3, 3, 3, 5)),
        clients=rng.choice((1, 2)),
        has_disks=has_disks,
        has_disk_machine=rng.random() < 0.3,
        snapshot_every=rng.choice((None, 20, 100)),
        kept_entries=rng.choice((0, 0, 20)),
        latency=rng.choice(((0.0001, 0.0005), (0.0005, 0.005), (0.005, 0.02))),
        pause_seconds=rng.choice((0.5, 1.0, 2.0)),
        work=some(USERS[:1], 0.9) + some(USERS[1:] + CALLS, 0.5),
        rounds=(),
    )
    if accounts := some(("accounts",), 0.5):
        del rounds[2:]
        for each in draw_rounds(("conflicts", *OF_ACCOUNTS, "upgrade")[: 5 if has_disks else 3], 2):
            rounds.insert(rng.randint(0, len(rounds)), each)
    if seed % 2 == 0 and "light clients" not in without:
        rates = tuple(rng.choices((0.82, 1.0, 1.2), k=rng.choice((1, 2))))
        plan = replace(plan, lights=rates, work=plan.work + some(("mail",), 0.8))
        rounds.insert(rng.randint(0, len(rounds)), *draw_rounds(OF_LIGHTS, 1))
    kept = tuple(each for each in rounds if each.event not in without)
    return replace(plan, work=plan.work + accounts, rounds=kept)
