"""The scenario generated from a seed. Each run has its own mix of faults and its own limits.

Swarm testing (Groce et al., ISSTA 2012): a run that leaves most kinds of faults out, and does the others often,
finds what a run with a little of everything never reaches.
"""

from dataclasses import dataclass, replace
from random import Random

from casty.raft.options import Options

FAULTS = (
    "crash",
    "crash leader",
    "crash all",
    "pause",
    "pause leader",
    "split",
    "isolate leader",
    "one way",
    "bridge",
    "ring",
    "reset",
    "slow links",
    "stall",
    "stall leader",
    "lose disk",
    "disk error",
    "late ack",
    "ambush",
    "double",
    "extra",
)
"""The basic kinds of faults, which `nemesis.py` implements."""

MORE_FAULTS = ("late entries", "empty twin", "repeated chunk", "cut off and stalled")
"""Additional kinds of faults, which are added to the mix in some runs."""

READ_FAULTS = ("replaced while paused", "split change")
"""Faults that leave a leader unaware of its successor. Some runs with reads use only these."""

OLD_COPY = "old copy"
DATA_LOSS_FAULTS = (OLD_COPY, "lying disk", "torn sector")
"""Faults that make a disk lose synced data. They are rare, because few invariants survive them.

See `stale_disks.py` for what is still checked.
"""

FOCUSED_MIXES = {
    "formation": ("ambush", "ambush", "ambush", "crash", "lose disk", "double", "reset", "one way", "pause"),
    "stalls": (
        "full inbox",
        "full inbox",
        "late ack",
        "late ack",
        "stall",
        "stall leader",
        "isolate leader",
        "one way",
        "pause leader",
        "split",
        "crash",
    ),
}
"""Fault mixes for cases that random mixes rarely reach: crashes during formation, and votes on slow disks."""

MULTI_STEP_FAULTS = (
    "late ack",
    "late ack",
    "late entries",
    "late entries",
    "full inbox",
    "repeated chunk",
    "cut off and stalled",
    "cut off and stalled",
    "lose disk",
)
"""Faults that need several steps to play out, for runs that space their faults widely."""


@dataclass(frozen=True, slots=True)
class Plan:
    """The parameters of one simulation run. Times are in milliseconds, and rates are probabilities
    per message.
    """

    seed: int
    options: Options
    duration: int
    """The minimum length of the fault injection phase."""
    memory_only: bool
    """Whether servers run without disks, so that every crash loses their storage."""
    latency: tuple[int, int]
    loss: float
    """The probability that a message is lost while its connection stays open, which TCP never allows."""
    duplication: float
    reordering: float
    holds: bool
    """Whether messages blocked by a partition are delivered when it heals, rather than dropped."""
    resets_every: int
    """The mean time between resets of a random connection, or 0 for none."""
    fsync: tuple[int, int]
    stalls: float
    """The probability that an fsync stalls for between half an election timeout and three timeouts."""
    keeps_staged: float
    """The probability that some unsynced writes may survive a power loss."""
    skew: int
    """The maximum clock drift, in milliseconds per second."""
    faults: tuple[str, ...]
    fault_every: int
    fault_length: int
    lost_disks_max: int
    command_every: int
    burst_max: int
    command_bytes_max: int
    snapshot_every: int
    """The number of entries applied between snapshots, or 0 for no snapshots."""
    snapshot_padding: int
    apply_lag: int
    drain_lag: int
    """The maximum delay between passing an event to the core and collecting its output with `ready`."""
    mixed_limits: bool
    """Whether each host draws its own batch sizes and other limits."""
    minority_lost: bool
    """Whether the largest tolerable minority of servers is stopped permanently when the faults end."""
    extra_first: bool
    """Whether one more host than the expected cluster size runs from the start."""
    late_starts: int
    """The maximum delay before each host first starts."""
    advertises_revisions: bool
    """Whether servers advertise their storage revision (HELLO-10)."""
    firewalls: bool = False
    """Whether some pairs of hosts can dial each other in only one direction (PEER-13)."""
    change_every: int = 0
    """The mean time between requests for a membership change or leadership transfer, or 0 for none."""
    read_every: int = 0
    """The mean time between linearizable reads, or 0 for none."""
    has_readers: bool = False
    """Whether followers also request read indexes, and name themselves as readers (READ-5)."""
    has_forwarders: bool = False
    """Whether a leader reports each commit to a random server, as if that had sent the command (COMMIT-13)."""
    load_lag: int = 0
    """The maximum time that reading old entries or a snapshot chunk from disk takes."""
    leaves_behind: bool = False
    """Whether one server stays down while all the other members that it knows are replaced (FORM-7)."""
    bandwidth: int = 0
    """The bytes of entries and snapshots that a connection carries per election timeout, or 0 for no limit."""

    @property
    def large_command_bytes(self) -> int:
        """The size of a command that takes four election timeouts to arrive, or 0 with unlimited bandwidth."""
        return 4 * self.bandwidth

    @property
    def snapshot_bytes_min(self) -> int:
        """The size to which snapshots are padded, so that on a slow link they fill more than one chunk."""
        return self.options.chunk_bytes_max + self.bandwidth if self.bandwidth else 0


