"""Keeps a member from becoming ready until its code can decode the stored data (ACTOR-96, spec CHECK-1).

1. The member compares its class fingerprints with those it was last ready with. If none differs, it is ready
   at once. Otherwise it catches up with a leader, and a *filtered pass* decodes what the changes affect.
   A *complete pass* over the store follows in either case, in short steps. It is repeated after a
   snapshot from the leader, and after the program has declared more. Without saved fingerprints it comes first.
2. It tracks the keys written by a leader that runs a different version. Once a second it decodes those, and
   retries the unreadable records, so a repair is noticed. If all members run one version, this costs nothing.
3. After the first pass it becomes ready, unless another member can read a record that it cannot. Once ready,
   it stays ready.

A restart must never make a failing version ready, so only fingerprints that have passed are trusted at the
next start.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import sys
from collections.abc import Iterable, Iterator
from functools import partial
from itertools import batched, chain, islice
from pathlib import Path
from typing import Any, Final

from casty.base.limited_logger import LimitedLogger
from casty.base.logs import logger_of
from casty.base.sorted_map import SortedMap
from casty.base.version import __version__
from casty.errors import ActorNotFoundError, CastyError, SerializationError, StorageError
from casty.log.calls.log_service import checked
from casty.log.host import RaftHost
from casty.network.connection import Connection
from casty.network.observer import MeshObserver
from casty.node.node import Node
from casty.raft.types import Index, NodeId, ServerId
from casty.remote.messaging import RemoteMessaging
from casty.replicated.execution.actor_registry import ActorRegistry
from casty.replicated.protocol.requests import ACTOR
from casty.replicated.scheduling.scheduler import TURN_SECONDS, TURN_STEPS, Kind, Scheduler
from casty.replicated.store.pending import View
from casty.replicated.store.state_machine import Store, Writes
from casty.replicated.upgrades.fingerprints import ChangedClasses, Fingerprints
from casty.replicated.upgrades.scanner import KINDS, ScanResult, StoreScanner
from casty.values.registry import wire_name
from casty.wire.member_schema import Schema
from casty.wire.messages import Peers

logger = logger_of(__name__)

PAUSE_FACTOR: Final = 10
PAUSE_SECONDS_MAX: Final = 60.0
"""Unreadable records are retried after `PAUSE_FACTOR` times the duration of the last pass, up to this limit."""

ASKED_KEYS: Final = 64
ASK_SECONDS: Final = 2.0
"""The size limit and timeout for asking a peer whether it can decode certain records.

