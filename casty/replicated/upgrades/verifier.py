"""Decodes the part of the store that this member's code is not yet known to read (ACTOR-96, spec CHECK-1).

There are two kinds of work, and a `Checkpoint` carries both across restarts.

- A *round* brings the check up to date. It decodes what other versions have written since the last verified
  revision, and retries the unreadable records, so that a repair is noticed. The first round of a new version
  also decodes the records that its changed classes affect (the *filtered pass*). If all members run one
  version, a round has nothing to do.
- The *complete pass* decodes every record, once for each version of the application. It pauses for rounds.

The store is *verified* once a round has finished and some version has made a complete pass. The pass of a
later version finds only what the class fingerprints cannot see, so readiness does not wait for it.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Generator, Iterator
from functools import partial
from itertools import chain
from typing import Final

from casty.errors import CastyError, StorageError
from casty.log.host import RaftHost
from casty.node.node import Node
from casty.raft.types import Index
from casty.replicated.scheduling.scheduler import TURN_SECONDS, TURN_STEPS, Kind, Scheduler
from casty.replicated.store.keys import DEAD, OUTBOX
from casty.replicated.store.pending import View
from casty.replicated.store.state_machine import Store, Writes
from casty.replicated.upgrades.checkpoint import (
    FINISHED,
    NOT_STARTED,
    TERM_BYTES,
    Checkpoint,
    Round,
    UncheckedWrites,
    with_position,
)
from casty.replicated.upgrades.fingerprints import ChangedClasses, Fingerprints
from casty.replicated.upgrades.scanner import KINDS, ScanResult, StoreScanner

PAUSE_FACTOR: Final = 10
PAUSE_SECONDS_MAX: Final = 60.0
"""Unreadable records are retried after `PAUSE_FACTOR` times the last round's duration, up to this limit."""

THROTTLE_FACTOR: Final = 12
"""Under traffic, a background pass sleeps this many times as long as it works.

Waking up costs time too, so a factor of nine would take more than a tenth of a core.
"""

QUIET_SECONDS: Final = 1.0
"""A member has no traffic if it has neither served a request nor applied a batch for this long."""

SAVE_SECONDS: Final = 1.0
"""How often a complete pass saves its position, and lets a round run."""


