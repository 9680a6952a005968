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
LIED = "a disk had lied"
"""Verdicts of runs in which a process let such a disk in and could not know better."""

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
"""What must hold even then. After the first two, each is about one server and its own disk."""


@dataclass(slots=True)
class OldCopy:
    """A disk as it was at some moment, and what the observer knew of it then."""

    store: MemoryStorage
    memory: Remembered
    revision: int
    verdict: str
    """Of a run in which it is let in."""


class Copies:
    """Knows which servers run on old copies, who was told what, and who let one in."""

    def __init__(self, tally: Tally) -> None:
        self.tally = tally
        self.restored: dict[ServerId, OldCopy] = {}
        self.taken: set[ServerId] = set()
        self.let_in: str | None = None
        """The verdict, once a process has let one in."""
        self._told: dict[tuple[Process, ServerId], int] = {}
        """By a server whose disk was the right one, to a process."""

    def take(self, host: Host, server: ServerId, memory: Remembered, verdict: str) -> OldCopy:
        self.taken.add(server)
        shared = host.disk.random  # else the copy would draw the ids again that the store has drawn since
        store = deepcopy(host.disk.store, {id(shared): shared})
        store.crash()
        copied = deepcopy(memory)
        copied.on_the_way.clear()
        return OldCopy(store, copied, store.revision, verdict)

    def told(self, process: Process, server: ServerId, revision: int) -> None:
        """A server says how far its disk has come."""
        if server not in self.restored:
            before = self._told.get((process, server), 0)
            self._told[process, server] = max(before, revision)

    def came_in(self, process: Process, newcomer: Process) -> None:
        """A process accepts the hello of another."""
        copy = self.restored.get(newcomer.server)
        if copy is None:
            return
        if self._told.get((process, newcomer.server), 0) > copy.revision:
            text = f"{process.server} lets {newcomer.server} in, whose disk is of revision {copy.revision}"
            raise Violation("old copies are refused", text)
        self.let_in = self.let_in or copy.verdict
        self.tally.add("old copies let in")

    def leads(self, process: Process) -> None:
        """A process leads. If it runs on an old copy that names no other voter, no server can refuse it."""
        copy, configuration = self.restored.get(process.server), process.chain.configuration
        if copy is not None and configuration is not None and has_quorum(configuration, {process.server}):
            self.let_in = self.let_in or copy.verdict

    def refused(self, newcomer: Process) -> None:
        if newcomer.server not in self.restored:
            raise Violation("only old copies are accused", f"{newcomer.server} is refused")
        self.tally.add("old copies refused")

    def found(self, lost: list[LostData]) -> None:
        for each in lost:
            if each.server not in self.restored:
                raise Violation("only old copies are accused", f"{each}")
            self.tally.add("losses found")