The request must fit within the smallest frame size limit that a node can have.
"""

WRITTEN_BYTES_MAX = 16 << 20
"""The memory used to track keys that another version wrote. Beyond it, the next pass reads the whole store."""

LISTED_MAX: Final = 20
"""The maximum number of groups of unreadable records in a status report."""

_CHECKING: Final = "it is checking whether its code can read the store"


class CompatibilityCheck(MeshObserver):
    """Checks that this member can decode the store. A member that declares no actor types skips the check."""

    def __init__(
        self,
        node: Node,
        host: RaftHost,
        remote: RemoteMessaging,
        store: Store,
        scheduler: Scheduler,
        registry: ActorRegistry,
        scanner: StoreScanner,
    ) -> None:
        self.not_ready_reason = ""
        """Why the check keeps this member from being ready; empty if it does not."""
        self.changes: ChangedClasses | None = None
        """What has changed since this member was last ready; None if that is unknown."""
        self._class_fingerprints: Fingerprints | None = None
        self._checked_schema: Schema | None = None
        """The schema against which the store was last checked, either in full or only for changed classes."""
        self._decision: asyncio.Task[None] | None = None
        self._awaits_peer = False
        """Whether this member's readiness depends on a peer that is still checking its own store."""
        self._reason_changed = asyncio.Event()
        self._node = node
        self._host = host
        self._remote = remote
        self._store = store
        self._scheduler = scheduler
        self._registry = registry
        self._scanner = scanner
        self._log = LimitedLogger(logger, node.log_limiter)
        self._schema: Schema | None = None
        self._app_fingerprint: int | None = None
        self._peer_fingerprints: dict[ServerId, int | None] = {}
        """The application fingerprint that each other member has advertised."""
        self._last_scan = self._current_scan = ScanResult(scanner)
        self._needs_all = self._reads_all = self._has_passed = False
        self._written = SortedMap()
        """The keys written by a different application version since the last pass started."""
        self._trusted = b""
        """The revision prefix of a leader that runs our version, whose writes need no checking."""
        self._task: asyncio.Task[None] | None = None
        self._next_time = 0.0
        self._revision = b""
        """The store revision that the last pass read."""
        host.mesh.subscribe(self)
        host.cluster.on_leader(self.tick)
        store.subscribe(self._on_writes)
        node.on_tick(self.tick)

    # ------------------------------------------------------------------------------- application versions

    def _on_version_change(self) -> None:
        self._schema = self._host.schemas.here
        kinds = [each.kind for each in self._registry.classes.values()]
        types = self._registry.types.common_types()
        self._app_fingerprint = app_fingerprint_of(
            self._host.schemas.readable, [*kinds, *map(types.get, sorted(types))]
        )
        self._scanner.use_app_fingerprint(self.app_fingerprint)
        self._needs_all = True
        self._trusted = b""
        self._has_passed |= self._node.options.accept_unreadable
        self._class_fingerprints = self._scanner.fingerprints()
        saved = self._scanner.saved
        if self._class_fingerprints is not None and saved is not None:
            self.changes = self._class_fingerprints.changes_since(saved)
            if not self.changes:
                self._has_passed = True
            elif self._has_passed:
                # Unchecked classes are about to write, so neither a restart nor a rollback may skip them.
                self._scanner.save(self._class_fingerprints.unverified_since(saved))
        self._set_not_ready_reason("" if self._has_passed else _CHECKING)

    @property
    def app_fingerprint(self) -> int:
        """This member's application fingerprint, or its schema checksum if the source is unavailable."""
        return self._app_fingerprint or self._host.schemas.checksum()

    def _set_not_ready_reason(self, not_ready_reason: str) -> None:
        self.not_ready_reason = not_ready_reason
        self._host.health.record_check(self._app_fingerprint, is_ready=not not_ready_reason)
        self._reason_changed.set()

    async def wait_until_passed(self) -> None:
        """Wait until the compatibility check no longer keeps this member from being ready."""
        self.tick()
        while self.not_ready_reason:
            self._reason_changed.clear()
            await self._reason_changed.wait()

    def peer_up(self, connection: Connection) -> None:
        if connection.server is not None:
            self._peer_fingerprints.pop(connection.server, None)  # it may have restarted

    def peers_listed(self, connection: Connection, message: Peers) -> None:
        if message.clock is not None and (server := connection.server) is not None and server in self._others:
            self._peer_fingerprints[server] = message.code

    @property
    def _others(self) -> frozenset[ServerId]:
        configuration = self._host.cluster.configuration
        if configuration is None:
            return frozenset()
        return configuration.servers - {self._node.server}

    def _runs_same_version(self, server: ServerId | None) -> bool:
        return (
            server is not None
            and self._app_fingerprint is not None
            and self._peer_fingerprints.get(server) == self._app_fingerprint
        )

    def differing(self) -> tuple[list[NodeId], list[NodeId]]:
        """Return the members that run a different version, and the members whose version is unknown."""
        schemas = self._host.schemas
        others = sorted(self._others)
        silent = [each.node_id for each in others if each not in self._peer_fingerprints]
        different = [
            each.node_id
            for each in others
            if each in self._peer_fingerprints
            and (
                self._peer_fingerprints[each] != self._app_fingerprint
                or schemas.schema_of(each) != schemas.here
            )
        ]
        return different, silent

    # -------------------------------------------------------------------------------------------- the passes

    def _on_writes(self, writes: Writes | None) -> None:
        if self._store.revision[:8] == self._trusted and writes is not None:
            return
        if self._schema is None or self._needs_all:
            return
        if writes is None:
            self._needs_all = True
        elif self._is_in_term() and (self._host.proposals.leads or self._runs_same_version(self._leader)):
            self._trusted = self._store.revision[:8]
        else:
            for key, value in writes.keys.items():
                if value is not None and key[:1] in KINDS:
                    self.recheck(key)

    def recheck(self, key: bytes) -> None:
        """Check `key` again in the next scan, since a worker on another version may have produced its value."""
        if self._written.size < WRITTEN_BYTES_MAX:
            self._written.set(key, b"")

    @property
    def _leader(self) -> ServerId | None:
        return None if self._host.raft is None else self._host.raft.leader

    def _is_in_term(self) -> bool:
        """Return whether all log entries from earlier terms have been applied to the store."""
        raft = self._host.raft
        return raft is not None and raft.log.term_at(self._host.applier.in_store.value) == raft.term

    def tick(self) -> None:
        """Start the next pass over the store if one is due. Safe to call at any time."""
        if self._host.raft is None or not self._registry.classes:
            return
        if self._host.schemas.here is not self._schema:
            self._on_version_change()
        is_idle = self._task is None or self._task.done()
        if self._leader is None:
            return
        if is_idle and self._is_due():
            self._task = self._node.create_task(self._run(), eager=True)
        self._start_decision()

    def _is_due(self) -> bool:
        """Return whether another pass should start.

        Unreadable records are occasionally retried even in an unchanged store, in case the application has
        registered the missing type since.
        """
        late = self._node.loop.time() - self._next_time
        may_differ = self._store.revision != self._revision or late >= PAUSE_SECONDS_MAX
        return self._needs_all or (late >= 0 and may_differ and bool(self._written or self._last_scan.keys))

    async def _run(self) -> None:
        with contextlib.suppress(StorageError):  # a damaged block has stopped the node, which reports it
            await self._run_due_passes()

    async def _run_due_passes(self) -> None:
        if self._needs_all and not await self._catch_up():
            return
        # With `accept_unreadable`, the filtered pass decides nothing, but finds unreadable records sooner.
        needs_findings = not self._has_passed or self._node.options.accept_unreadable
        if self.changes and needs_findings and not self._has_checked_changes:
            await self._read_changed(self.changes)
            self._start_decision()
        if self._is_due():
            await self._read()
            self._start_decision()
        if self.is_done and not self._last_scan.keys:
            self._scanner.save(self._class_fingerprints)

    async def _read_changed(self, changes: ChangedClasses) -> None:
        """Decode only the records affected by changed classes (the filtered pass)."""
        schema = self._schema
        view = View(self._store.data, self._store.time)
        findings = ScanResult(self._scanner)
        await self._run_pass(view, findings, findings.read_changed(view, changes))
        self._checked_schema = schema

    async def _read(self) -> None:
        """Decode the whole store if necessary, or else only the unreadable and newly written records."""
        time = self._node.loop.time
        schema = self._schema
        began = time()
        written = self._written
        self._written = SortedMap()
        self._reads_all = self._needs_all
        self._needs_all = False
        view = View(self._store.data, self._store.time)
        self._revision = self._store.revision
        findings = ScanResult(self._scanner)
        again = findings.read_keys(view, self._last_scan.keys.items(b"", b"\xff"))
        new = findings.read_keys(view, written.items(b"", b"\xff"), all_rows=False)
        if self._reads_all or self._last_scan.truncated or written.size >= WRITTEN_BYTES_MAX:
            steps = findings.read_all(view)
        else:
            steps = chain(again, new)
        await self._run_pass(view, findings, steps)
        self._reads_all = False
        self._checked_schema = schema
        pause = min(PAUSE_FACTOR * (time() - began), PAUSE_SECONDS_MAX)
        self._next_time = time() + pause if findings.keys else 0.0

    async def _run_pass(self, view: View, findings: ScanResult, steps: Iterator[None]) -> None:
        """Run the steps that fill `findings`, then publish and log the result."""
        self._current_scan = findings
        while self._store.data:
            seconds = await self._scheduler.run(Kind.CHECK, partial(self._step, view, steps))
            if seconds < 0:
                break
            await asyncio.sleep(seconds)  # a loop that never sleeps starves the disk thread of the GIL
        self._last_scan = findings
        self._current_scan = ScanResult(self._scanner)
        for each in self.status()["findings"]:
            text = f"{self._node.known_as} cannot read {describe_unreadable(each)}"
            self._log.warning(text, key=("check", each["name"], each["kind"]), on_change=True)

    async def _catch_up(self) -> bool:
        """Wait until the store reaches the leader's current commit index. Return False if Raft stops."""
        raft = self._host.raft
        applied = self._host.applier.in_store
        commit_index = 0 if raft is None else raft.leader_commit
        try:
            while applied.value < commit_index or not self._is_in_term():
                await applied.reached(Index(max(commit_index, applied.value + 1)))
        except CastyError:
            return False
        return True

    def _step(self, view: View, steps: Iterator[None]) -> float:
        """Advance the scan by one scheduler turn. Return the seconds spent, or -1 if the scan is complete.

        The scan takes only one turn per time slice, because a message needs several slices and would be
        delayed in each.
        """
        time = self._node.loop.time
        began = time()
        view.refresh(self._store.data.uncached(), self._store.time)
        for number, _ in enumerate(steps, 1):
            if number == TURN_STEPS or time() >= began + TURN_SECONDS:
                return time() - began
        return -1

    # ------------------------------------------------------------------------------------------- readiness

    @property
    def _has_checked_changes(self) -> bool:
        return self._checked_schema is self._host.schemas.here

    @property
    def _is_ready_unchecked(self) -> bool:
        """Whether `accept_unreadable` has made this member ready before it has checked its changed classes."""
        may_have_changed = self.changes is None or bool(self.changes)
        is_accepted = self._has_passed and self._node.options.accept_unreadable
        return is_accepted and may_have_changed and not self._has_checked_changes

    def _start_decision(self) -> None:
        """Decide whether this member is ready, in a separate task that need not wait for the full scan."""
        is_idle = self._decision is None or self._decision.done()
        if is_idle and not self._has_passed and self._has_checked_changes:
            self._decision = self._node.create_task(self._decide(), eager=True)

    async def _decide(self) -> None:
        schema = self._schema
        not_ready_reason, self._awaits_peer = await self._judge()
        if schema is not self._host.schemas.here:
            return  # the program has declared more in the meantime
        self._set_not_ready_reason(not_ready_reason)
        self._has_passed = not not_ready_reason
        if self._has_passed:
            self._scanner.save(self._class_fingerprints)

    async def _judge(self) -> tuple[str, bool]:
        """Return the reason why this member cannot become ready, and whether that decision is provisional.

        Unreadable records prevent readiness only if another member can read them. Otherwise the reason is
        empty.
        """
        # Another pass may replace the findings while a question is in flight.
        keys = self._last_scan.keys
        truncated = self._last_scan.truncated
        listed = self.status()["findings"]
        provisional = ""
        connected = self._others.intersection(self._host.health.connected)
        for server in sorted(each for each in connected if not self._runs_same_version(each)):
            ref = self._remote.ref(server.node_id, ACTOR)
            unjudged = set(truncated)
            for items in batched(keys.items(b"", b"\xff"), ASKED_KEYS):
                try:
                    question = {"op": "reads", "keys": [key for key, _ in items]}
                    answer = checked(await ref.ask(question, timeout=ASK_SECONDS))
                except (ActorNotFoundError, SerializationError):
                    break  # the peer is another implementation, without this operation
                except CastyError as error:
                    return (
                        f"it cannot read all of the store, and {server.node_id} does not answer: {error}",
                        False,
                    )
                reason = f"it cannot read all of the store, and {server.node_id}"
                if answer.get("reads"):
                    return f"{reason} can: {describe_unreadable(listed[0])}", False
                if answer.get("reads") is not False:
                    provisional = f"{reason} has not finished its check: {describe_unreadable(listed[0])}"
                    break
                if unjudged:
                    unjudged -= self._labels_of(key for key, _ in items)
            else:
                if unjudged:  # the whole sample was deleted, so the answers say nothing about the rest
                    provisional = provisional or _CHECKING
        return provisional, bool(provisional)

    def _labels_of(self, keys: Iterable[bytes]) -> set[tuple[str, str]]:
        """Return the actor type and kind of each record among `keys` that still exists."""
        subjects = (self._scanner.subject(self._store.data, key) for key in keys)
        return {(each.name, each.kind) for each in subjects if each is not None}

    @property
    def _has_new_version(self) -> bool:
        return bool(self._registry.classes) and self._host.schemas.here is not self._schema

    @property
    def is_done(self) -> bool:
        """Whether this member has checked its whole store against the currently declared classes."""
        return not (self._needs_all or self._reads_all or self._has_new_version)

    def reads(self, keys: Iterable[bytes]) -> bool | None:
        """Return whether this member can decode any of `keys`, or None if its check is still running."""
        if not self.is_done:
            return None
        unknown = [self._last_scan.keys, self._written]
        known = (key for key in keys if key[:1] in KINDS and all(each.get(key) is None for each in unknown))
        return self._schema is not None and bool(self._labels_of(known) - self._last_scan.truncated)

    def status(self) -> dict[str, Any]:
        """Return the "check" section of the node's status."""
        classes = self._registry.classes
        found = self._last_scan
        if self._is_ready_unchecked and not found.failed:
            found = self._current_scan
        findings = [
            {
                "name": name,
                "class": classes[name].kind.__qualname__ if name in classes else None,
                "kind": kind,
                "count": count,
                "example": found.examples[name, kind][0],
            }
            for (name, kind), count in islice(sorted(found.failed.items()), LISTED_MAX)
        ]
        return {
            "is_done": self.is_done,
            "read": 0 if self.is_done else self._current_scan.read.total(),
            "percent": 100 if self.is_done else self._current_scan.percent,
            "unreadable": found.failed.total(),
            "findings": findings,
            "is_ready": not self.not_ready_reason and (self._has_passed or not self._has_new_version),
            "awaits_peer": self._awaits_peer,
            "is_ready_unchecked": self._is_ready_unchecked,
        }


