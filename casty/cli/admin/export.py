"""`casty export`: write the actors of a backup or an archive to a new SQLite file (ACTOR-123)."""

import argparse
import os
import secrets
import sqlite3
from collections.abc import Generator
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path
from typing import Final

from casty.archive.bucket import open_bucket
from casty.base import native
from casty.base.disk import Disk
from casty.base.platform import absolute
from casty.cli.admin.archives import describe_position, parse_target
from casty.cli.admin.export_tables import export_store
from casty.cli.admin.interrupts import interrupt_on_sigterm
from casty.cli.admin.progress import ProgressLine
from casty.cli.exit_status import EXIT_CONFIG, EXIT_DISK, EXIT_USAGE
from casty.cli.output import say, warn
from casty.cluster.backup_file import open_archive, open_backup
from casty.monitoring.formatting import counted

_JOURNAL_SUFFIXES: Final = ("-journal", "-wal")
"""SQLite would apply a leftover file with one of these suffixes to the new database, and corrupt it."""


class _ExportError(Exception):
    """The export failed, and the command should exit with `status`."""

    def __init__(self, status: int, text: str) -> None:
        super().__init__(text)
        self.status = status


def run_export(arguments: argparse.Namespace) -> int:
    """Write a backup's actors to a new SQLite file, print a summary, and return the exit status."""
    try:
        target = parse_target(arguments.backup, arguments)
        source = absolute(arguments.backup, "the backup") if target is None else open_bucket(arguments.backup)
        database_path = absolute(arguments.database, "the database")
    except ValueError as error:
        warn(f"casty export: {error}")
        return EXIT_USAGE
    try:
        with (
            interrupt_on_sigterm(),
            ProgressLine() as line,
            _new_database(database_path) as database,
            _reading(str(source) if isinstance(source, Path) else "the archive"),
            ExitStack() as stack,
        ):
            details: list[str] = []
            if isinstance(source, Path):
                backup = open_backup(source, line.show_bytes)
            else:
                assert target is not None
                # The database's disk has room for the data, whereas the temporary directory may be in memory.
                backup, position = stack.enter_context(
                    open_archive(source, target, database_path.parent, line.show)
                )
                details.append(describe_position(position, target))
            summary = export_store(backup.data, database, line.show)
    except _ExportError as error:
        warn(f"casty export: {error}")
        return error.status
    contents = f"{counted(summary.actors, 'actor')} and {counted(summary.rows, 'table row')}"
    say(f"{arguments.database}: exported {contents}, as of entry {backup.snapshot.last_included_index:,}")
    say(*details, "Values are as stored: `migrate` has not been run.")
    for column, exact_column in summary.exact_columns.items():
        say(f"{column} cannot hold every value exactly; the exact text is in {exact_column}.")
    for column in summary.mixed_columns:
        say(f"{column} mixes numbers with other values, which SQLite ranks above every number.")
    if backup.callback is not None:
        say("The state of the apply callback is not exported, because only your application can decode it.")
    return 0


@contextmanager
def _reading(name: str) -> Generator[None]:
    """Convert the errors of reading the backup or archive called `name` to `_ExportError`."""
    try:
        yield
    except OSError as error:  # also a StorageError, whose text names the file
        text = f"{error.filename}: {error.strerror}" if error.filename else error.strerror or str(error)
        raise _ExportError(EXIT_CONFIG, text) from None
    except ValueError as error:
        raise _ExportError(EXIT_CONFIG, f"{name}: {error}; nothing was exported") from None


@contextmanager
def _new_database(path: Path) -> Generator[sqlite3.Connection]:
    """Yield an empty database, which gets the name `path` only if the block succeeds.

    Raises `_ExportError` if the name is taken, or if the database cannot be written.
    """
    for taken in (f"{path}{suffix}" for suffix in ("", *_JOURNAL_SUFFIXES)):
        if os.path.lexists(taken):
            raise _name_taken(taken)
    unfinished = path.with_name(f"casty-export.{secrets.token_hex(8)}.unfinished")
    try:
        with open(unfinished, "xb", opener=lambda name, flags: os.open(name, flags, 0o600)) as file:
            with closing(sqlite3.connect(unfinished, isolation_level=None)) as database:
                # A failed export is deleted rather than rolled back, so it needs no journal.
                database.execute("PRAGMA journal_mode = OFF")
                database.execute("BEGIN")
                yield database
                database.execute("COMMIT")
            native.sync(file.fileno())
        _publish(unfinished, path)
    except (OSError, sqlite3.Error) as error:
        reason = error.strerror if isinstance(error, OSError) and error.strerror else error
        raise _ExportError(EXIT_DISK, f"cannot write {path}: {reason}; nothing was exported") from None
    finally:
        with suppress(OSError):  # it may never have been created
            unfinished.unlink()


def _publish(unfinished: Path, path: Path) -> None:
    """Durably give a finished database its final name, or raise `_ExportError` if that name is taken.

    This uses a hard link, because a rename would silently replace an existing file.
    """
    try:
        os.link(unfinished, path)
    except FileExistsError:
        raise _name_taken(str(path)) from None
    try:
        native.unlink(unfinished)
        Disk().sync_directory(path.parent)
    except BaseException:
        path.unlink()
        raise


def _name_taken(path: str) -> _ExportError:
    return _ExportError(EXIT_USAGE, f"{path} already exists; delete it, or give the database another name")
