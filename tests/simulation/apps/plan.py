"""The scenario generated from a seed: cluster configuration, workload and events."""

from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace
from random import Random
from typing import NamedTuple

from casty.testing.sim.faults import FAULTS
from casty.testing.sim.network import Quality

SESSIONS_MAX = 1024
"""The lowest limit that SESSION-4 allows, which makes filling the table cheaper."""

USERS = ("accounts", "commands", "reads", "leases", "lease races", "singleton", "watches", "echoes", "changes")
"""The names in `workloads.USERS`, except "forwarding", "rooms" and "articles", which have their own seeds."""
CALLS = ("cancels", "large results", "unreadable results", "refusals", "transactions", "keys", "jobs")
"""Optional features that vary the calls that the workloads make."""
FREQUENT = ("changes", "transactions", "keys", "jobs")
"""The workloads and features that most seeds include."""

HOSTILE = ("loops", "loops", "intruder", "intruder")
HOSTILE_WITH_DISKS = ("crashes", "crashes", "unlucky kills", "full store")
"""Half of the seeds include one event from `HOSTILE` or `HOSTILE_WITH_DISKS` near their end."""

BUSY_SEED = 1
"""The seeds with this remainder modulo `BUSY_PERIOD` end with a backlog of messages that take CPU time."""
BUSY_PERIOD = 5

FORWARDING_SEED = 3
"""In the seeds with this remainder modulo `FORWARDING_PERIOD`, every member appends with `forward=True`."""
FORWARDING_PERIOD = 5

ROOM_SEEDS = (7, 12)
"""The seeds with these remainders modulo `ROOM_PERIOD` simulate distributed actors, and little else."""
ROOM_PERIOD = 14
ROOM_EVENTS_WITH_FAULTS = ("changing hosts", "frozen host")
ROOM_EVENTS_WITHOUT_FAULTS = (
    *("graceful moves", "late refusals", "stuck room"),
    *("host crash", "stranded host", "watched room"),
)
ROOM_SHUTDOWNS = ("long backlog", "full stop")
"""The events with which a seed with rooms can end. They run without faults."""
ROOM_EVENTS = (*ROOM_EVENTS_WITH_FAULTS, *ROOM_EVENTS_WITHOUT_FAULTS, *ROOM_SHUTDOWNS)
AROUND_ROOMS = ("restore", "restore", "recover", "deploy", "failover", "deaf leader", "remove", "power cuts")
"""The other events that a seed with rooms and disks can draw."""

ARTICLE_SEEDS = (24, 27, 29, 38)
"""The seeds with these remainders modulo `ARTICLE_PERIOD` simulate secondary indexes, and little else."""
ARTICLE_PERIOD = 42

ARTICLE_EVENTS = (
    "index rollback",
    "index migration",
    "index repairs",
    "observed index",
    "stale members",
)
AROUND_ARTICLES = ("restore", "restore", "full disks", "full disks", "recover", "power cuts", "fall behind")
"""The other events that a seed with articles can draw."""

ARCHIVE_SEEDS = (32, 33, 37, 39)
"""The seeds with these remainders modulo `ARCHIVE_PERIOD` simulate continuous backup, and little else."""
ARCHIVE_PERIOD = 42
ARCHIVE_EVENTS_WITH_FAULTS = ("archiver failovers", "erasure", "archive restore")
ARCHIVE_EVENTS_WITHOUT_FAULTS = ("bucket outage", "clean stop", "passing days", "clock jump")
OWNERSHIP_EVENTS = ("copied directory", "cloned volumes", "mistaken takeover", "racing takeovers")
"""The events in which a second cluster uses the archive. They run without faults."""
ARCHIVE_EVENTS = (*ARCHIVE_EVENTS_WITH_FAULTS, *ARCHIVE_EVENTS_WITHOUT_FAULTS, *OWNERSHIP_EVENTS)
AROUND_ARCHIVE = ("restore", "recover", "power cuts", "fall behind", "deaf leader", "reshuffle")
"""The other events that a seed with an archive can draw."""
KEPT_FOR_CLONES = 1000
"""A cluster and its clone can tell their chains apart only if they keep the entries to compare (ACTOR-126)."""

