"""Stops a new cluster from starting if its backup archive already holds another cluster's data (ACTOR-130).

A node whose disk was lost looks exactly like a new one, and would serve an empty application. Only the archive
can tell them apart. So a cluster forms only if its archive is readable, empty and accepts a write. A restored
cluster starts for the first time only if no other cluster owns the archive. Restarting and joining never wait
for the archive.
"""

import asyncio
from typing import Final

from casty.archive.bucket import open_bucket
from casty.archive.calls import BucketCalls
from casty.archive.ownership import NotOwnerError, Ownership
from casty.archive.probe import BucketProbe
from casty.archive.records import OwnerRecords
from casty.base import platform
from casty.base.disk import Disk
from casty.base.limited_logger import LimitedLogger
from casty.base.logs import logger_of
from casty.base.shell import shell_word
from casty.base.text import printable
from casty.errors import UnusableStorageError
from casty.raft.events import FormationAllowed
from casty.raft.membership import MembershipState
from casty.raft.node import Raft
from casty.raft.types import NodeId
from casty.raft_host.host import RaftHost

logger = logger_of(__name__)

ANSWER_SECONDS: Final = 10.0
"""How long a check waits for the archive to answer."""

RETRY_SECONDS: Final = 5.0
"""How long a member that may not form a cluster waits before it reads the archive again."""

_POLL_SECONDS: Final = 0.1
"""How often a new member checks whether it has discovered all founding members."""


