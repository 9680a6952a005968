"""`casty restore`, `recover`, and the verbs of `casty backup` that need no running cluster."""

import argparse
import os
import stat
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import NamedTuple

from casty.archive.bucket import open_bucket
from casty.archive.coverage import Target
from casty.archive.outages import ReadRetrier
from casty.archive.records import OwnerRecords
from casty.archive.restore import restore
from casty.base import native
from casty.base.disk import Disk
from casty.base.platform import absolute
from casty.cli.admin.archives import (
    describe_position,
    explain_read_errors,
    list_chains,
    parse_target,
    take_over_archive,
    verify_chains,
)
from casty.cli.admin.convert import convert_backup, convert_directory
from casty.cli.admin.interrupts import interrupt_on_sigterm
from casty.cli.admin.new_directory import (
    HasDataError,
    change_owner,
    complete_killed_restore,
    files_in,
    new_data_directory,
)
from casty.cli.admin.progress import ProgressLine
from casty.cli.admin.verify import verify
from casty.cli.exit_status import EXIT_CONFIG, EXIT_REFUSED, EXIT_USAGE
from casty.cli.output import say, warn
from casty.errors import UnusableStorageError
from casty.node.options import checked_node_id
from casty.raft.types import Entry, EntryKind, Index, NodeId, Snapshot, base_after
from casty.raft_host.apply.snapshot_format import Read, read_chunks, read_supported_contents
from casty.raft_host.disk.restore import begin_new_cluster
from casty.replicated.store.pauses import batch_of_restore
from casty.replicated.store.state_machine import head_of
from casty.storage import snapshots
from casty.storage.files import FileStorage
from casty.storage.recovery import check_format
from casty.storage.refusals import is_older_format

CHUNK_BYTES = 1 << 20
"""Maximum number of log bytes to load into memory at once."""


def run_offline(arguments: argparse.Namespace) -> int:
    """Run a command that needs no running cluster, and return its exit status."""
    try:
        if arguments.command == "backup":
            return _inspect(arguments)
        if arguments.command == "restore":
            return _restore(arguments)
        if arguments.convert_to is not None:
            return _convert(arguments)
        return _recover(arguments)
    except ValueError as error:
        status = EXIT_USAGE
        text = str(error)
    except OSError as error:  # also a StorageError, whose text names the file
        status = EXIT_CONFIG
        if error.filename:
            text = f"{error.filename}: {error.strerror}"
        else:
            text = error.strerror or str(error)
    warn(f"casty {arguments.command}: {text}")
    return status


def _inspect(arguments: argparse.Namespace) -> int:
    """List, verify or take over an archive, or verify a backup file."""
    if arguments.action == "take-over":
        return take_over_archive(arguments.file, arguments.owner)
    target = parse_target(arguments.file, arguments)
    if arguments.action == "list":
        if os.path.isfile(arguments.file):
            raise ValueError(f"{arguments.file} is a file, not an archive; check it with `casty backup verify`")
        return list_chains(arguments.file, arguments.chain)
    if target is None:
        return verify(absolute(arguments.file, "the file"))
    return verify_chains(arguments.file, target)


def _restore(arguments: argparse.Namespace) -> int:
    """Create the data directory of a new cluster's first node from a backup or an archive."""
    node_id = checked_node_id(arguments.node_id)
    target = _restore_target(arguments)
    data_dir = absolute(arguments.directory, "the directory")
    with interrupt_on_sigterm():
        if arguments.if_missing and complete_killed_restore(data_dir):
            say(f"{arguments.directory}: completed an earlier restore that had been killed.")
            return 0
        restored: _Restored | None
        try:
            with ProgressLine() as line:
                if target is None:
                    file = absolute(arguments.file, "the file")
                    restored = _restore_file(file, data_dir, node_id, line, resume=arguments.resume)
                else:
                    restored = _restore_archive(arguments, target, data_dir, node_id, line)
        except HasDataError:
            if not arguments.if_missing:
                raise
            say(f"{arguments.directory}: belongs to a node already; nothing was restored.")
            return 0
    if restored is None:
        say(f"{arguments.file}: the archive is empty; nothing was restored.")
        return 0
    say(f"{arguments.directory}: node {node_id} restored through entry {restored.last_index:,}.")
    for detail in restored.details:
        say(detail)
    if not arguments.if_missing:
        say(_NEXT)
    if restored.is_paused:
        say(_PAUSED)
    elif arguments.resume:
        say(_RESUMED)
    return 0