HARMLESS = (
    *("clock", "evict", "slow apply", "slow snapshot", "wrong actor", "flood", "full disks", "frozen holder"),
    "overload",
    "busy actors",
    "bucket outage",
    *HOSTILE,
)
"""The events during which a cluster without faults must stay healthy and keep its leases."""
FAULT_FREE = (
    *ROOM_EVENTS_WITHOUT_FAULTS,
    *ARCHIVE_EVENTS_WITHOUT_FAULTS,
    "observed index",
    "stale members",
    "flood",
    "overload",
    "busy actors",
    "full disks",
    "frozen holder",
    "quiet",
    "interruptions",
    *HOSTILE,
    *HOSTILE_WITH_DISKS,
)
"""The events that never run with faults, because their checks hold only in a healthy cluster."""
ANY_CLUSTER = (
    "clock",
    "evict",
    "slow apply",
    "slow snapshot",
    "wrong actor",
    "fall behind",
    "deaf leader",
    "frozen holder",
)
WITH_DISKS = (
    *(
        "restore",
        "recover",
        "foreign cluster",
        "deploy",
        "local error",
        "poison",
        "failover",
        "remove",
        "outage",
    ),
    *("lost disk", "power cuts", "reshuffle", "quiet"),
)
WITHOUT_DISKS = ("restart all",)
ENGINE_EVENTS = ("conflicts", "conflicts", "refused batch", "flood", "flood")
ENGINE_EVENTS_WITH_DISKS = ("upgrade", "upgrade", "full disks")
"""Each seed draws two events from this tuple and `ENGINE_EVENTS`."""
CLIENT_EVENTS = ("cut off", "silent leader")
"""The events for light clients."""
DELIVERY_EVENTS = ("backlog", "interruptions")
DELIVERY_EVENTS_WITH_DISKS = ("new limits", "held slots")
"""Some seeds draw one event from this tuple and `DELIVERY_EVENTS`."""

PAGING_EVENTS = ("outgrow", "torn snapshots", "bad index", "bad block")
"""The events with which a paged seed can begin. They run without faults."""
PAGED_ROUNDS = 2
"""A paged seed keeps only this many of its other events, because its many snapshots are slow to simulate."""
HOLD_SNAPSHOTS = ("slow apply", "slow snapshot")
AMPLE_BYTES = 4 << 20
"""The memory limit of seeds in which a callback holds up snapshots, so that no write is refused."""

NONFATAL_FAULTS = ("pause", "pause the leader", "split", "isolate the leader", "one way", "reset", "half open")
"""The faults that kill no process, and so cannot destroy the data of an in-memory cluster."""

EVENTS = (
    *ROOM_EVENTS,
    *ARTICLE_EVENTS,
    *ARCHIVE_EVENTS,
    *ANY_CLUSTER,
    *WITH_DISKS,
    *WITHOUT_DISKS,
    *ENGINE_EVENTS,
    *ENGINE_EVENTS_WITH_DISKS,
    *CLIENT_EVENTS,
    *DELIVERY_EVENTS,
    *DELIVERY_EVENTS_WITH_DISKS,
    *PAGING_EVENTS,
    "lost workers",
    "overload",
    "busy actors",
    *HOSTILE,
    *HOSTILE_WITH_DISKS,
)
SETUPS = ("light clients", "follower reads", "firewalls", "late callback", "paging", "archive")
PARTS = tuple(dict.fromkeys((*USERS, "forwarding", "rooms", "articles", *CALLS, *EVENTS, *FAULTS, *SETUPS)))
"""The names that `--without` and `--only-with` accept."""


class Round(NamedTuple):
    """One event of a scenario, with the faults that accompany it."""

    event: str
    faults: tuple[str, ...]
    """The kinds of faults to inject during the event."""


