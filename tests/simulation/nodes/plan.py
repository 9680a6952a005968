"""What one seed means: the cluster, its network and disks, its users, and how often something goes wrong."""

from __future__ import annotations

from dataclasses import dataclass
from random import Random

from casty.testing.sim.faults import FAULTS
from casty.testing.sim.network import Quality


@dataclass(frozen=True, slots=True)
class Plan:
    seed: int
    size: int
    guests: int
    """Nodes that are no members."""
    heartbeat: float
    election: float
    snapshot_every: int | None
    kept_entries: int
    quality: Quality
    sync_seconds: tuple[float, float]
    seconds: float
    """For so long there are faults."""
    fault_every: float
    fault_seconds: float
    faults: tuple[str, ...]
    pause_between: float
    """Between two calls of one user."""
    gives_up: float
    """The chance that a user cancels a call."""
    apply_seconds: float
    """What a command takes the state machine."""
    bytes_max: int
    """Of what a command or a message carries along."""
    log_memory_bytes: int
    """How much of the log stays in memory."""
    chunk_bytes: int
    """A leader sends snapshots in chunks of so many bytes."""
    walls: float
    """The chance that of two computers only one can dial the other, from the beginning to the end."""
    change_every: float = 0.0
    """Mean time between two calls on one node that change the members or the leader; 0 for none.

    A single voter commits large commands faster than the network could bring them to new members.
    """


def draw_plan(seed: int) -> Plan:
    rng = Random(f"shell {seed}")
    election = rng.choice((0.2, 0.5, 1.0))
    bytes_max = rng.choice((0, 100, 10_000, 300_000))
    size = rng.choice((1, 3, 3, 3, 3, 3, 5))
    return Plan(
        seed,
        size,
        guests=rng.choice((0, 1)),
        heartbeat=0.3 * election,
        election=election,
        snapshot_every=rng.choice((None, 20, 50, 200)),
        kept_entries=rng.choice((0, 0, 10, 100)),
        quality=Quality(
            latency=rng.choice(((0.0001, 0.0005), (0.0005, 0.005), (0.005, 0.03))),
            window=max(rng.choice((2 << 10, 16 << 10, 64 << 10, 256 << 10)), bytes_max // 4),
            split_chance=rng.choice((0.0, 0.05, 0.5)),
        ),
        sync_seconds=rng.choice(((0.0001, 0.0005), (0.001, 0.01), (0.005, 0.05))),
        seconds=rng.choice((10.0, 20.0, 40.0)),
        fault_every=rng.choice((0.5, 2.0, 5.0)),
        fault_seconds=rng.choice((0.5, 2.0, 8.0)),
        faults=tuple(rng.sample(FAULTS, rng.randint(2, len(FAULTS)))),
        pause_between=rng.choice((0.02, 0.1, 0.4)),
        gives_up=rng.choice((0.0, 0.02, 0.2)),
        apply_seconds=rng.choice((0.0, 0.0, 0.001, 0.02)),
        bytes_max=bytes_max,
        log_memory_bytes=Random(f"memory {seed}").choice((64 << 20, 500, 5000)),
        chunk_bytes=Random(f"chunks {seed}").choice((50, 1000, 1 << 20)),
        walls=rng.choice((0.0, 0.0, 0.3, 1.0)),
        change_every=Random(f"changes {seed}").choice((0.0, 0.5, 3.0)) * (size > 1 and bytes_max <= 10_000),
    )
