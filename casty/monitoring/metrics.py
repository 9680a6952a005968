"""The metrics: their names, their meaning, and where their values come from. No library is needed here.

Names and units follow the conventions of Prometheus. A label is never the key or the address of an actor.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Mapping
from typing import Any, Final, Literal, NamedTuple

from casty.base.histogram import Histogram
from casty.cluster.admin import members_of, status
from casty.cluster.parts import Parts
from casty.raft.events import Role
from casty.raft.notices import Campaigning, Following, Leading
from casty.replicated.store import keys as store_keys
from casty.runtime.registry import Registry


class Metric(NamedTuple):
    """One family of samples. Its full name begins with `casty_`."""

    kind: Literal["gauge", "counter", "histogram"]
    help: str
    labels: tuple[str, ...] = ()


_CLASS: Final = ("actor_class",)
_JOB: Final = ("job_class",)
_OWN_PACKAGES: Final = ("casty.cluster.", "casty.log.", "casty.remote.", "casty.replicated.")

METRICS: Final = {
    "node_info": Metric("gauge", "Always 1; the labels name this node.", ("node", "cluster", "version")),
    "node_ready": Metric("gauge", "1 if this node is ready, as /readyz says."),
    "node_apply_blocked": Metric("gauge", "1 if this member lacks a callback that the log needs."),
    "raft_role": Metric("gauge", "1 for the role that this member has, else 0.", ("role",)),
    "raft_term": Metric("gauge", "The current term."),
    "raft_has_leader": Metric("gauge", "1 if this member knows a leader."),
    "raft_commit_index": Metric("gauge", "The last entry that this member knows to be committed."),
    "raft_applied_index": Metric("gauge", "The last entry that this member has applied."),
    "raft_peer_lag_entries": Metric("gauge", "Committed entries that a peer lacks; on the leader.", ("peer",)),
    "raft_peer_connected": Metric("gauge", "1 if this member is connected with that one.", ("peer",)),
    "raft_elections_total": Metric("counter", "Elections that this member has begun."),
    "raft_leader_changes_total": Metric("counter", "Terms in which this member has known a leader."),
    "log_size_bytes": Metric("gauge", "The size of the log on disk."),
    "snapshot_size_bytes": Metric("gauge", "The size of the latest snapshot."),
    "snapshot_failures_total": Metric("counter", "Snapshots that could not be taken or saved."),
    "disk_free_bytes": Metric("gauge", "Free space on the disk of the data directory."),
    "disk_size_bytes": Metric("gauge", "The size of that disk."),
    "disk_reserve_bytes": Metric("gauge", "Commands are refused if a majority has less free space."),
    "disk_low": Metric("gauge", "1 if the free space comes near the reserve."),
    "store_size_bytes": Metric("gauge", "The memory that replicated actors, jobs and sessions take."),
    "store_limit_bytes": Metric("gauge", "Messages that add data are refused if the store takes more."),
    "store_checking": Metric("gauge", "1 until this member has read its whole store with its own code."),
    "store_unreadable": Metric("gauge", "The actors, messages and jobs that this member cannot read."),
    "clock_skew_seconds": Metric("gauge", "How far this clock is ahead of those of the voters."),
    "certificate_expiry_timestamp_seconds": Metric("gauge", "When a certificate expires.", ("certificate",)),
    "certificate_warning_timestamp_seconds": Metric("gauge", "When it needs a renewal.", ("certificate",)),
    "sessions": Metric("gauge", "Open sessions of clients and members."),
    "leases": Metric("gauge", "Leases that are held."),
    "outbox_messages": Metric("gauge", "Messages of replicated actors that wait for delivery."),
    "outbox_age_seconds": Metric("gauge", "The age of the oldest of them; results of jobs count, too."),
    "outbox_dead_letters": Metric("gauge", "Messages of the outbox that have failed and wait for an operator."),
    "timer_overdue_seconds": Metric("gauge", "How long the oldest timer has been due; 0 except on the leader."),
    "paused": Metric("gauge", "1 for each name of replicated actors that is paused; * is all.", ("name",)),
    "jobs": Metric("gauge", "Jobs that are waiting, running, paused, or dead letters.", (*_JOB, "state")),
    "job_age_seconds": Metric("gauge", "The age of the oldest job that has not ended.", _JOB),
    "job_unattended_seconds": Metric("gauge", "How long jobs have waited while no attempt has run.", _JOB),
    "job_failing_seconds": Metric("gauge", "The age of the oldest job whose last attempt has failed.", _JOB),
    "job_attempts_total": Metric("counter", "Attempts in the whole cluster, since its first start.", _JOB),
    "job_failures_total": Metric("counter", "Jobs that have ended without success, counted likewise.", _JOB),
    "dead_letters_total": Metric("counter", "Sent messages that no actor has handled."),
    "refusals_total": Metric("counter", "Requests that this node has refused.", ("reason",)),
    "fsync_pending_seconds": Metric("gauge", "How long the present write of the log has taken so far."),
    "fsync_duration_seconds": Metric("histogram", "One write of the log, with its fsync."),
    "commit_duration_seconds": Metric("histogram", "From appending an entry to its result; on the leader."),
    "loop_lag_seconds": Metric("histogram", "How late a timer of the event loop runs."),
    "actors": Metric("gauge", "Actors that live here; replicated actors that are stored.", _CLASS),
    "actor_messages_total": Metric("counter", "Messages that actors have handled on this node.", _CLASS),
    "actor_failures_total": Metric(
        "counter", "Exceptions of receive and of hooks; for replicated actors, each failed message.", _CLASS
    ),
    "replicated_failures_total": Metric(
        "counter", "Failed messages, queries and timers of replicated actors.", (*_CLASS, "cause")
    ),
    "actor_application_errors_total": Metric("counter", "ApplicationErrors; they are no failures.", _CLASS),
    "actor_restarts_total": Metric("counter", "Restarts by a supervision strategy.", _CLASS),
    "actor_mailbox_messages": Metric("gauge", "Messages that wait in mailboxes.", _CLASS),
    "actor_receive_seconds_total": Metric("counter", "Time in receive, including its awaits.", _CLASS),
}

REFUSALS: Final = (
    "buffers",
    "certificate",
    "connections",
    "decoding",
    "descriptors",
    "disk_full",
    "handshakes",
    "host",
    "mailbox_full",
    "name",
    "observers",
    "overloaded",
    "role",
    "sessions",
    "shed",
    "store_full",
)
"""These begin at 0, so that a rate shows the first refusal."""

type Value = float | Histogram | Mapping[str, float] | Mapping[tuple[str, ...], float]
"""A metric with labels has a number for each value of them."""

type Sample = dict[str, Value]
"""The values of the metrics that apply to a system."""


def measure(registry: Registry, parts: Parts | None) -> None:
    """Switches on the measurements that cost time. A second call does nothing."""
    registry.measure()
    if parts is not None:
        parts.raft_host.proposals.measure()


def class_label(kind: type) -> str:
    return f"{kind.__module__}.{kind.__qualname__}"


def of_actors(registry: Registry, stored: Mapping[type, int]) -> Sample:
    """The metrics of any system. `stored` counts the replicated actors. Call `measure` first."""
    assert registry.meter is not None, "`measure` was called"
    cells = registry.cells()
    busy = [cell for cell in cells if cell.task is not None or cell.inbox is not None]
    counts, queued = Counter([cell.kind for cell in cells]) + Counter(stored), Counter[type]()
    for cell in busy:
        queued[cell.kind] += cell.queued
    totals, by_class = registry.meter.read(busy), defaultdict[str, dict[str, float]](dict)
    for kind in {*counts, *totals, *stored}:
        if not kind.__module__.startswith(_OWN_PACKAGES):
            label, total = class_label(kind), totals[kind]
            for name, value in {
                "actors": counts[kind],
                "actor_messages_total": total.messages,
                "actor_failures_total": total.failures,
                "actor_application_errors_total": total.application_errors,
                "actor_restarts_total": total.restarts,
                "actor_mailbox_messages": queued[kind],
                "actor_receive_seconds_total": total.seconds,
            }.items():
                by_class[name][label] = by_class[name].get(label, 0) + value
    refusals = dict.fromkeys(REFUSALS, 0) | registry.refused
    return {**by_class, "dead_letters_total": registry.dead_letters.count, "refusals_total": refusals}


def of_node(parts: Parts) -> Sample:
    """All metrics of a node. Call `measure` first, and this in the node's event loop."""
    node, data = parts.node, parts.replicas.store.data
    stored = Counter[type]()
    for name, actor_class in parts.replicas.registry.classes.items():
        key = store_keys.actor_key(name)
        stored[actor_class.kind] += data.count(key + b"/") + (data.get(key) is not None)
    sample = of_actors(node.registry, stored) | {"node_ready": parts.probe.health().is_ready}
    if not node.is_running:
        return sample
    now = status(parts.raft_host, parts.replicas)
    labels: tuple[str, ...] = now["node"], now["cluster"], now["version"]
    sample["node_info"] = {labels: 1}
    failures = Counter[tuple[str, ...]]()
    for (kind, cause), count in parts.replicas.telemetry.failures.items():
        failures["" if kind is None else class_label(kind), cause] += count
    sample["replicated_failures_total"] = failures
    sample["loop_lag_seconds"] = parts.loop_lag
    sample["certificate_expiry_timestamp_seconds"] = now.get("expires") or {}
    sample["certificate_warning_timestamp_seconds"] = now.get("warns") or {}
    return sample | _of_member(parts, now) | _of_jobs(now.get("jobs", {})) | _of_disk(parts, now)


