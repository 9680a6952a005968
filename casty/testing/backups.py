"""Check that a new application version can read the replicated actors in a backup."""

import inspect
import os
from collections import deque
from collections.abc import Iterable, Iterator
from contextvars import ContextVar
from datetime import datetime
from pathlib import Path
from typing import Any

from casty.archive.bucket import open_bucket
from casty.archive.coverage import Target, millis_of
from casty.base.arguments import checked_texts
from casty.base.text import printable
from casty.cluster.backup_file import BackupFile, is_archive, open_archive, open_backup
from casty.cluster.system import DistributedActorSystem, parts_of
from casty.raft.types import Millis
from casty.raft_host.apply.callbacks import Callbacks
from casty.replicated.indexes.evaluator import Evaluator
from casty.replicated.store.pending import View
from casty.replicated.upgrades.scan import Scan
from casty.replicated.upgrades.scanner import JOBS, KINDS, NO_CLASS
from casty.testing.cluster import Setup
from casty.testing.index_dry_run import index_problems
from casty.testing.virtual_time import ADDRESS, run


def check_backup(
    file: str | os.PathLike[str],
    setup: Setup,
    *,
    context: Iterable[ContextVar[Any]] = (),
    until: datetime | None = None,
    chain: str = "",
    skip_entries: Iterable[str] = (),
) -> dict[str, int]:
    """Check that the application's current classes can read everything in a backup or an archive.

    The check loads every replicated actor with its table rows, timers, queued messages, dead letters, and
    idempotency keys with their replies. It also loads every unfinished or dead-lettered job and verifies
    that the job's actor still accepts its `Done` and `Failed` messages. If the backup holds the state of an
    apply callback, it verifies only that snapshot callbacks are registered, and that the apply callback's
    version is not below the log's.

    It also computes every actor's index entries. This finds a method that fails, duplicates in a unique
    index, and a method whose results differ from the stored entries because it was changed but not renamed.

    Constructors, `migrate` and index methods are called, but `receive` and job handlers are not. Actors are
    read and decoded one at a time, and duplicates are found with a temporary file, so the backup may be larger
    than memory. Exceptions from `setup` propagate.

    Args:
        file: Path of a file from ``casty backup create``, or the directory or URL of an archive. An archive's
            backup and log are merged in the temporary directory, which needs room for twice the store.
        setup: Function that declares the application's actor types on the system it is given. It may be
            async, and runs in virtual time.
        context: The context variables that the members list. The check decodes their stored values too.
        until: Check the archive's state at this time, which needs a time zone, instead of its latest state.
        chain: The history or chain to check if the archive has several, as ``casty backup list`` shows it.
        skip_entries: The log entries that the archived cluster skipped.

    Returns:
        The number of records read, under the keys "actors", "timers", "waiting messages", "dead letters",
        "idempotency keys" and "jobs".

    Raises:
        AssertionError: A record is unreadable, an index has one of these problems, or `setup` neither
            declares nor retires a stored actor type.
        OSError: The file is missing, corrupt, not a backup, or in a store format that this release lacks.
            For an archive, also if ``casty restore`` would refuse it.
        ValueError: `until` has no time zone, or an option for archives is given with a file.
        RuntimeError: An event loop is already running in this thread.
    """
    source = os.fspath(file)
    target = Target(
        until=None if until is None else millis_of(until),
        chain=chain,
        skip_entries=tuple(checked_texts("skip_entries", skip_entries, "names")),
    )
    if is_archive(source, target):
        with open_archive(open_bucket(source), target) as (backup, position):
            return _check(backup, f"the chain {position.chain}", setup, context)
    return _check(open_backup(Path(file)), source, setup, context)


def _check(backup: BackupFile, name: str, setup: Setup, context: Iterable[ContextVar[Any]]) -> dict[str, int]:
    """Check an open backup as `check_backup` describes. `name` identifies it in the error message."""

    async def main() -> tuple[Scan, list[str], Callbacks]:
        system = DistributedActorSystem(ADDRESS, 0, [], 1, context=context)
        try:
            done = setup(system)
            if inspect.isawaitable(done):
                await done
            parts = parts_of(system)
            engine = parts.engine
            view = View(backup.data, Millis(0))
            findings = Scan(engine.scanner)
            deque(findings.read_all(view), maxlen=0)
            problems = list(_problems(findings))
            evaluator = Evaluator(engine.executor, engine.scanner)
            for actor_class in engine.registry.classes.values():
                if actor_class.indexes:
                    problems += index_problems(evaluator, view, actor_class.indexes, skipped=findings.keys)
            return findings, problems, parts.raft_host.applier.callbacks
        finally:
            await system.shutdown()

    findings, problems, callbacks = run(main)
    if backup.stamp.version > callbacks.version:
        problems.insert(
            0,
            f"the log has version {backup.stamp.version}, so an apply callback with version "
            f"{callbacks.version} would halt: setup must pass at least that version to set_apply_callback()",
        )
    if backup.callback is not None and not callbacks.has_snapshots:
        problems.insert(0, "the apply callback has a stored state: setup must call set_snapshot_callbacks()")
    if problems:
        raise AssertionError(
            "\n".join(map(printable, [f"this version cannot use all of the data in {name}:", *problems]))
        )
    counts = dict.fromkeys((*KINDS.values(), JOBS), 0)
    for (_, kind), count in findings.read.items():
        counts[kind] += count
    return counts


def _problems(findings: Scan) -> Iterator[str]:
    for (name, kind), failed in sorted(findings.failed.items()):
        stored = findings.read[name, kind]
        examples = findings.examples[name, kind]
        if examples == [NO_CLASS]:
            yield f"{name!r} has stored {kind} ({stored:,}): {NO_CLASS}"
        else:
            yield f"{name!r}: {failed:,} of {stored:,} {kind} cannot be read"
            yield from (f"  {example}" for example in examples)
