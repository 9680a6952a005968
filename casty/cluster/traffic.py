"""Reports how many messages, failures and commits a node has counted, for monitoring (spec MONITOR-1)."""

import heapq
from collections import Counter, defaultdict
from collections.abc import Mapping
from typing import Any, Final

from casty.base.histogram import Histogram
from casty.base.text import truncate_utf8
from casty.raft_host.host import RaftHost
from casty.runtime.registry import Registry

CLASSES_MAX: Final = 100
LABEL_MAX: Final = 120
"""With this many classes, and labels of this many bytes, a reply fits in the smallest frame."""

CLASS_FIELDS: Final = ("actors", "queued", "messages", "failures", "application_errors", "restarts", "seconds")
"""The statistics of an actor class. The first two are gauges, and the others are cumulative."""

_OWN_PACKAGES: Final = ("casty.cluster.", "casty.raft_host.", "casty.remote.", "casty.replicated.")


def class_label(kind: type) -> str:
    return f"{kind.__module__}.{kind.__qualname__}"


def class_statistics(registry: Registry, stored: Mapping[type, int]) -> dict[str, dict[str, float]]:
    """Return the `CLASS_FIELDS` statistics of each application actor class, keyed by `module.ClassName`.

    This visits every actor in memory. Replicated actors are not visited: `stored` gives their number by class.
    """
    assert registry.meter is not None, "`measure` was called"
    cells = registry.cells()
    busy = [cell for cell in cells if cell.task is not None or cell.open_mailbox is not None]
    counts = Counter([cell.kind for cell in cells]) + Counter(stored)
    queued = Counter[type]()
    for cell in busy:
        queued[cell.kind] += cell.queued
    totals = registry.meter.read(busy)
    by_label = defaultdict[str, dict[str, float]](lambda: dict.fromkeys(CLASS_FIELDS, 0))
    for kind in {*counts, *totals, *stored}:
        if kind.__module__.startswith(_OWN_PACKAGES):
            continue
        total = totals[kind]
        statistics = by_label[class_label(kind)]
        statistics["actors"] += counts[kind]
        statistics["queued"] += queued[kind]
        statistics["messages"] += total.messages
        statistics["failures"] += total.failures
        statistics["application_errors"] += total.application_errors
        statistics["restarts"] += total.restarts
        statistics["seconds"] += total.seconds
    return dict(by_label)


def read_traffic(host: RaftHost, stored: Mapping[type, int]) -> dict[str, Any]:
    """Return this node's counts of messages, failures and commits as a monitoring reply (spec MONITOR-1).

    It includes statistics for the `CLASSES_MAX` busiest actor classes. `stored` is the number of replicated
    actors of each class. The first call turns counting on.
    """
    node = host.node
    node.registry.measure()
    host.proposals.measure()
    classes = class_statistics(node.registry, stored)
    busiest = heapq.nlargest(CLASSES_MAX, sorted(classes), key=lambda label: classes[label]["messages"])
    commits = host.proposals.durations or Histogram()
    return {
        "boot": node.identity.boot_id,
        "time": node.loop.time(),
        "messages": sum(each["messages"] for each in classes.values()),
        "failures": sum(each["failures"] for each in classes.values()),
        "commits": sum(commits.counts),
        "commit_seconds": commits.sum,
        "classes": {truncate_utf8(label, LABEL_MAX): classes[label] for label in busiest},
    }