class _Restored(NamedTuple):
    """The outcome of a restore, for the operator."""

    last_index: Index
    is_paused: bool
    details: Sequence[str] = ()
    """Further lines to print."""


def _restore_target(arguments: argparse.Namespace) -> Target | None:
    """Return the point to restore from an archive, or None for a backup file. Raise like `parse_target`."""
    target = parse_target(arguments.file, arguments)
    if target is not None or not (arguments.take_over or arguments.if_missing):
        return target
    if absolute(arguments.file, "the file").exists():
        raise ValueError(
            f"{arguments.file} is a file, but --take-over and --if-missing need an archive. Restore without "
            "them; if the node's archive has another owner, the node says what to do when it starts"
        )
    return Target()  # an archive whose mount is missing, which matters only if there is something to restore


def _restore_archive(
    arguments: argparse.Namespace, target: Target, data_dir: Path, node_id: NodeId, line: ProgressLine
) -> _Restored | None:
    """Restore from an archive. With `--if-missing`, return None if the archive is empty."""
    with new_data_directory(data_dir) as unfinished, explain_read_errors():
        bucket = open_bucket(arguments.file, ReadRetrier(line.show))
        if arguments.if_missing and OwnerRecords(bucket).list_archive().is_empty:
            return None
        position = restore(
            bucket,
            unfinished,
            node_id,
            target,
            line.show,
            resume=arguments.resume,
            take_over=arguments.take_over,
            single_member=arguments.if_missing,
        )
    is_paused = bool(position.revision) and not arguments.resume
    ownership = _OWNS_ARCHIVE if arguments.take_over else _IS_COPY
    return _Restored(position.index, is_paused, [describe_position(position, target), ownership])


def _restore_file(
    file: Path, data_dir: Path, node_id: NodeId, line: ProgressLine, *, resume: bool
) -> _Restored:
    """Restore from a backup file, and convert it if it has an older format."""
    notes: list[str] = []
    try:
        with ProgressLine() as line:
            snapshot, chunks = snapshots.read_file(file, partial(line.show_bytes, f"verifying {file.name}"))
        read = snapshots.data_reader(file)
    except UnusableStorageError as error:
        if not is_older_format(error):
            raise
        snapshot, read, notes = convert_backup(file)
        chunks = read_chunks(read, 0, snapshot.size)
    is_paused, log = log_of_restore(snapshot, read, resume=resume)
    chunks = line.track("restoring", chunks, snapshot.size)
    parts = [log] if log else []
    with new_data_directory(data_dir) as unfinished:
        begin_new_cluster(unfinished, node_id, snapshot.last_included_term, snapshot, chunks, parts)
    return _Restored(snapshot.last_included_index, is_paused, notes)


def log_of_restore(snapshot: Snapshot, read: Read, *, resume: bool = False) -> tuple[bool, list[Entry]]:
    """Return whether a restored cluster starts paused, and the log entries that follow its snapshot.

    If the store is empty, there is nothing to pause and no entries are returned. This lets members that do
    not support replicated actors join the restored cluster.
    """
    revision, time = head_of(read_chunks(read, *read_supported_contents(read, snapshot.size).store))
    batch = batch_of_restore(revision, time, resume=resume)
    log = [] if batch is None else [Entry(snapshot.last_included_term, EntryKind.COMMAND, batch.encode())]
    return bool(revision) and not resume, log


def _convert(arguments: argparse.Namespace) -> int:
    """Create a one-member cluster from a directory of an older format, which stays as it is."""
    source = absolute(arguments.directory, "the directory").resolve()
    if not _segments(source):
        raise UnusableStorageError(f"{source}: not the data directory of a node")
    try:
        if check_format(source, Disk()) is not None:  # None means a damaged header, which the converter reports
            raise ValueError(f"{source}: not a directory of Casty 0.1 or 0.2; omit --convert-to")
    except UnusableStorageError as error:
        if not is_older_format(error):
            raise
    with interrupt_on_sigterm():
        convert_directory(source, absolute(arguments.convert_to, "--convert-to"), redeliver=arguments.redeliver)
    say(_NEXT)
    return 0


