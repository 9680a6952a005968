"""Check that a new application version can read the replicated actors in a backup."""

from __future__ import annotations

import inspect
import os
from collections import deque
from collections.abc import Iterator
from pathlib import Path

from casty.base.text import printable
from casty.cluster.backup_file import open_backup
from casty.cluster.system import DistributedActorSystem, parts_of
from casty.raft.types import Millis
from casty.replicated.indexes.evaluator import Evaluator
from casty.replicated.store.pending import View
from casty.replicated.upgrades.scanner import JOBS, KINDS, NO_CLASS, ScanResult
from casty.testing.cluster import Setup
from casty.testing.index_trial import index_problems
from casty.testing.virtual_time import ADDRESS, run


def check_backup(file: str | os.PathLike[str], setup: Setup) -> dict[str, int]:
    """Check that the application's current classes can read everything in a backup.

    The check loads every replicated actor with its table rows, timers, queued messages, dead letters, and
    idempotency keys with their replies. It also loads every unfinished or dead-lettered job and verifies
    that the job's actor still accepts its `Done` and `Failed` messages. If the backup holds the state of an
    apply callback, it verifies only that snapshot callbacks are registered.

    It also computes every actor's index entries. This finds a method that fails, duplicates in a unique
    index, and a method whose results differ from the stored entries because it was changed but not renamed.

    Constructors, `migrate` and index methods are called, but `receive` and job handlers are not. Actors are
    read and decoded one at a time, and duplicates are found with a temporary file, so the backup may be larger
    than memory. Exceptions from `setup` propagate.

    Args:
        file: Path of a file written by ``casty backup``.
        setup: Function that declares the application's actor types on the system it is given. It may be
            async, and runs in virtual time.

    Returns:
        The number of records read, under the keys "actors", "timers", "waiting messages", "dead letters",
        "idempotency keys" and "jobs".

    Raises:
        AssertionError: A record is unreadable, an index has one of these problems, or `setup` neither
            declares nor retires a stored actor type.
        OSError: The file is missing, corrupt, not a backup, or in a store format that this release lacks.
        RuntimeError: An event loop is already running in this thread.
    """
    backup = open_backup(Path(file))

    async def main() -> tuple[ScanResult, list[str], bool]:
        system = DistributedActorSystem(ADDRESS, 0, [], 1)
        try:
            done = setup(system)
            if inspect.isawaitable(done):
                await done
            parts = parts_of(system)
            engine = parts.engine
            view = View(backup.data, Millis(0))
            findings = ScanResult(engine.scanner)
            deque(findings.read_all(view), maxlen=0)
            problems = list(_problems(findings))
            evaluator = Evaluator(engine.executor, engine.scanner)
            for actor_class in engine.registry.classes.values():
                if actor_class.indexes:
                    problems += index_problems(evaluator, view, actor_class.indexes, skipped=findings.keys)
            return findings, problems, parts.raft_host.applier.callbacks.has_snapshots
        finally:
            await system.shutdown()

    findings, problems, has_snapshots = run(main)
    if backup.callback is not None and not has_snapshots:
        problems.insert(0, "the apply callback has a stored state: setup must call set_snapshot_callbacks()")
    if problems:
        raise AssertionError(
            "\n".join(map(printable, [f"this version cannot use all of the data in {file}:", *problems]))
        )
    counts = dict.fromkeys((*KINDS.values(), JOBS), 0)
    for (_, kind), count in findings.read.items():
        counts[kind] += count
    return counts


def _problems(findings: ScanResult) -> Iterator[str]:
    for (name, kind), failed in sorted(findings.failed.items()):
        stored = findings.read[name, kind]
        examples = findings.examples[name, kind]
        if examples == [NO_CLASS]:
            yield f"{name!r} has stored {kind} ({stored:,}): {NO_CLASS}"
        else:
            yield f"{name!r}: {failed:,} of {stored:,} {kind} cannot be read"
            yield from (f"  {example}" for example in examples)
