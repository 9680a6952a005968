"""Brings the archive up to date during a graceful shutdown, within a time limit (ACTOR-124).

The flush has two stages. While Raft still runs, a leader can begin a chain and remove expired ones. Once Raft
has stopped, the commit index is final, and a member that has led uploads the entries that remain.
"""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from typing import Final

from casty.archive.decisions import Verdict
from casty.archive.failures import Failures, describe_error
from casty.archive.next_chain import NextChain
from casty.archive.outages import TransientError
from casty.archive.ownership import NotOwnerError, Ownership
from casty.archive.probe import BucketProbe
from casty.archive.schedule import POLL_SECONDS, Schedule
from casty.archive.upkeep import Upkeep
from casty.archive.uploader import ChainUploader
from casty.archive.writer import ChainWriter
from casty.base.logs import logger_of
from casty.node.node import Node
from casty.raft.node import Raft
from casty.raft.types import Index

logger = logger_of(__name__)

STOP_BACKUP_SECONDS: Final = 10.0
"""How long a graceful shutdown waits for a new chain's backup, and for the removal of expired chains."""
STOP_SEGMENTS_SECONDS: Final = 5.0
"""How long a graceful shutdown waits for one attempt to upload the last segments.

Retries may also use what is left of `STOP_BACKUP_SECONDS`.
"""

type Step = Callable[[], Awaitable[bool]]
"""Does the archiving work that is due, and returns whether it succeeded."""


class ShutdownFlush:
    """Uploads what a stopping member has not archived yet, and logs an error if it cannot."""

    def __init__(
        self,
        node: Node,
        raft: Raft,
        *,
        uploader: ChainUploader,
        probe: BucketProbe,
        writer: ChainWriter,
        ownership: Ownership,
        next_chain: NextChain,
        upkeep: Upkeep,
        schedule: Schedule,
        failures: Failures,
    ) -> None:
        self._node = node
        self._raft = raft
        self._uploader = uploader
        self._probe = probe
        self._writer = writer
        self._ownership = ownership
        self._next = next_chain
        self._upkeep = upkeep
        self._schedule = schedule
        self._failures = failures
        self._seconds_used = 0.0
        """How much of `STOP_BACKUP_SECONDS` has been spent in `complete_chain`."""

    async def complete_chain(self, step: Step, lock: asyncio.Lock) -> None:
        """Run `step` while holding `lock`, until the log and any due backup are uploaded or the time is up."""
        self._schedule.on_shutdown()
        began = self._node.loop.time()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(STOP_BACKUP_SECONDS - self._seconds_used):
                try:
                    async with lock:
                        await self._write_chain_now(step)
                finally:
                    self._seconds_used += self._node.loop.time() - began

    async def _write_chain_now(self, step: Step) -> None:
        for _ in range(2):  # the first round may only find out that the chain has a gap
            self._schedule.request_segment()
            if not await step():
                return
            await self._next.drain()
        await step()
        # Otherwise, a program that always runs briefly would never remove or displace a chain.
        await self._upkeep.drain()
        if self._upkeep.is_erasing and await step():
            await self._next.drain()

    async def upload_last_segments(self) -> None:
        """Upload the entries up to the final commit index. A failure is logged, rather than raised."""
        try:
            await self._retry_last_segments()
        except TimeoutError:
            self._report_unarchived(f"no answer in {STOP_SEGMENTS_SECONDS:g} seconds")
        except NotOwnerError as error:
            self._uploader.on_refusal(error)
            self._report_unarchived("it may not write there")
        except Exception as error:
            self._report_unarchived(describe_error(error))

    async def _retry_last_segments(self) -> None:
        """Upload the remaining entries, and retry after transient errors while the shutdown has time left."""
        seconds_left = STOP_BACKUP_SECONDS + STOP_SEGMENTS_SECONDS - self._seconds_used
        outage: TransientError | None = None
        try:
            async with asyncio.timeout(max(seconds_left, STOP_SEGMENTS_SECONDS)):
                while True:
                    try:
                        async with asyncio.timeout(STOP_SEGMENTS_SECONDS):
                            await self._write_last_segments()
                        return
                    except TransientError as error:
                        outage = error
                    await asyncio.sleep(POLL_SECONDS)
        except TimeoutError:
            if outage is not None:
                raise outage from None  # the timeout would hide the cause
            raise

    async def _write_last_segments(self) -> None:
        commit = self._raft.commit_index

        async def commit_index() -> Index:
            return commit

        await self._probe.run_once()
        listing = await self._ownership.verify()
        if self._next.position is not None:  # its cancelled upload may still finish
            await self._writer.extend(self._next.position, commit, commit_index)
        found = await self._writer.compare_heads(listing, commit_index, self._uploader.current)
        positions = [head.position for head in found.heads.values() if head.position is not None]
        if positions:
            position, verdict = await self._writer.extend(max(positions), commit, commit_index)
            verdicts = [verdict]
        else:
            position = None
            verdicts = list(found.verdicts.values())
        # Without a read index, DIFFERENT usually means that a successor has already archived more.
        has_successor = Verdict.DIFFERENT in verdicts and self._failures.refusal is None
        if position is None and not has_successor:
            self._report_unarchived("it has no chain that this member can continue")

    def _report_unarchived(self, reason: str) -> None:
        logger.error(
            "%s is stopping, and its last changes may not be in the archive: %s; keep its data directory",
            self._node.known_as,
            reason,
        )