class Paging(NamedTuple):
    """Sizes so small that the store of a simulated application is paged."""

    members: int
    """How many members have the memory limit. The others keep their store in memory."""
    memory_bytes: int
    flush_bytes: int
    """The size of the changes at which a member takes a snapshot."""
    block_bytes: int
    cache_bytes: int


class Archive(NamedTuple):
    """The settings of continuous backup."""

    days: int
    segment_seconds: float
    """The longest time that a committed entry waits for its upload."""


@dataclass(frozen=True, slots=True)
class Plan:
    """Everything that a seed decides before the simulation starts."""

    seed: int
    size: int
    clients: int
    """The number of nodes with `member=False`."""
    has_disks: bool
    has_callback: bool
    """Whether the first version has an apply callback."""
    has_chunks: bool
    """Whether the snapshot callbacks use `chunks=True`."""
    apply_seconds: float
    snapshot_every: int | None
    kept_entries: int
    log_memory_bytes: int
    chunk_bytes: int
    """A leader sends snapshots in chunks of this size."""
    quality: Quality
    has_firewalls: bool
    """Whether firewalls prevent some members from dialing others throughout the simulation."""
    pause_seconds: float
    """The mean time between two calls of one workload."""
    work: tuple[str, ...]
    rounds: tuple[Round, ...]
    light_clients: tuple[float, ...] = ()
    """The clock rate of each light client. The nodes' clocks are exact."""
    job_limits: tuple[tuple[int | None, float], ...] = ()
    """The `concurrency_per_key` and `rate_limit` of deliveries, before and after the event "new limits"."""
    has_threads_on_member: bool = False
    """Whether the threaded delivery worker is the one on a member, rather than the one on a client."""
    paging: Paging | None = None
    room_hosts: tuple[int, ...] = ()
    """The positions in `World.nodes` of the machines that host rooms at first."""
    room_lease_seconds: float = 2.0
    archive: Archive | None = None
    has_follower_reads: bool = False
    """Whether the light clients, if there are any, send their queries and observers to followers."""

    @property
    def has_deliveries(self) -> bool:
        return any(each.event in DELIVERY_EVENTS + DELIVERY_EVENTS_WITH_DISKS for each in self.rounds)

    @property
    def latency(self) -> tuple[float, float]:
        return self.quality.latency

    @property
    def parts(self) -> set[str]:
        """The names in `PARTS` that this plan includes."""
        flags = {
            "light clients": self.light_clients,
            "follower reads": self.has_follower_reads and self.light_clients,
            "firewalls": self.has_firewalls,
            "late callback": not self.has_callback,
            "archive": self.archive,
        }
        found = {name for name, is_set in flags.items() if is_set}
        if self.paging is not None:
            found.add("paging")
        return found.union(self.work, *((event, *faults) for event, faults in self.rounds))


