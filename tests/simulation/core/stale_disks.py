"""Checks that a server is refused as stale if, and only if, it was restored from an old copy of its disk.

Servers advertise a storage revision, a counter that an old copy sets back. A process that has seen a later
revision from the server itself must refuse the stale copy (HELLO-11). A server with an intact disk must never
be reported as stale, however messages are delayed, lost or duplicated (LEADER-10).

All other rules hold until some process admits the copy. If a process that could not have known admits it, the
rest of the run proves nothing about safety, because Raft does not tolerate forgotten votes and acknowledgments.
"""

from copy import deepcopy
from dataclasses import dataclass
from typing import TYPE_CHECKING

from casty.raft.events import LostData
from casty.raft.types import ServerId
from casty.storage.memory import MemoryStorage
from tests.simulation.core.cluster_model import has_quorum
from tests.simulation.core.counters import Counters
from tests.simulation.core.log_hash_chain import DiskModel
from tests.simulation.core.violation import Violation

if TYPE_CHECKING:
    from tests.simulation.core.host import Host
    from tests.simulation.core.process import Process

STALE_DISK_ADMITTED = "stale disk admitted"
"""The result of a run in which a process unknowingly admitted a server restored from a stale copy."""
LOST_WRITES_ADMITTED = "disk with lost writes admitted"
"""The result of a run in which a process unknowingly admitted a server whose disk lost synced writes."""

ALWAYS_ENFORCED = frozenset(
    {
        "stale disks are refused",
        "intact disks are not refused",
        "term durable before it is sent",
        "vote durable before the grant",
        "own vote durable",
        "lock durable",
        "first members are locked",
        "sent terms never decrease",
        "terms never decrease",
        "commit index never decreases",
        "sequence numbers are unique",
        "responses match a request",
        "match within the request",
        "every change is written",
        "durable state is recovered",
        "term and vote are recovered",
        "snapshot monotonic",
        "log continuity",
        "applied in order",
        "applied is durable",
        "leader append-only",
        "output is finite",
        "ticks advance the deadline",
    }
)
"""The invariants that must hold even after a stale disk was admitted.

All but the first two concern only a single server and its own disk.
"""


@dataclass(slots=True)
class DiskCopy:
    """A point-in-time copy of a simulated disk, with the simulator's record of what it should contain."""

    store: MemoryStorage
    disk_model: DiskModel
    revision: int
    verdict: str
    """The result to report for the run if a server is admitted with this copy."""


class StaleDisks:
    """A checker that tracks which servers run on old copies of their disks, and who must refuse them."""

    def __init__(self, counters: Counters) -> None:
        self.counters = counters
        self.restored: dict[ServerId, DiskCopy] = {}
        self.copied_servers: set[ServerId] = set()
        """The servers whose disks have been copied."""
        self.admitted_verdict: str | None = None
        """The result to report for the run once a process has admitted a stale disk, and None until then."""
        self._known_revisions: dict[tuple[Process, ServerId], int] = {}
        """The highest storage revision that each process saw from each server before its disk was replaced."""

    def copy_disk(self, host: Host, server: ServerId, disk_model: DiskModel, verdict: str) -> DiskCopy:
        """Return a copy of the synced contents of a host's disk, with which a fault can later replace the disk.

        `verdict` is the result to report for the run if the cluster accepts a server that runs on that copy.
        """
        self.copied_servers.add(server)
        shared = host.disk.random  # shared, so that the copy does not repeat ids drawn later
        store = deepcopy(host.disk.store, {id(shared): shared})
        store.crash()
        copied = deepcopy(disk_model)
        copied.pending.clear()
        return DiskCopy(store, copied, store.revision, verdict)

    def record_revision(self, process: Process, server: ServerId, revision: int) -> None:
        """Record that `process` has heard `server` advertise this storage revision."""
        if server not in self.restored:
            before = self._known_revisions.get((process, server), 0)
            self._known_revisions[process, server] = max(before, revision)

    def on_admitted(self, process: Process, newcomer: Process) -> None:
        """Record that `process` accepted the handshake of `newcomer`, which matters if its disk is stale.

        Raise `Violation` if `process` had seen a later storage revision from it, and so should have refused.
        """
        copy = self.restored.get(newcomer.server)
        if copy is None:
            return
        if self._known_revisions.get((process, newcomer.server), 0) > copy.revision:
            text = f"{process.server} admitted {newcomer.server} with stale revision {copy.revision}"
            raise Violation("stale disks are refused", text)
        self.admitted_verdict = self.admitted_verdict or copy.verdict
        self.counters.add("stale disks admitted")

    def on_elected(self, process: Process) -> None:
        """Record that an old disk copy went unnoticed, if a new leader is the only voter and runs on one.

        Such a leader needs no peer, so nobody could refuse it.
        """
        copy = self.restored.get(process.server)
        configuration = process.chain.configuration
        if copy is not None and configuration is not None and has_quorum(configuration, {process.server}):
            self.admitted_verdict = self.admitted_verdict or copy.verdict

    def on_refused(self, newcomer: Process) -> None:
        """Check that a server whose handshake was refused as stale really runs on a stale disk."""
        if newcomer.server not in self.restored:
            raise Violation(
                "intact disks are not refused", f"{newcomer.server} was refused with an intact disk"
            )
        self.counters.add("stale disks refused")

    def on_data_loss(self, lost: list[LostData]) -> None:
        """Check that each server that a leader reports for data loss really runs on a stale disk."""
        for each in lost:
            if each.server not in self.restored:
                raise Violation("intact disks are not refused", f"{each}")
            self.counters.add("data losses detected")
