"""`casty backup`, `casty restore` and `casty recover`: save a cluster, and begin a new one with its state."""

from __future__ import annotations

import argparse
import contextlib
import os
import stat
from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from casty.base.platform import absolute
from casty.base.threads import run_in_thread
from casty.cli.admin.status import look_at_one_cluster
from casty.cli.admin.verify import verify
from casty.cli.console import complain
from casty.cli.exit_status import EXIT_CONFIG, EXIT_DISK, EXIT_REFUSED, EXIT_USAGE
from casty.cluster.system import DistributedActorSystem, parts_of
from casty.errors import CastyError, UnusableStorageError
from casty.log.apply.snapshot_format import Read, read_chunks, read_contents
from casty.log.disk.restore import begin_new_cluster
from casty.monitoring.report import GONE, Report, State
from casty.monitoring.survey import ask_again
from casty.network.options import checked_node_id
from casty.raft.configuration import decode_configuration
from casty.raft.types import Entry, EntryKind, Index, Snapshot, Term, base_after
from casty.replicated.store.pauses import batch_of_restore
from casty.replicated.store.state_machine import head_of
from casty.storage import snapshots
from casty.storage.files import FileStorage
from casty.storage.refusals import UnsupportedFormatError

PART_BYTES = 1 << 20
"""How much of a log is in memory at a time."""

ANSWER_SECONDS = 60.0
"""How long a member has for the first part of a snapshot: it must make the snapshot first."""


async def back_up(system: DistributedActorSystem, arguments: argparse.Namespace) -> int:
    """Saves all that is committed now, with a checksum, in one file."""
    path = absolute(arguments.file, "the file").resolve()  # the file behind a symbolic link
    if path.exists() and not (path.is_file() and await run_in_thread(_may_be_replaced, path)):
        raise ValueError(f"{path}: expected a new file or an older backup; a backup replaces nothing else")
    report = await look_at_one_cluster(system)
    refusals: dict[str, list[str]] = {}
    for node_id in _sources(report):
        try:
            snapshot = await _copy(system, node_id, path)
        except (CastyError, _NoBackupError) as error:
            refusals.setdefault(str(error), []).append(node_id)
        except OSError as error:
            complain(f"casty backup: {path}: {error}")
            return EXIT_DISK
        else:
            print(f"{arguments.file}: the state after entry {snapshot.last_included_index:,}")
            return 0
    why = (
        "the cluster has no leader now" if report.leader is None else "no member can give one; see casty status"
    )
    reasons = (f"{', '.join(node_ids)}: {reason}" for reason, node_ids in refusals.items())
    complain(f"casty backup: {'; '.join(reasons) or why}")
    return EXIT_REFUSED


class _NoBackupError(Exception):
    """A member gives no backup, or a damaged one."""


def _sources(report: Report) -> list[str]:
    """The members to ask, in order: those without a flaw first, and of those the leader.

    Each waits until it has applied all that is committed.
    """
    unfit = {*GONE, State.TWICE, State.CUT_OFF, State.IMPAIRED}
    fit = [name for name, member in report.members.items() if unfit.isdisjoint(report.flaws(member))]
    reached = [name for name in fit if name not in report.relays and report.leader is not None]
    return sorted(reached, key=lambda name: (name in report.troubles, name != report.leader))


async def _copy(system: DistributedActorSystem, node_id: str, path: Path) -> Snapshot:
    """Copies a new snapshot of that member to the file. After an error the file is as it was."""

    async def part_at(offset: int, number: int | None) -> dict[str, Any]:
        request = {"op": "snapshot", "backup": number, "offset": offset}
        part = await ask_again(parts_of(system), node_id, request, ANSWER_SECONDS)
        if part["reason"]:
            raise _NoBackupError(part["reason"])
        return part

    first = await part_at(0, None)
    snapshot = _snapshot_of(first)
    file = snapshots.begin_file(path, snapshot)
    try:
        file.append(first["data"])
        while file.size < snapshot.size:
            file.append((await part_at(file.size, first["backup"]))["data"])
        if file.checksum != snapshot.checksum:
            what = f"checksum {file.checksum:08x}; expected {snapshot.checksum:08x}"
            raise _NoBackupError(f"its snapshot is damaged: it has {what}")
        snapshots.name_file(path, file, snapshot)
    finally:
        file.discard()
    return snapshot


def _may_be_replaced(file: Path) -> bool:
    """Whether the file is empty, or a backup. Raises ValueError for a backup of another version of Casty: it
    may be the only way back to that version."""
    try:
        return not file.stat().st_size or bool(snapshots.read_file(file))
    except UnusableStorageError as error:
        if isinstance(error.__cause__, UnsupportedFormatError):
            raise ValueError(f"{error}; give the new backup another name") from None
        return False


def _snapshot_of(part: dict[str, Any]) -> Snapshot:
    origin, configuration = (decode_configuration(part[name]) for name in ("origin", "configuration"))
    index, term = Index(part["index"]), Term(part["term"])
    return Snapshot(index, term, origin.voters, configuration, part["size"], part["checksum"])