class StoreVerifier:
    """Runs the rounds and complete passes of one member, and saves their results.

    Args:
        leader_runs_our_version: Returns None while the leader has not reported its version.
        on_progress: Called when the member has caught up, and after each round and complete pass.
    """

    def __init__(
        self,
        node: Node,
        host: RaftHost,
        store: Store,
        scheduler: Scheduler,
        scanner: StoreScanner,
        leader_runs_our_version: Callable[[], bool | None],
        on_progress: Callable[[], None],
    ) -> None:
        self.findings = ScanResult(scanner)
        """The unreadable records. Unless `has_own_findings`, they are those of the previous version."""
        self.current_scan: ScanResult | None = None
        """The round in progress, if it searches the whole store."""
        self.changes: ChangedClasses | None = None
        """What has changed since the last checkpoint; None if there is no checkpoint."""
        self.caught_up_index: Index | None = None
        """The log index at which this version caught up with a leader."""
        self.caught_up_time = 0.0
        """The event loop's time at that moment."""
        self.has_checked_changes = False
        """Whether this version has finished its first round."""
        self._node = node
        self._host = host
        self._store = store
        self._scheduler = scheduler
        self._scanner = scanner
        self._leader_runs_our_version = leader_runs_our_version
        self._on_progress = on_progress
        self._app_fingerprint: int | None = None
        self._fingerprints: Fingerprints | None = None
        self._checkpoint: Checkpoint | None = None
        self._is_same_version = False
        """Whether the checkpoint that this version started from is its own."""
        self._is_covered = False
        self._passes: dict[int, bytes] = {}
        self._complete_pass: tuple[View, Generator[None]] | None = None
        self._unchecked = UncheckedWrites()
        self._round: Round | None = None
        self._checked_index = Index(0)
        """The log index at which the last finished round began."""
        self._checked_revision = b""
        self._retry_time = 0.0
        self._leader_term: tuple[int, bytes] | None = None
        """The last Raft term in which a batch was written, and the revision prefix of its leader."""
        self._task: asyncio.Task[None] | None = None
        self._seen_revision = b""
        self._last_write_time = 0.0
        store.subscribe(self._on_writes)

    # ----------------------------------------------------------------------------------------------- results

    @property
    def has_own_findings(self) -> bool:
        """Whether `findings` describes this version of the application."""
        return self.has_checked_changes or self._is_same_version

    @property
    def is_verified(self) -> bool:
        """Whether every record that existed when this version caught up is known to be readable or not."""
        return self.has_checked_changes and self._is_covered

    @property
    def is_up_to_date(self) -> bool:
        """Whether the store is verified and needs no search, so `is_unchecked` knows every unchecked key."""
        is_searching = self.current_scan is not None or self._unchecked.needs_search
        return self.is_verified and not is_searching

    @property
    def is_done(self) -> bool:
        """Whether the check is up to date, and this version has made its complete pass."""
        return self.is_up_to_date and self.findings.position == FINISHED

    def verified_index(self) -> Index | None:
        """Return the log index up to which every record is known to be readable, if there is one (CHECK-2)."""
        if not self.is_verified or self.findings.failed:
            return None
        if self._unchecked or self._round is not None:
            return self._checked_index
        return self._host.applier.in_store.value

    def is_unchecked(self, key: bytes) -> bool:
        """Return whether another version has written `key` since this member last decoded it."""
        if self._round is not None and any(keys.get(key) is not None for keys in self._round.keys):
            return True
        return key in self._unchecked

    # ---------------------------------------------------------------------------------- versions and writes

    def use_version(self, app_fingerprint: int | None, fingerprints: Fingerprints) -> None:
        """Start checking for this version of the application, continuing from the last checkpoint."""
        if self._fingerprints is None:
            self._load()
        if self._task is not None:
            self._task.cancel()
            self._task = None
        if self._round is not None:
            self._unchecked.abandon_round(self._round)
            self._round = None
        self._app_fingerprint = app_fingerprint
        self._fingerprints = fingerprints
        self.current_scan = None
        self.caught_up_index = None
        self.has_checked_changes = False
        self._move_complete_pass(self._passes.get(app_fingerprint or 0, NOT_STARTED))
        self._unchecked.distrust(self._unchecked.verified)
        previous = self._checkpoint
        if previous is not None:
            self.changes = fingerprints.changes_since(previous.fingerprints)
            is_known = app_fingerprint is not None and app_fingerprint == previous.app_fingerprint
            self._is_same_version = is_known and not self.changes

    def _load(self) -> None:
        saved = self._scanner.saved
        if saved is not None and saved.storage_id == self._storage_id:
            self._checkpoint = saved
            self._is_covered = saved.is_covered
            self._passes = saved.passes
            self._unchecked.verified = saved.revision
            self.findings.load(saved.findings)

    @property
    def _storage_id(self) -> bytes:
        return self._node.server.store_id  # a round may finish during a shutdown, after Raft has stopped

    def _save(self) -> None:
        assert self._fingerprints is not None, "a round has run"
        self._passes = with_position(self._passes, self._app_fingerprint, self.findings.position)
        self._checkpoint = Checkpoint(
            self._storage_id,
            self._app_fingerprint,
            self._fingerprints,
            self._unchecked.verified,
            self._is_covered,
            self._passes,
            self.findings.export(),
        )
        # A version that stops a deploy is usually rolled back, and the old one then wants its own checkpoint.
        if self._host.health.is_ready or not self.findings.failed:
            self.save_checkpoint()

    def save_checkpoint(self) -> None:
        """Save the latest checkpoint, which a member withholds while unreadable records keep it unready."""
        if self._checkpoint is not None:
            self._scanner.save(self._checkpoint)

    def _on_writes(self, writes: Writes | None) -> None:
        revision = self._store.revision
        if writes is None or self._fingerprints is None:
            self._unchecked.add_unknown(revision)
            return
        if self.findings.failed:
            # Any leader can turn an unreadable timer or job into a message without decoding it.
            self._unchecked.recheck(key for key in _written_keys(writes) if key.startswith((OUTBOX, DEAD)))
        if revision[:TERM_BYTES] == self._unchecked.trusted_term:
            return
        raft = self._host.raft
        if raft is not None and self._is_in_term():
            self._leader_term = raft.term, revision[:TERM_BYTES]
            self._follow_leader()
        if self._unchecked.can_advance(revision):
            self._node.loop.call_soon(self.tick)  # a short-lived program may exit before the next tick
        if not self._unchecked.is_checked(revision):
            self._unchecked.add(revision, _written_keys(writes))

    def recheck(self, key: bytes) -> None:
        """Check `key` in the next round, since a worker on another version may have produced its value."""
        self._unchecked.recheck([key])

    def _follow_leader(self) -> None:
        """Trust the leader's writes if it runs this version, and stop trusting them if it does not."""
        raft = self._host.raft
        is_same = self._leader_runs_our_version()
        if raft is None or is_same is None:
            return
        if is_same and self._leader_term is not None and self._leader_term[0] == raft.term:
            self._unchecked.trust(self._leader_term[1])
        elif not is_same and self.caught_up_index is not None:
            self._unchecked.distrust(self._store.revision)

    def _is_in_term(self) -> bool:
        """Return whether all log entries from earlier terms have been applied to the store."""
        raft = self._host.raft
        return raft is not None and raft.log.term_at(self._host.applier.in_store.value) == raft.term

    # ---------------------------------------------------------------------------------------------- the work

    def tick(self) -> None:
        """Start the work that is due. Safe to call at any time."""
        raft = self._host.raft
        if raft is None or raft.leader is None or self._fingerprints is None:
            return
        self._follow_leader()
        if self.caught_up_index is None and not raft.knows_leader_commit:
            return  # it would stop at the snapshot, and become ready without checking the entries after it
        is_idle = self._task is None or self._task.done()
        if is_idle and (self.caught_up_index is None or self._is_round_due() or self._is_pass_due()):
            self._task = self._node.create_task(self._run())

    def _is_round_due(self) -> bool:
        if self._unchecked and self._leader_runs_our_version() is None:
            return False  # the leader's next report may show that its writes need no checking
        if not self.has_checked_changes or self._unchecked.needs_search:
            return True
        late = self._node.loop.time() - self._retry_time
        if late < 0:
            return False
        if self._unchecked or self._unchecked.can_advance(self._store.revision):
            return True
        # An unchanged store is retried too, in case the application has registered the missing type since.
        may_differ = self._store.revision != self._checked_revision or late >= PAUSE_SECONDS_MAX
        return may_differ and bool(self.findings.failed)

    def _is_pass_due(self) -> bool:
        return self.has_checked_changes and self.findings.position != FINISHED

    async def _run(self) -> None:
        with contextlib.suppress(StorageError):  # a damaged block has stopped the node, which reports it
            if self.caught_up_index is None and not await self._catch_up():
                return
            while True:
                if self._is_round_due():
                    await self._run_round()
                if not self._is_pass_due():
                    return
                await self._continue_complete_pass()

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
        self.caught_up_index = applied.value
        self.caught_up_time = self._node.loop.time()
        if self._checkpoint is None:
            self._unchecked.skip_to(self._store.revision)
        elif not self._is_same_version:
            self._unchecked.distrust(self._store.revision)
        self._follow_leader()
        self._on_progress()
        return True

    async def _run_round(self) -> None:
        began = self._node.loop.time()
        index = self._host.applier.in_store.value
        work = self._unchecked.begin_round(self._store.revision)
        view = View(self._store.data, self._store.time)
        found = ScanResult(self._scanner)
        searches: list[Iterator[None]] = []
        if self.changes and not self.has_checked_changes:
            searches.append(found.read_changed(view, self.changes))
        if work.search_since is not None:
            searches.append(found.read_written(view, work.search_since))

        self._round = work
        if searches:
            self.current_scan = found
        if self.findings.failed:
            await self._run_steps(view, found.read_keys(view, self.findings.keys.items(b"", b"\xff")))
        if searches:
            await self._run_steps(view, chain(*searches), is_background=True)
        if work.keys:
            await self._run_steps(view, found.read_keys(view, work.items(), all_rows=False))
        self._round = None
        self.current_scan = None

        if not self.findings.replace_with(found):
            self._restart_complete_pass()
        self._unchecked.finish_round(work)
        self._checked_index = index
        self._checked_revision = work.revision
        self.has_checked_changes = True
        now = self._node.loop.time()
        pause = min(PAUSE_FACTOR * (now - began), PAUSE_SECONDS_MAX)
        self._retry_time = now + pause if self.findings.failed else 0.0
        self._save()
        self._on_progress()

    def _restart_complete_pass(self) -> None:
        """Forget every complete pass, to find the unreadable records whose keys were too many to keep."""
        self._is_covered = False
        self._passes = {}
        self._move_complete_pass(NOT_STARTED)

    def _move_complete_pass(self, position: bytes) -> None:
        if self._complete_pass is not None:
            self._complete_pass[1].close()  # the scheduler may still hold one of its steps
            self._complete_pass = None
        self.findings.position = position

    async def _continue_complete_pass(self) -> None:
        """Run the complete pass for `SAVE_SECONDS`, and save its position."""
        if self._complete_pass is None:
            view = View(self._store.data, self._store.time)
            self._complete_pass = view, self.findings.read_all(view, after=self.findings.position)
        view, steps = self._complete_pass
        end = self._node.loop.time() + SAVE_SECONDS
        if not await self._run_steps(view, steps, is_background=True, until=end):
            self._save()
            return
        self._move_complete_pass(FINISHED)
        self._is_covered = True
        self._save()
        self._on_progress()

    async def _run_steps(
        self, view: View, steps: Iterator[None], *, is_background: bool = False, until: float | None = None
    ) -> bool:
        """Run a scan. Return True when it has finished, or False if the time `until` comes first."""
        while self._store.data:
            if until is not None and self._node.loop.time() >= until:
                return False
            seconds = await self._scheduler.run(Kind.CHECK, partial(self._step, view, steps))
            if seconds < 0:
                break
            delays_readiness = not self._host.health.is_ready and not self.is_verified
            if is_background and not delays_readiness and self._has_traffic():
                seconds *= THROTTLE_FACTOR
            await asyncio.sleep(seconds)  # a loop that never sleeps starves the disk thread of the GIL
        return True

    def _has_traffic(self) -> bool:
        now = self._node.loop.time()
        if self._store.revision != self._seen_revision:
            self._seen_revision = self._store.revision
            self._last_write_time = now
        return now < max(self._last_write_time, self._scheduler.last_traffic_time) + QUIET_SECONDS

    def _step(self, view: View, steps: Iterator[None]) -> float:
        """Advance a scan by one scheduler turn. Return the seconds spent, or -1 if the scan is complete.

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


def _written_keys(writes: Writes) -> Iterator[bytes]:
    """Yield the keys of the records that a batch stores, and that contain values of the application."""
    return (key for key, value in writes.keys.items() if value is not None and key[:1] in KINDS)
