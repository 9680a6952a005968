"""Runs a leader's background work on its archive: checking the current chain, and removing expired ones."""

import asyncio

from casty.archive.chains import Chain
from casty.archive.decisions import Position
from casty.archive.expiry import Expiry
from casty.archive.failures import describe_error
from casty.archive.integrity import ChainChecker
from casty.archive.object_storage import ColdStorageError
from casty.archive.schedule import Schedule
from casty.archive.writer import ChainWriter
from casty.base.limited_logger import LimitedLogger
from casty.base.logs import logger_of
from casty.errors import UnusableStorageError
from casty.node.node import Node
from casty.replicated.admin.erasure import ErasureWatermark
from casty.replicated.store.clock import LogClock
from casty.replicated.store.state_machine import Store

logger = logger_of(__name__)


class Upkeep:
    """Checks the leader's chain and removes expired ones, in tasks whose failure does not stop archiving."""

    def __init__(
        self,
        node: Node,
        store: Store,
        clock: LogClock,
        *,
        writer: ChainWriter,
        checker: ChainChecker,
        expiry: Expiry,
        schedule: Schedule,
    ) -> None:
        self._node = node
        self._store = store
        self._clock = clock
        self._writer = writer
        self._checker = checker
        self._expiry = expiry
        self._schedule = schedule
        self._log = LimitedLogger(logger, node.log_limiter)
        self._expiry_task: asyncio.Task[None] | None = None
        self._check_task: asyncio.Task[None] | None = None
        self._has_check_failed = False

    @property
    def is_erasing(self) -> bool:
        """Whether erased data remains in the newest backups, which expire only once newer ones exist."""
        return self._expiry.is_erasing

    def has_write(self, position: Position) -> bool | None:
        """Return whether a chain's log up to `position` may change data, or None until the check has told."""
        has_write = self._checker.has_write(position)
        if has_write is None and self._has_check_failed:
            return True  # a needless backup does no harm
        return has_write

    def start(self, current: Position) -> None:
        """Start the tasks that are not running, for the chain that the leader extends from `current`."""
        if self._expiry_task is None or self._expiry_task.done():
            self._expiry_task = self._node.create_task(self._expire(current.chain))
        if self._check_task is None or self._check_task.done():
            self._check_task = self._node.create_task(self._check_chain(current))

    async def drain(self) -> None:
        """Wait until the removal of expired chains has finished."""
        if self._expiry_task is not None:
            await asyncio.wait([self._expiry_task])

    def abort(self) -> None:
        for task in (self._expiry_task, self._check_task):
            if task is not None:
                task.cancel()

    async def _check_chain(self, position: Position) -> None:
        """Check the archived log that ends at `position` for missing or damaged files, and log any problem.

        Damage makes the leader stop extending that log and upload a new backup. An outage of the bucket does
        not.
        """
        try:
            await self._checker.check(position)
        except (UnusableStorageError, FileNotFoundError, ColdStorageError) as error:
            text = f"a chain in the archive cannot be restored to its end: {describe_error(error)}"
            self._log.error(f"{text}; the leader will begin a new chain", key=("archive check",))
            self._writer.abandon(position.chain)
            self._schedule.request_listing()
        except OSError as error:
            self._has_check_failed = True
            text = f"cannot check the archive's chain {position.chain.name}: {describe_error(error)}"
            self._log.warning(f"{text}; archiving continues", key=("archive check",))
        else:
            self._has_check_failed = False

    async def _expire(self, current: Chain) -> None:
        try:
            erasure = ErasureWatermark.find(self._store.data)
            await self._expiry.run(current, self._clock.now(), None if erasure is None else erasure.clean_index)
        except Exception as error:  # the credentials may forbid deleting, on purpose
            text = (
                f"cannot remove expired chains from the archive: {describe_error(error)}; archiving continues"
            )
            self._log.warning(text, key=("archive expiry",))