def run_offline(arguments: argparse.Namespace) -> int:
    """Runs a command that works on files. Returns its exit status."""
    try:
        if arguments.command == "backup":
            return verify(absolute(arguments.file, "the file"))
        return _restore(arguments) if arguments.command == "restore" else _recover(arguments)
    except ValueError as error:
        status, text = EXIT_USAGE, str(error)
    except OSError as error:  # also a StorageError, whose text names the file
        status, text = EXIT_CONFIG, f"{error.filename}: {error.strerror}" if error.filename else str(error)
    complain(f"casty {arguments.command}: {text}")
    return status


def _restore(arguments: argparse.Namespace) -> int:
    """Makes the directory of the first node of a new cluster from a backup."""
    node_id = checked_node_id(arguments.node_id)
    snapshot, chunks = snapshots.read_file(file := absolute(arguments.file, "the file"))
    place = absolute(arguments.directory, "the directory")
    if place.exists() and _files(place):
        raise UnusableStorageError(f"{place}: not empty; expected an empty directory, or none")
    is_paused, log = log_of_restore(snapshot, snapshots.data_reader(file))
    begin_new_cluster(place, node_id, snapshot.last_included_term, snapshot, chunks, [log] if log else ())
    _give(_files(place), place.stat())
    print(f"{arguments.directory}: node {node_id} has the state after entry {snapshot.last_included_index:,}.")
    print(f"{_NEXT}\n{_PAUSED}" if is_paused else _NEXT)
    return 0


def log_of_restore(snapshot: Snapshot, read: Read) -> tuple[bool, list[Entry]]:
    """Whether a cluster with this backup begins paused, and the entries that follow its snapshot.

    An empty store has no work to hold. It gets no batch, because each member would have to support batches.
    """
    revision, time = head_of(read_chunks(read, *read_contents(read, snapshot.size).store))
    batch = batch_of_restore(revision, time)
    log = [] if batch is None else [Entry(snapshot.last_included_term, EntryKind.COMMAND, batch.encode())]
    return bool(revision), log


def _recover(arguments: argparse.Namespace) -> int:
    """Makes a cluster of its own of one stopped node, because a majority of the disks is lost for good."""
    place = absolute(
        arguments.directory, "the directory"
    ).resolve()  # behind a symbolic link, and on the same disk
    if not (segments := _segments(place)):
        raise UnusableStorageError(f"{place}: not the data directory of a node")
    if place.is_mount():
        raise UnusableStorageError(
            f"{place}: a mount point cannot be renamed; copy its files to another directory, recover that one, "
            "and put the result here"
        )
    new, old = place.with_name(f"{place.name}.new"), place.with_name(f"{place.name}.before-recovery")
    for other in (new, old):
        if other.exists():
            raise UnusableStorageError(f"{other}: left by an earlier recovery; move it away first")
    owner, folder = segments[0].stat(), place.stat()
    store = FileStorage.open(place, None)
    try:
        found = store.load(PART_BYTES)
        if not found.last_index:
            raise UnusableStorageError(f"{place}: has no log; start the node as a new one")
        print(
            f"{arguments.directory}: node {store.node_id} has the log up to entry {found.last_index:,}.\n"
            "What only the other nodes had is lost. What was not committed yet may take effect.\n"
            "Never start the other nodes with their old directories again."
        )
        if not arguments.yes and not _is_confirmed(store.node_id):
            complain("casty recover: not confirmed; nothing was changed")
            return EXIT_REFUSED
        snapshot, chunks = found.snapshot, iter([b""])
        if snapshot is not None:
            chunks = read_chunks(partial(store.read_chunk, snapshot), 0, snapshot.size)
        log = _log_after(store, base_after(snapshot).index)
        begin_new_cluster(new, store.node_id, found.hard_state.term, snapshot, chunks, log)
    finally:
        store.close()
        _give(_files(place), owner)  # opening a store may create files
    _give(_files(new), owner)
    new.chmod(stat.S_IMODE(folder.st_mode))
    _give([new], folder)
    place.rename(old)
    new.rename(place)
    print(f"The old directory is now {old.name}.\n{_NEXT}")
    return 0


def _log_after(store: FileStorage, index: Index) -> Iterator[Sequence[Entry]]:
    """The entries after `index`, in parts."""
    while part := store.read_entries(Index(index + 1), PART_BYTES):
        yield part
        index = Index(index + len(part))


_NEXT = """\
Start this node; it leads a cluster of its own. Start the others with empty directories, and add them:
  casty members add NODE… --seeds HOST:PORT"""


_PAUSED = """\
The cluster starts paused: no timer, sent message or job runs. Check its state, and then:
  casty actors resume --seeds HOST:PORT"""


def _files(place: Path) -> list[Path]:
    """The content of a directory, without what a new file system has."""
    return sorted(file for file in place.iterdir() if file.name != "lost+found")


def _segments(place: Path) -> list[Path]:
    """The files of the log; none if no node has written to the directory."""
    return [file for file in _files(place) if file.suffix in (".open", ".log")] if place.is_dir() else []


def _give(paths: Iterable[Path], owner: os.stat_result) -> None:
    """Sets the owner and the group. A node cannot open what root has written for it."""
    for path in paths:
        with contextlib.suppress(PermissionError):  # only root may give files away
            os.chown(path, owner.st_uid, owner.st_gid, follow_symlinks=False)


def _is_confirmed(node_id: str) -> bool:
    try:
        return input(f"Type the node's id ({node_id}) to go on: ") == node_id
    except EOFError:
        print()
        return False
