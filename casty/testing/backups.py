"""`check_backup`: whether a new version of the program can read the replicated actors in a backup."""

from __future__ import annotations

import inspect
import os
from collections import deque
from collections.abc import Iterator
from pathlib import Path

from casty.base.sorted_map import SortedMap
from casty.base.text import printable
from casty.cluster.system import DistributedActorSystem, parts_of
from casty.log.apply.snapshot_format import read_chunks, read_contents
from casty.raft.types import Millis
from casty.replicated.store.pending import View
from casty.replicated.store.state_machine import Store
from casty.replicated.upgrades.scanner import JOBS, KINDS, NO_CLASS, ScanResult
from casty.storage import snapshots
from casty.testing.cluster import Setup
from casty.testing.virtual_time import ADDRESS, run


def check_backup(file: str | os.PathLike[str], setup: Setup) -> dict[str, int]:
    """Loads all replicated actors in a file of `casty backup` with the classes that `setup` declares.

    `setup` is as for `Cluster.start`, and runs in virtual time. The check reads each actor with all its rows,
    and each timer, waiting message, dead letter and idempotency key of such an actor, with its reply. It reads
    each job that is open or a dead letter, and checks that its actor still takes its `Done` and `Failed`. It
    calls constructors and `migrate`, but never `receive` or a handler. For the state of an apply callback it
    checks only that there are snapshot callbacks. It holds the stored bytes in memory, and one actor at a time.

    Returns how many "actors", "timers", "waiting messages", "dead letters", "idempotency keys" and "jobs" it
    has read. Raises AssertionError if one cannot be read, or if `setup` neither declares nor retires a stored
    name. Raises what `setup` raises, OSError if the file is missing or no intact backup, and RuntimeError in a
    running event loop.
    """
    has_callback_state, data = _read(Path(file))

    async def main() -> tuple[ScanResult, bool]:
        system = DistributedActorSystem(ADDRESS, 0, [], 1)
        try:
            if inspect.isawaitable(done := setup(system)):
                await done
            parts = parts_of(system)
            findings = ScanResult(parts.replicas.reader)
            deque(findings.read_all(View(data, Millis(0))), maxlen=0)
            return findings, parts.raft_host.applier.callbacks.has_snapshots
        finally:
            await system.shutdown()

    findings, has_snapshots = run(main)
    problems = list(_problems(findings))
    if has_callback_state and not has_snapshots:
        problems.insert(0, "the apply callback has a stored state: setup must call set_snapshot_callbacks()")
    if problems:
        raise AssertionError("\n".join(map(printable, [f"this version cannot use all of {file}:", *problems])))
    counts = dict.fromkeys((*KINDS.values(), JOBS), 0)
    for (_, kind), count in findings.read.items():
        counts[kind] += count
    return counts


def _problems(findings: ScanResult) -> Iterator[str]:
    for (name, kind), failed in sorted(findings.failed.items()):
        stored, examples = findings.read[name, kind], findings.examples[name, kind]
        if examples == [NO_CLASS]:
            yield f"{name!r} has stored {kind} ({stored:,}): {NO_CLASS}"
        else:
            yield f"{name!r}: {failed:,} of {stored:,} {kind} cannot be read"
            yield from (f"  {example}" for example in examples)


def _read(path: Path) -> tuple[bool, SortedMap]:
    """Whether a backup has a state of the apply callback, and the data of its store."""
    read, store = snapshots.data_reader(path), Store()
    contents = read_contents(read, snapshots.read_file(path)[0].size)
    store.load(read_chunks(read, *contents.store))()
    return contents.callback is not None, store.data
