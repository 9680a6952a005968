"""A simulated machine with a name, an unreliable clock, a disk and at most one process."""

from dataclasses import dataclass
from random import Random
from typing import TYPE_CHECKING

from casty.errors import StorageError
from casty.raft.types import NodeId, ServerId, Write
from casty.storage.memory import MemoryStorage
from tests.simulation.core.plan import host_options
from tests.simulation.core.process import Process

if TYPE_CHECKING:
    from tests.simulation.core.world import World


@dataclass(frozen=True, slots=True)
class Clock:
    """A host's monotonic clock, which has its own offset and drifts relative to simulation time."""

    rate: int
    """The number of milliseconds that this clock advances per 1000 ms of simulation time."""
    offset: int

    def read(self, now: int) -> int:
        return self.offset + now * self.rate // 1000

    def when(self, local: int) -> int:
        """Return the earliest simulation time at which this clock reads at least `local`."""
        return -(-(local - self.offset) * 1000 // self.rate)


class Disk:
    """A `MemoryStorage` whose syncs take time. Writes submitted during a sync wait for the next one."""

    def __init__(self, world: World, name: str) -> None:
        self.world = world
        self.random = Random(f"disk {world.plan.seed} {name}")
        self.store = MemoryStorage(self.random)
        self.stalled_until = 0
        self.fails_next = False
        self._waiting: list[Write] = []
        self._syncing: list[Write] = []
        self._opened = 0

    @property
    def syncing(self) -> int:
        """The number of writes in the sync that is in progress."""
        return len(self._syncing)

    def opened(self) -> None:
        """Discard the previous process's pending writes, and invalidate its sync in progress."""
        self._waiting = []
        self._syncing = []
        self._opened += 1

    def latency(self) -> int:
        """Draw the duration of the next sync in milliseconds, including any stall."""
        plan = self.world.plan
        rng = self.world.rng
        now = self.world.schedule.now
        took = rng.randint(*plan.fsync)
        if plan.stalls and self.world.stalls_allowed and rng.random() < plan.stalls:
            took += rng.randint(plan.options.election_ms // 2, 3 * plan.options.election_ms)
        return max(took, self.stalled_until - now)

    def submit(self, process: Process, write: Write) -> None:
        self._waiting.append(write)
        if not self._syncing:
            self._begin(process)

    def _begin(self, process: Process) -> None:
        self._syncing = self._waiting
        self._waiting = []
        self.store.stage(self._syncing)
        self.world.schedule.after(self.latency(), self._end, process, self._opened)

    def _end(self, process: Process, opened: int) -> None:
        if opened != self._opened or not process.alive:
            return
        if self.fails_next:
            self.fails_next = False
            self.store.fail_next_sync()
        try:
            self.store.sync()
        except StorageError:
            self.world.disk_failed(process)
            return
        token = self._syncing[-1].token
        self._syncing = []
        self.world.checker.synced(process.server, token)
        if self._waiting:
            self._begin(process)
        process.persisted(token)
        self.world.nemesis.on_synced(process)


class Host:
    """A simulated machine with a fixed node id, whose disk outlives the processes that run on it."""

    def __init__(self, world: World, name: str, node_id: str) -> None:
        self.world = world
        self.name = name
        self.node_id = NodeId(node_id)
        self.disk = Disk(world, name)
        self.process: Process | None = None
        self.holds: ServerId | None = None
        """The server whose data is on the disk, or None if the disk is empty."""
        self.boots = 0
        self.stopped = False
        """Whether the host is shut down permanently."""
        self.stays = False
        """Whether the host duplicates a member's node id and keeps running after the faults end."""
        self.seed: Host | None = None
        """The only seed host that this host's processes dial, or None to use the initial hosts."""
        self.clock = Clock(1000, 0)

    @property
    def up(self) -> Process | None:
        return self.process if self.process is not None and self.process.alive else None

    def start(self) -> None:
        if self.up is not None or self.stopped:
            return
        world = self.world
        rng = self.world.rng
        skew = world.plan.skew
        self.boots += 1
        self.clock = Clock(1000 + rng.randint(-skew, skew), rng.randint(0, 1 << 20))
        self.disk.opened()
        recovered = self.disk.store.load(host_options(world.plan, self.name).log_memory_bytes)
        self.process = process = Process(world, self, recovered, self.boots)
        before = self.holds
        if before is not None and before != process.server and before not in world.stale_disks.restored:
            world.checker.renamed.add(before)
        self.holds = process.server
        world.checker.booted(process, recovered)
        if world.trace is not None:
            world.trace.note(process, f"starts as {process.server}, boot {self.boots}")
        process.start()
        world.network.on_process_started(process)

    def crash(self, *, power: bool) -> None:
        """Kill the running process. With `power`, the disk also loses some or all of its unsynced writes."""
        process = self.up
        if process is None:
            return
        if self.world.trace is not None:
            self.world.trace.note(process, "loses power" if power else "is killed")
        process.die()
        disk_model = self.world.checker.disk_models[process.server]
        staged = self.disk.syncing
        kept = staged
        if power:
            kept = (
                self.world.rng.randint(0, staged)
                if self.world.rng.random() < self.world.plan.keeps_staged
                else 0
            )
            self.disk.store.crash(kept)
        if kept:
            disk_model.sync(disk_model.pending[kept - 1].token)
        self.disk.opened()
        self.world.network.on_process_died(process, silently=power and self.world.rng.random() < 0.5)
        if self.world.plan.memory_only:
            self.lose()

    def lose(self) -> None:
        """Replace the disk with an empty one, so that the next process starts as a new server."""
        self.disk.store.lose()
        self.holds = None
        self.world.counters.add("lost disks")
