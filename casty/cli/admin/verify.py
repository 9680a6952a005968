"""`casty backup --verify`: checks a backup without a cluster, and says what it holds."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path

from casty.base.sorted_map import SortedMap
from casty.base.text import in_units, printable
from casty.errors import UnusableStorageError
from casty.log.requests import REPLICAS
from casty.log.snapshot_data import read_chunks, read_contents
from casty.monitoring.report import counted
from casty.replicated.layout import ACTORS, DEAD, OUTBOX, TIMERS, Letter
from casty.replicated.lease_table import LEASES, LeaseTable
from casty.replicated.sessions import Sessions
from casty.replicated.store import ActorStore
from casty.storage import snapshots


def verify(path: Path) -> int:
    """Prints the contents of a backup. Raises OSError, also if the file is no intact backup."""
    snapshot, _ = snapshots.read_file(path)
    read, actors, leases = snapshots.data_reader(path), ActorStore(), LeaseTable()
    try:
        time, sessions, states = read_contents(read, snapshot.size)
        if sessions is not None:
            Sessions.load(sessions)
        leases.restore(read(*states.get(LEASES, (0, 0))))
        actors.restore(read_chunks(read, *states.get(REPLICAS, (0, 0))))
        stored, last = list(_actor_lines(actors.data)), _date(time / 1000) if time else "has no time"
    except (ValueError, TypeError, OverflowError) as error:
        raise UnusableStorageError(
            f"{path}: its checksums are right, but its content is not: {error}"
        ) from None
    cluster = snapshot.configuration
    lines = [
        f"{path.name} is intact: the state after entry {snapshot.last_included_index:,}",
        f"file: {in_units(path.stat().st_size)}, modified {_date(path.stat().st_mtime)}",
        f"last command: {last}",
        f"cluster: {cluster.cluster_id.hex()}, voters {', '.join(each.node_id for each in cluster.voters)}",
        *(
            f"{f'state machine {name!r}' if name else 'apply callback'}: {in_units(size)}"
            for name, (_, size) in states.items()
            if not name.startswith("$")
        ),
        *stored,
        f"leases: {len(leases.grants):,}",
    ]
    print("\n".join(map(printable, lines)))
    return 0


def _actor_lines(data: SortedMap) -> Iterator[str]:
    names = Counter(key[1:].decode().partition("/")[0] for key, _ in data.with_prefix(ACTORS))
    yield from (f"replicated actors {name!r}: {count:,}" for name, count in names.items())
    kinds = {OUTBOX: "waiting message", DEAD: "dead letter", TIMERS: "timer"}
    for space in kinds:
        for _, value in data.with_prefix(space):
            Letter.decode(value)
    yield f"outbox: {', '.join(counted(data.count(space), kind) for space, kind in kinds.items())}"


def _date(seconds: float) -> str:
    return f"{datetime.fromtimestamp(seconds, UTC):%Y-%m-%d %H:%M:%S} UTC"