def draw_plan(seed: int, without: Collection[str] = ()) -> Plan:
    """Generate the plan for a seed. Omitting the parts in `without` leaves the rest unchanged."""
    rng = Random(f"apps {seed}")

    def some(names: Sequence[str], chance: float) -> tuple[str, ...]:
        return tuple(name for name in names if rng.random() < chance and name not in without)

    has_disks = rng.random() < 0.85

    def draw_round(events: Sequence[str]) -> Round:
        event = rng.choice(events)
        chance = 0.0 if event in FAULT_FREE else rng.choice((0.0, 0.3))
        return Round(event, some(FAULTS if has_disks else NONFATAL_FAULTS, chance))

    cluster_events = (*ANY_CLUSTER, *(WITH_DISKS if has_disks else 4 * WITHOUT_DISKS))
    engine_events = (*ENGINE_EVENTS, *ENGINE_EVENTS_WITH_DISKS * has_disks)
    rounds = [draw_round(events) for events in (cluster_events, cluster_events, engine_events, engine_events)]
    rng.shuffle(rounds)
    events = {each.event for each in rounds}
    latency = rng.choice(((0.0001, 0.0005), (0.0005, 0.005), (0.005, 0.02)))
    rare = [name for name in USERS[2:] + CALLS if name not in FREQUENT]
    plan = Plan(
        seed,
        size=rng.choice((1, 3, 3, 3, 3, 3, 3, 5)),
        clients=rng.choice((1, 2)),
        has_disks=has_disks,
        has_callback=not some(("late callback",), 0.4 if "deploy" in events else 0.1),
        has_chunks=rng.random() < 0.3,
        apply_seconds=rng.choice((0.0, 0.0, 0.002)),
        snapshot_every=rng.choice((20, 100) if "full disks" in events else (None, 20, 100)),
        kept_entries=rng.choice((0, 0, 20)),
        log_memory_bytes=rng.choice((64 << 20, 5000)),
        chunk_bytes=rng.choice((1 << 20, 1 << 20 if "full disks" in events else 10_000)),
        quality=Quality(
            latency, window=rng.choice((64 << 10, 256 << 10)), split_chance=rng.choice((0.05, 0.3))
        ),
        has_firewalls=bool(some(("firewalls",), 0.15)),
        pause_seconds=rng.choice((1.0, 2.0)),
        work=some(USERS[:1], 1.0) + some(USERS[1:2], 0.9) + some(rare, 0.4),
        rounds=(),
    )
    if seed % 2 == 0 and "light clients" not in without:
        plan = replace(plan, light_clients=tuple(rng.choices((0.82, 1.0, 1.2), k=rng.choice((1, 2)))))
        plan = replace(plan, has_follower_reads=seed % 4 == 0 and "follower reads" not in without)
        rounds.insert(rng.randint(0, len(rounds)), draw_round(CLIENT_EVENTS))
    plan = replace(plan, work=plan.work + some(FREQUENT, 0.6))
    place = rng.randint(0, len(rounds))
    lost_workers = draw_round(("lost workers",))
    if rng.random() < 0.4 and "jobs" in plan.work:
        rounds.insert(place, lost_workers)
    after_restores = len(rounds)  # the model of deliveries follows only the restore in "held slots"
    if rng.random() < 0.5:
        rounds.append(draw_round((*HOSTILE, *HOSTILE_WITH_DISKS * has_disks)))
    if rng.random() < 0.2:
        rounds.append(draw_round(("overload",)))
    if rng.random() < 0.4:
        rounds.insert(after_restores, draw_round((*DELIVERY_EVENTS, *DELIVERY_EVENTS_WITH_DISKS * has_disks)))
    job_limits = zip(rng.sample((1, 2, None), 2), rng.sample((2.5, 4.0, 50.0), 2), strict=True)
    plan = replace(plan, job_limits=tuple(job_limits), has_threads_on_member=rng.random() < 0.5)
    if has_disks and plan.snapshot_every is not None and rng.random() < 0.65:
        paging, rounds = _draw_paging(rng, plan.size, rounds)
        if "paging" in without:
            without = (*without, *PAGING_EVENTS)
        else:
            plan = replace(plan, paging=paging)
    if seed % BUSY_PERIOD == BUSY_SEED:
        rounds.append(Round("busy actors", ()))
    if seed % FORWARDING_PERIOD == FORWARDING_SEED and "forwarding" not in without:
        plan = replace(plan, work=(*plan.work, "forwarding"))
    if seed % ROOM_PERIOD in ROOM_SEEDS and "rooms" not in without:
        plan = replace(
            plan,
            clients=rng.choice((2, 3)),
            has_callback=True,
            light_clients=(),
            paging=None,
            work=some(("accounts", "rooms"), 1.0) + some(("cancels",), 0.5),
            room_lease_seconds=rng.choice((2.0, 4.0)),
        )
        nodes = range(plan.size + plan.clients)
        plan = replace(plan, room_hosts=tuple(rng.sample(nodes, rng.choice((2, 3)))))
        others = AROUND_ROOMS if has_disks else WITHOUT_DISKS
        rounds = [draw_round([event]) for event in rng.sample(ROOM_EVENTS_WITHOUT_FAULTS, 2)]
        rounds += [draw_round(events) for events in (ROOM_EVENTS_WITH_FAULTS, others)]
        rng.shuffle(rounds)
        if rng.random() < 0.3:
            rounds.append(Round("long backlog", ()))
        if has_disks:
            rounds.append(Round("full stop", ()))
    if seed % ARTICLE_PERIOD in ARTICLE_SEEDS and "articles" not in without:
        has_disks = True
        plan = _with_articles(rng, plan, without)
        plan = replace(plan, work=some(("accounts", "articles"), 1.0) + some(("cancels",), 0.5))
        choices = (["index rollback"], ("index migration", "index repairs", "observed index"), AROUND_ARTICLES)
        rounds = [draw_round(events) for events in choices]
        rng.shuffle(rounds)
        if plan.size > 1:
            rounds.append(Round("stale members", ()))
    if seed % ARCHIVE_PERIOD in ARCHIVE_SEEDS and "archive" not in without:
        has_disks = True
        plan = _with_archive(rng, plan)
        plan = replace(plan, work=some(("accounts",), 1.0) + some(("commands", "transactions"), 0.6))
        rounds = [draw_round([event]) for event in rng.sample(ARCHIVE_EVENTS_WITHOUT_FAULTS, 2)]
        rounds += [draw_round([event]) for event in rng.sample(ARCHIVE_EVENTS_WITH_FAULTS, 2)]
        if rng.random() < 0.7:
            rounds.append(Round(rng.choice(OWNERSHIP_EVENTS), ()))
        if rounds[-1].event == "cloned volumes":
            plan = replace(plan, kept_entries=KEPT_FOR_CLONES)
        elif rng.random() < 0.3:
            rounds.append(draw_round(AROUND_ARCHIVE))
        rng.shuffle(rounds)
    return replace(plan, rounds=tuple(each for each in rounds if each.event not in without))


