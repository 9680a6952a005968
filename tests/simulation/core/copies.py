"""Checks that servers restored from an old copy of their disk are refused, and no others.

A process that has seen a later storage revision from the server itself must refuse the stale copy
(HELLO-11). A server with an intact disk must never be reported as stale, however messages are delayed,
lost or duplicated (LEADER-10). All other rules hold until some process admits the copy. If a process
that could not have known admits it, the rest of the run proves nothing about safety, because Raft does
not tolerate forgotten votes and acknowledgments.
"""

from __future__ import annotations

from copy import deepcopy
from dataclasses import dataclass
from typing import TYPE_CHECKING

from casty.raft.events import LostData
from casty.raft.types import ServerId
from casty.storage.memory import MemoryStorage
from tests.simulation.core.cluster_model import has_quorum
from tests.simulation.core.log_hash_chain import Remembered
from tests.simulation.core.tally import Tally
from tests.simulation.core.violation import Violation

if TYPE_CHECKING:
    from tests.simulation.core.host import Host
    from tests.simulation.core.process import Process

CAME_IN = "an old copy came in"
"""The verdict of a run in which a process unknowingly admitted a server restored from a stale copy."""
LIED = "a disk had lied"
"""The verdict of a run in which a process unknowingly admitted a server whose disk lost synced writes."""

STRICT = frozenset(
    {
        "old copies are refused",
        "only old copies are accused",
        "term durable before it leaves",
        "vote durable before the grant",
        "own vote durable",
        "lock durable",
        "first members are locked",
        "said terms never fall",
        "terms never fall",
        "commit never falls",
        "seq used once",
        "an answer has a question",
        "match within the request",
        "every change is written",
        "the disk remembers",
        "the server remembers",
        "snapshot monotonic",
        "log continuity",
        "applied in order",
        "applied is durable",
        "leader append-only",
        "ready ends",
        "the deadline moves on",
    }
)
"""The invariants that must hold even after a stale disk was admitted.

All but the first two concern only a single server and its own disk.
"""


@dataclass(slots=True)
class OldCopy:
    """A point-in-time copy of a disk, with the checker's model of its contents."""

    store: MemoryStorage
    memory: Remembered
    revision: int
    verdict: str
    """The verdict that the run gets if a server is admitted with this copy."""


class Copies:
    """A record of which servers run on stale disks, and which processes know enough to refuse them."""

    def __init__(self, tally: Tally) -> None:
        self.tally = tally
        self.restored: dict[ServerId, OldCopy] = {}
        self.taken: set[ServerId] = set()
        self.let_in: str | None = None
        """The run's verdict once a process has admitted a stale disk, and None until then."""
        self._told: dict[tuple[Process, ServerId], int] = {}
        """The highest storage revision that each process has heard from each server while its disk
        was intact.
        """

    def take(self, host: Host, server: ServerId, memory: Remembered, verdict: str) -> OldCopy:
        """Copy the synced contents of a host's disk, so that a fault can restore them later."""
        self.taken.add(server)
        shared = host.disk.random  # else the copy would draw the ids again that the store has drawn since
        store = deepcopy(host.disk.store, {id(shared): shared})
        store.crash()
        copied = deepcopy(memory)
        copied.on_the_way.clear()
        return OldCopy(store, copied, store.revision, verdict)

    def told(self, process: Process, server: ServerId, revision: int) -> None:
        """Record that `process` has heard `server` advertise this storage revision."""
        if server not in self.restored:
            before = self._told.get((process, server), 0)
            self._told[process, server] = max(before, revision)

    def came_in(self, process: Process, newcomer: Process) -> None:
        """Record that `process` accepted a handshake, and check that it could not have known the disk was
        stale.
        """
        copy = self.restored.get(newcomer.server)
        if copy is None:
            return
        if self._told.get((process, newcomer.server), 0) > copy.revision:
            text = f"{process.server} lets {newcomer.server} in, whose disk is of revision {copy.revision}"
            raise Violation("old copies are refused", text)
        self.let_in = self.let_in or copy.verdict
        self.tally.add("old copies let in")

    def leads(self, process: Process) -> None:
        """Record that a stale server has in effect been admitted if it leads as the only voter."""
        copy, configuration = self.restored.get(process.server), process.chain.configuration
        if copy is not None and configuration is not None and has_quorum(configuration, {process.server}):
            self.let_in = self.let_in or copy.verdict

    def refused(self, newcomer: Process) -> None:
        """Check that a server whose handshake was refused as stale really runs on a stale disk."""
        if newcomer.server not in self.restored:
            raise Violation("only old copies are accused", f"{newcomer.server} is refused")
        self.tally.add("old copies refused")

    def found(self, lost: list[LostData]) -> None:
        """Check that each server that a leader reports for data loss really runs on a stale disk."""
        for each in lost:
            if each.server not in self.restored:
                raise Violation("only old copies are accused", f"{each}")
            self.tally.add("losses found")