ELECTION_MIN = 300
"""The shortest election timeout that a plan uses, in milliseconds."""

VARIATION = 10**9
"""Seeds that differ by a multiple of this number share a plan, but differ in all other random choices."""


def draw_plan(seed: int) -> Plan:
    """Generate the plan for a seed.

    Tests rely on specific seeds, so add new random draws after the existing ones, never between them.
    """
    plan = _draw(seed % VARIATION)
    plan = _with_more(plan, Random(f"more {seed % VARIATION}"))
    plan = _with_changes(plan, Random(f"changes {seed % VARIATION}"))
    plan = _with_reads(plan, Random(f"reads {seed % VARIATION}"))
    plan = replace(plan, has_readers=seed % 5 in (1, 2, 3), has_forwarders=seed % 7 == 6)
    plan = _with_little_memory(plan, Random(f"memory {seed % VARIATION}"))
    plan = _with_one_left_behind(plan, Random(f"left behind {seed % VARIATION}"))
    if seed % VARIATION % 9 == 6:  # a fixed share, so that every short range of seeds has slow links
        plan = _with_slow_links(plan, Random(f"slow links {seed % VARIATION}"))
    return replace(plan, seed=seed)


def _with_slow_links(plan: Plan, rng: Random) -> Plan:
    """Limit the bandwidth and make round trips long, as between regions. See `slow_links.py` for the checks.

    Disks are fast and clocks are accurate, so that those checks can blame any needless election on the links.
    """
    election = plan.options.election_ms
    slow_link_bytes = rng.choice((300, 2000))
    bandwidth = rng.choice((3, 4, 8)) * slow_link_bytes
    delay = rng.randint(election // 12, election // 7)
    options = replace(
        plan.options,
        expected_size=5 if plan.options.expected_size >= 5 else 3,
        slow_link_bytes=slow_link_bytes,
        chunk_bytes_max=3 * bandwidth,  # a chunk takes longer to arrive than the leader waits for a small one
        inflight_bytes_max=min(plan.options.inflight_bytes_max, 6 * bandwidth),
        uncommitted_bytes_max=min(plan.options.uncommitted_bytes_max, 6 * bandwidth),
        kept_entries=0,
    )
    return replace(
        plan,
        options=options,
        bandwidth=bandwidth,
        latency=(delay, delay + delay // 4),
        memory_only=False,
        fsync=(1, 5),
        skew=min(plan.skew, 20),
        snapshot_every=rng.choice((10, 30)),
        mixed_limits=False,
        firewalls=False,
    )


def _with_one_left_behind(plan: Plan, rng: Random) -> Plan:
    """Occasionally enable `leaves_behind`, in a long run with few other faults."""
    if not plan.change_every or plan.memory_only or rng.random() < 0.93:
        return plan
    election = plan.options.election_ms
    options = replace(plan.options, expected_size=3)
    return replace(plan, options=options, leaves_behind=True, duration=50 * election, fault_every=8 * election)


def _with_little_memory(plan: Plan, rng: Random) -> Plan:
    """In about a third of the plans, keep only a few log entries in memory."""
    if rng.random() < 0.65:
        return plan
    options = replace(plan.options, log_memory_bytes=rng.choice((1, 200, 1000, 5000)))
    return replace(plan, options=options, load_lag=rng.choice((0, 5, plan.options.election_ms, 3000)))


def _with_reads(plan: Plan, rng: Random) -> Plan:
    """Add linearizable reads to half of the plans, sometimes with only the faults in `READ_FAULTS`.

    Plans with multi-step or data loss faults get no reads, because read traffic could mask missing heartbeats.
    """
    if plan.faults == MULTI_STEP_FAULTS or set(DATA_LOSS_FAULTS) & set(plan.faults) or rng.random() < 0.5:
        return plan
    election = plan.options.election_ms
    if not plan.change_every or rng.random() < 0.6:
        return replace(plan, read_every=election // rng.choice((1, 3, 10)))
    duration = 50 * election
    fault_every = 4 * election
    return replace(
        plan, read_every=election // 10, faults=READ_FAULTS, duration=duration, fault_every=fault_every
    )


def _with_changes(plan: Plan, rng: Random) -> Plan:
    """Add membership changes to most plans, and automatic replacement of lost disks to some of those."""
    if rng.random() < 0.4:
        return plan
    options = replace(plan.options, replace_lost_disks=rng.random() < (0.7 if plan.memory_only else 0.3))
    return replace(plan, options=options, change_every=rng.choice((1, 2, 5)) * plan.options.election_ms)


def _with_more(plan: Plan, rng: Random) -> Plan:
    """Add firewalls and the less common faults, using a separate generator so that the base plan is
    unchanged.
    """
    plan = replace(plan, firewalls=rng.random() < 0.15)
    if rng.random() < 0.2:
        return _with_multi_step_faults(plan, rng)
    faults = plan.faults
    if rng.random() < 0.3:
        faults += MORE_FAULTS
    if not plan.memory_only and OLD_COPY not in faults and rng.random() < 0.08:
        faults += (rng.choice(("lying disk", "torn sector")),) * 3
    return replace(plan, faults=tuple(sorted(faults)))


def _with_multi_step_faults(plan: Plan, rng: Random) -> Plan:
    """Turn a plan into a long, quiet run in which each of the `MULTI_STEP_FAULTS` has time to play out."""
    options = replace(
        plan.options,
        expected_size=rng.choice((3, 5, 5, 5)),
        election_ms=ELECTION_MIN,
        heartbeat_ms=ELECTION_MIN // 3,
        stalled_ms_max=2 * ELECTION_MIN,
        chunk_bytes_max=rng.choice((64, 1 << 20, 1 << 20)),
        kept_entries=0,
    )
    return replace(
        plan,
        options=options,
        duration=50 * ELECTION_MIN,
        memory_only=False,
        latency=(1, 10),
        fsync=(1, 5),
        fault_every=4 * ELECTION_MIN,
        faults=MULTI_STEP_FAULTS,
        lost_disks_max=1,
        snapshot_every=3,
        snapshot_padding=rng.choice((0, 100)),
        mixed_limits=False,
        late_starts=50,
    )


def _draw(seed: int) -> Plan:
    rng = Random(f"plan {seed}")
    size = rng.choices((1, 2, 3, 4, 5, 6, 7), (4, 6, 44, 8, 28, 4, 6))[0]
    memory_only = rng.random() < 0.1 and size > 1
    fast = rng.random() < 0.3
    beyond_tcp = rng.random() < 0.4
    election = rng.choice((ELECTION_MIN, 600, 1000))
    storm = rng.choices((None, *FOCUSED_MIXES), (75, 10, 15))[0]
    small = Random(f"sizes {seed}")
    kept = (
        small.choice((300, 3000, 8 << 20)),
        small.choice((0, 0, 3, 20)),
        small.choice((0, 500, 5000, 64 << 20)),
    )
    slow_iterations, mixed_limits, minority_lost = (small.random() < chance for chance in (0.5, 0.25, 0.15))
    announce = Random(f"announcements {seed}").choice((0, 2, 2, 20, election))
    kinds = FOCUSED_MIXES[storm] if storm else rng.sample(FAULTS, rng.choice((2, 3, 4, 6, 9, len(FAULTS))))
    plan = Plan(
        seed=seed,
        options=Options(
            expected_size=size,
            election_ms=election,
            heartbeat_ms=election // rng.choice((3, 3, 5)),
            announce_ms=announce,
            batch_bytes_max=rng.choice((1, 120, 1000, 1 << 20)),
            chunk_bytes_max=rng.choice((16, 64, 64, 1 << 20)),
            inflight_requests_max=rng.choice((1, 2, 8, 64)),
            uncommitted_bytes_max=rng.choice((200, 2000, 64 << 20)),
            stalled_ms_max=2 * election,
            inflight_bytes_max=kept[0],
            kept_entries=kept[1],
            kept_bytes_max=kept[2],
        ),
        duration=rng.randint(12, 24) * election,
        memory_only=memory_only,
        latency=(1, 3) if fast else (1, rng.choice((10, 40, election // 6))),
        loss=rng.choice((0.01, 0.05, 0.15)) if beyond_tcp and rng.random() < 0.6 else 0.0,
        duplication=rng.choice((0.02, 0.2)) if beyond_tcp and rng.random() < 0.6 else 0.0,
        reordering=rng.choice((0.05, 0.5)) if beyond_tcp and rng.random() < 0.6 else 0.0,
        holds=rng.random() < 0.6,
        resets_every=rng.choice((0, 0, election, election * 5)),
        fsync=(0, 0) if memory_only else rng.choice(((0, 1), (1, 5), (1, 30), (5, election // 4))),
        stalls=0.0 if memory_only else rng.choice((0.0, 0.0, 0.01, 0.05)) if storm != "stalls" else 0.1,
        keeps_staged=rng.choice((0.0, 0.5, 1.0)),
        skew=rng.choice((0, 0, 20, 150)),
        faults=tuple(sorted(kinds)),
        fault_every=rng.choice((1, 2, 4)) * (election // 4 if storm == "formation" else election),
        fault_length=rng.choice((1, 3, 6)) * election,
        lost_disks_max=9 if storm == "formation" else rng.choices((0, 1, 2, 9), (30, 50, 12, 8))[0],
        command_every=rng.choice((60, 120, 300)),
        burst_max=rng.choice((1, 1, 5, 20)),
        command_bytes_max=rng.choice((0, 0, 60, 400)),
        snapshot_every=rng.choice((0, 3, 10, 10, 30)),
        snapshot_padding=rng.choice((0, 100, 400)),
        apply_lag=rng.choice((0, 0, 5, 200)),
        drain_lag=rng.choice((0, 0, 0, 3)) and (election if slow_iterations else 3),
        mixed_limits=mixed_limits,
        minority_lost=minority_lost,
        extra_first=rng.random() < 0.05,
        late_starts=rng.choice((0, 50, 4 * election)),
        advertises_revisions=not memory_only,
    )
    if memory_only or size < 3 or rng.random() > 0.12:
        return plan
    faults = tuple(sorted((*kinds, *[OLD_COPY] * 3)))
    return replace(plan, faults=faults, advertises_revisions=rng.random() < 0.6)


def host_options(plan: Plan, name: str) -> Options:
    """Return a host's Raft options. Timeouts are the same on every host, but size limits may differ."""
    if not plan.mixed_limits:
        return plan.options
    rng = Random(f"limits {plan.seed} {name}")
    return replace(
        plan.options,
        batch_bytes_max=rng.choice((1, 120, 1000, 1 << 20)),
        chunk_bytes_max=rng.choice((16, 64, 1 << 20)),
        inflight_requests_max=rng.choice((1, 2, 8, 64)),
        uncommitted_bytes_max=rng.choice((200, 2000, 64 << 20)),
        inflight_bytes_max=rng.choice((300, 3000, 8 << 20)),
        kept_entries=rng.choice((0, 3, 20)),
        kept_bytes_max=rng.choice((0, 500, 5000, 64 << 20)),
    )