def _with_articles(rng: Random, plan: Plan, without: Collection[str]) -> Plan:
    """Return the plan with a cluster that suits every event of a seed with articles. Half are paged."""
    paging = Paging(
        members=rng.choice((1, plan.size, plan.size)),
        memory_bytes=48_000,
        flush_bytes=12_000,
        block_bytes=rng.choice((300, 1000)),
        cache_bytes=rng.choice((16_000, 1 << 20)),
    )
    is_paged = rng.random() < 0.5 and "paging" not in without
    return replace(
        plan,
        has_disks=True,
        has_callback=True,
        snapshot_every=100,
        chunk_bytes=1 << 20,
        light_clients=(),
        paging=paging if is_paged else None,
    )


def _with_archive(rng: Random, plan: Plan) -> Plan:
    """Return the plan with an archive, and a cluster that suits every event of such a seed."""
    return replace(
        plan,
        size=rng.choice((1, 3, 3)),
        clients=1,
        has_disks=True,
        has_callback=True,
        has_firewalls=False,
        kept_entries=rng.choice((0, 0, 20)),
        light_clients=(),
        paging=None,
        archive=Archive(days=rng.choice((1, 2)), segment_seconds=rng.choice((0.5, 2.0))),
    )


def _draw_paging(rng: Random, size: int, rounds: list[Round]) -> tuple[Paging, list[Round]]:
    """Draw the sizes of a paged seed, and the rounds that replace the given ones."""
    possible = [each for each in rounds if each.event != "full store"]
    kept = [possible[place] for place in sorted(rng.sample(range(len(possible)), PAGED_ROUNDS))]
    holds_snapshots = any(each.event in HOLD_SNAPSHOTS for each in kept)
    flush_bytes = rng.choice((12_000, 40_000))
    paging = Paging(
        members=rng.choice((1, size, size)),
        memory_bytes=AMPLE_BYTES if holds_snapshots else 2 * flush_bytes,
        flush_bytes=flush_bytes,
        block_bytes=rng.choice((300, 1000, 4000)),
        cache_bytes=rng.choice((16_000, 1 << 20)),
    )
    events = [event for event in PAGING_EVENTS if size > 1 or event != "bad block"]
    return paging, [Round(rng.choice(events), ()), *kept]