def describe_unreadable(finding: dict[str, Any]) -> str:
    """Describe a group of unreadable records, for example "2 of the actors of 'order' (Order): ..."."""
    of = repr(finding["name"])
    if finding["class"]:
        of += f" ({finding['class']})"
    return f"{finding['count']:,} of the {finding['kind']} of {of}: {finding['example']}"


def app_fingerprint_of(schema: bytes, classes: Iterable[Any]) -> int | None:
    """Hash Casty's version, the schema, and the source files of `classes` and their bases into a fingerprint.

    Other modules, settings and constructor arguments are not covered. Return None if a class was created
    dynamically or its file is missing, because the source then does not identify it.
    """
    digest = hashlib.blake2b(__version__.encode() + schema, digest_size=8)
    files = dict[str, None]()
    for cls in classes:
        module = sys.modules.get(cls.__module__)
        if getattr(module, cls.__qualname__.partition(".")[0], None) is None or "<" in cls.__qualname__:
            return None
        digest.update(wire_name(cls).encode())
        files[getattr(module, "__file__", None) or ""] = None
        bases = (getattr(sys.modules.get(base.__module__), "__file__", None) for base in cls.__mro__[1:])
        files |= dict.fromkeys(filter(None, bases))
    try:
        for file in files:
            digest.update(Path(file).read_bytes())
    except OSError:
        return None
    return int.from_bytes(digest.digest()) >> 2 | 1 << 62