def _of_member(parts: Parts, now: Mapping[str, Any]) -> Sample:
    host = parts.raft_host
    if host.raft is None:
        return {}
    peers = [each for each in members_of(host.raft, parts.node, parts.mesh) if each.node_id != now["node"]]
    return {
        "node_apply_blocked": bool(now["impaired"]),
        "raft_role": {str(role): role is host.raft.role for role in Role},
        "raft_term": now["term"],
        "raft_has_leader": now["leader"] is not None,
        "raft_commit_index": now["commit"],
        "raft_applied_index": now["applied"],
        "raft_peer_lag_entries": {peer.node_id: peer.lag for peer in peers if peer.lag is not None},
        "raft_peer_connected": {peer.node_id: peer.is_connected for peer in peers},
        "raft_elections_total": host.notices[Campaigning],
        "raft_leader_changes_total": host.notices[Leading] + host.notices[Following],
        "snapshot_failures_total": host.applier.snapshotter.failures,
        "store_size_bytes": now["memory"]["size"],
        "store_limit_bytes": now["memory"]["limit"],
        "store_unreadable": now["check"]["unreadable"],
        "store_checking": not now["check"]["is_done"],
        "clock_skew_seconds": now["skew"],
        "sessions": parts.replicas.store.data.count(store_keys.SESSIONS),
        "leases": len(parts.replicas.leases.grants),
        "outbox_messages": now["outbox"]["waiting"],
        "outbox_age_seconds": now["outbox"]["age"],
        "outbox_dead_letters": now["outbox"]["dead"],
        "timer_overdue_seconds": now["outbox"]["overdue"],
        "paused": {"*": 0} | {name or "*": 1 for name in now["paused"]},
        "commit_duration_seconds": host.proposals.durations or Histogram(),
    }


def _of_jobs(classes: Mapping[str, Mapping[str, float]]) -> Sample:
    states: dict[tuple[str, ...], float] = {
        (name, state): figures[state]
        for name, figures in classes.items()
        for state in ("waiting", "running", "paused", "dead")
    }
    sample: Sample = {"jobs": states}
    for metric in METRICS:
        if metric.startswith("job_"):
            sample[metric] = {name: figures[metric.split("_")[1]] for name, figures in classes.items()}
    return sample


def _of_disk(parts: Parts, now: Mapping[str, Any]) -> Sample:
    if not (space := now.get("space")):
        return {}
    return {
        "log_size_bytes": space["log"],
        "snapshot_size_bytes": space["snapshot"],
        "disk_free_bytes": space["free"],
        "disk_size_bytes": space["total"],
        "disk_reserve_bytes": space["reserve"],
        "disk_low": space["is_low"],
        "fsync_pending_seconds": now["writing"],
        "fsync_duration_seconds": parts.raft_host.log_storage.durations,
    }