def _recover(arguments: argparse.Namespace) -> int:
    """Turn a stopped node into a one-member cluster after a permanent loss of quorum."""
    if arguments.redeliver:
        raise ValueError("--redeliver needs --convert-to")
    # Resolve symbolic links so that the renames below stay on one file system.
    data_dir = absolute(arguments.directory, "the directory").resolve()
    if not (segments := _segments(data_dir)):
        raise UnusableStorageError(f"{data_dir}: not the data directory of a node")
    if data_dir.is_mount():
        raise UnusableStorageError(
            f"{data_dir}: a mount point cannot be renamed; copy its files elsewhere, recover the copy, "
            "and put the result here"
        )
    new = data_dir.with_name(f"{data_dir.name}.new")
    old = data_dir.with_name(f"{data_dir.name}.before-recovery")
    for other in (new, old):
        if other.exists():
            raise UnusableStorageError(f"{other}: left by an earlier recovery; move or delete it first")
    owner = segments[0].stat()
    folder = data_dir.stat()
    store = FileStorage.open(data_dir, None)
    try:
        found = store.load(CHUNK_BYTES)
        if not found.last_index:
            raise UnusableStorageError(f"{data_dir}: has no log to recover; choose another node's directory")
        if found.snapshot is not None:
            store.verify_snapshot(found.snapshot)  # the copy gets a new checksum, which would hide any damage
        say(
            f"{arguments.directory}: node {store.node_id} has the log up to entry {found.last_index:,}.\n"
            "Entries that only other nodes stored will be lost. Uncommitted entries may take effect.\n"
            "Never start the other nodes with their old directories again."
        )
        if not arguments.yes and not _is_confirmed(store.node_id):
            warn("casty recover: not confirmed; nothing was changed")
            return EXIT_REFUSED
        snapshot = found.snapshot
        with ProgressLine() as line:
            chunks = iter([b""])
            if snapshot is not None:
                chunks = read_chunks(partial(store.read_chunk, snapshot), 0, snapshot.size)
                chunks = line.track("copying the snapshot", chunks, snapshot.size)
            log = _log_after(store, base_after(snapshot).index)
            begin_new_cluster(new, store.node_id, found.hard_state.term, snapshot, chunks, log)
    finally:
        store.close()
        change_owner(files_in(data_dir), owner)  # opening a store may create files
    change_owner(files_in(new), owner)
    new.chmod(stat.S_IMODE(folder.st_mode))
    change_owner([new], folder)
    native.rename(data_dir, old)
    native.rename(new, data_dir)
    say(f"The old directory is now {old.name}.\n{_NEXT}")
    return 0


def _log_after(store: FileStorage, index: Index) -> Iterator[Sequence[Entry]]:
    """Yield the log entries after `index` in chunks of bounded size."""
    while part := store.read_entries(Index(index + 1), CHUNK_BYTES):
        yield part
        index = Index(index + len(part))


_OWNS_ARCHIVE = "The new cluster owns the archive now. The old one can no longer write to it."

_IS_COPY = "This is a copy, which does not own the archive. Start it with another archive, or with none."

_NEXT = """\
Start this node as a one-member cluster. If you need more members, start them with empty directories, then run:
  casty members add NODE… --seeds HOST:PORT"""


_PAUSED = """\
The cluster starts paused: timers, outbox messages, jobs and singletons will wait. Check its state, then run:
  casty actors resume --seeds HOST:PORT
If the application has no port, call `await system.resume_actors()` in it. Next time, --resume avoids this."""

_RESUMED = "Nothing is paused: the backup's timers, outbox messages and jobs will run when the node starts."


def _segments(data_dir: Path) -> list[Path]:
    """Return the log segment files in a data directory, if there are any."""
    if not data_dir.is_dir():
        return []
    return [file for file in files_in(data_dir) if file.suffix in (".open", ".log")]


def _is_confirmed(node_id: str) -> bool:
    try:
        return input(f"Type the node's id ({node_id}) to continue: ") == node_id
    except EOFError:
        say("")
        return False