class StartupCheck:
    """Keeps a new or restored cluster from starting if its archive holds another cluster's data.

    A starting member calls `before_open`, `after_open` and `start` in that order.
    """

    def __init__(self, host: RaftHost, url: str) -> None:
        self._host = host
        self._node = host.node
        self._url = url
        self._bucket = open_bucket(url)
        self._calls = BucketCalls()
        self._log = LimitedLogger(logger, host.node.log_limiter)
        self._has_seen_empty_archive = False

    async def before_open(self, default_node_id: NodeId) -> None:
        """Before its storage is created, check that a new single-node cluster has an empty archive.

        Checking this early means that a refusal leaves the data directory untouched.

        Raises:
            UnusableStorageError: The node would form a new cluster, but the archive is not known to be empty
                and writable.
        """
        if self._is_single_node and self._has_no_files():
            await self._require_empty_archive(self._node.options.node_id or default_node_id)

    async def after_open(self) -> None:
        """Once its storage is open, check that the archive allows a new or just restored member to start.

        Call this before Raft starts. A restored member may start if the archive cannot be read.

        Raises:
            UnusableStorageError: The node would form a new single-node cluster, but the archive is not known to
                be empty and writable. Or the node was just restored, and another cluster owns the archive.
        """
        raft = self._raft()
        if raft.membership_state is MembershipState.FRESH:
            if self._is_single_node and not self._has_seen_empty_archive:
                await self._require_empty_archive(raft.me.node_id)
        elif _is_newly_restored(raft):
            await self._require_ownership(raft)

    def start(self) -> None:
        """Keep a new member from forming a cluster until a background task has found the archive empty.

        The member can still join an existing cluster. Call this before Raft starts.
        """
        raft = self._raft()
        if raft.membership_state is MembershipState.FRESH and not self._has_seen_empty_archive:
            self._host.loop.post(FormationAllowed(is_allowed=False))
            self._node.create_task(self._allow_formation_when_empty(raft))

    def _raft(self) -> Raft:
        assert self._host.raft is not None, "only members have an archive"
        return self._host.raft

    @property
    def _is_single_node(self) -> bool:
        """Whether the node would form a cluster alone: it expects one member, and knows no node to join."""
        options = self._node.options
        return options.raft.expected_size == 1 and not options.seeds

    def _has_no_files(self) -> bool:
        directory = self._node.options.directory
        if directory is None:
            return True
        disk = platform.current().disk or Disk()
        try:
            return set(disk.names(directory)) <= {"lost+found"}
        except FileNotFoundError:
            return True
        except OSError:
            return False  # opening the storage reports this better

    async def _allow_formation_when_empty(self, raft: Raft) -> None:
        while raft.membership_state is MembershipState.FRESH:
            # A member that is about to join a running cluster must not advise a restore.
            if not raft.is_formation_held:
                await asyncio.sleep(_POLL_SECONDS)
                continue
            try:
                await self._require_empty_archive(raft.me.node_id)
            except UnusableStorageError as refusal:
                if raft.is_formation_held:
                    self._log.error(f"{self._node.known_as}: {refusal}", key=("archive", "formation"))
                await asyncio.sleep(RETRY_SECONDS)
            else:
                self._host.loop.post(FormationAllowed(is_allowed=True))
                return

    async def _require_empty_archive(self, node_id: str) -> None:
        try:
            async with asyncio.timeout(ANSWER_SECONDS):
                listing = await self._calls.run(OwnerRecords(self._bucket).list_archive)
        except OSError as error:
            # The disk and the archive's mount can vanish together, so an unreadable archive counts as occupied.
            raise UnusableStorageError(
                f"refusing to create a new, empty cluster, because its archive {self._url} cannot be read and "
                f"may hold the data of a lost disk: {_cause_of(error)}"
            ) from error
        if not listing.is_empty:
            raise UnusableStorageError(self._describe_occupied_archive(node_id))
        # This comes last, so that a cluster which is refused writes nothing to another's archive.
        await self._require_writable_archive()
        self._has_seen_empty_archive = True

    async def _require_writable_archive(self) -> None:
        try:
            async with asyncio.timeout(ANSWER_SECONDS):
                await BucketProbe(self._bucket, self._calls, self._log).run_once()
        except OSError as error:
            raise UnusableStorageError(
                f"refusing to create a new cluster, because it could not store backups in its archive "
                f"{self._url}: {_cause_of(error)}"
            ) from error

    def _describe_occupied_archive(self, node_id: str) -> str:
        directory = str(self._node.options.directory or "DIRECTORY")
        command = (
            f"casty restore {shell_word(self._url)} {shell_word(directory)} --node-id {node_id} --take-over"
        )
        steps = "run" if self._is_single_node else "stop the members and, on just one of them, run"
        # A staging copy sees the same error as production, so the warning must come before the command.
        return (
            f"refusing to create a new, empty cluster, because its archive {self._url} already holds a "
            "cluster's data. If this is a test, a staging copy or a new application, do not take the archive "
            "over, because that stops production's backups: remove the `archive` option here, or name another "
            "archive. Do not take it over either if that cluster or its data still exists: correct the data "
            "directory's path or mount, or join the cluster with `join_only`. "
            "A restored cluster starts with its timers and jobs paused, unless you add --resume. "
            f"Only if this is production and all its disks are lost, {steps}: {command}"
        )

    async def _require_ownership(self, raft: Raft) -> None:
        ownership = Ownership(self._host, raft, self._bucket, self._calls, self._url)
        try:
            async with asyncio.timeout(ANSWER_SECONDS):
                await ownership.verify()
        except NotOwnerError as error:
            raise UnusableStorageError(
                f"refusing to start a restored or recovered cluster without backups: {error}"
            ) from None
        except OSError:
            return  # the node has its data, and the archiver repeats the check before every upload


def _cause_of(error: OSError) -> str:
    return printable(error.strerror or str(error) or f"no answer in {ANSWER_SECONDS:g} seconds")


def _is_newly_restored(raft: Raft) -> bool:
    """Return whether `casty restore` or `casty recover` created this server, and it has never run."""
    configuration = raft.configuration
    if configuration is None or not configuration.ancestors:
        return False
    is_only_server = configuration.servers == frozenset({raft.me}) and raft.origin == (raft.me,)
    return is_only_server and raft.status().voted_for is None  # its first step is to vote for itself
