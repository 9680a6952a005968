"""A case that cuts the power at every step of installing a snapshot over a conflicting log (SNAP-14)."""

import shutil
from pathlib import Path
from typing import Final

from conformance.case import Harm, Layer, case
from conformance.cases.common.snapshots import expect_values, install_snapshot
from conformance.cases.common.steps import INSPECTION
from conformance.harness.env import CaseEnv
from conformance.harness.node.disk import has_io_uring
from conformance.harness.node.power_cut import complete, moment, power_cuts, restore, tracing
from conformance.harness.peer.scripted_cluster import ScriptedCluster, entries
from conformance.outcome import ExpectationFailed, Unsupported
from conformance.trace.record import Marked

OLD_TERM: Final = 1
"""The term of the entries that the node has acknowledged before it receives the snapshot."""
OLD_LAST_INDEX: Final = 8
SNAPSHOT_TERM: Final = 2
"""The term of the snapshot's last entry, and of the leader that sends it."""


@case(
    "P-74",
    "SNAP-14",
    "SNAP-4",
    "SNAP-6",
    "PERSIST-7",
    layer=Layer.DISK,
    harm=Harm.DURABILITY,
    capabilities=INSPECTION,
    tools=("strace",),
    seconds=180,
)
async def snapshot_replaces_the_log_atomically(env: CaseEnv) -> None:
    """After a power cut during InstallSnapshot, a server has either its old log or only the snapshot.

    given: n1 has acknowledged entries of term 1 up to index 8, and its system calls are traced. It installs a
        conflicting snapshot that ends at index 5 in term 2. In a second run, the snapshot ends at index 12
    when: n1 starts on each distinct state that a power cut during the installation could leave
    expect: it has the snapshot and no old entry after it. If it had not confirmed the snapshot yet, it may
        instead have its old entries
    why: old entries after the snapshot would extend a history that they never belonged to. Without either the
        log or the snapshot, n1 has lost entries that may be committed
    hint: make the snapshot durable first, and on startup discard a log that does not contain its last entry
    """
    for snapshot_index in (5, 12):
        await _cut_power_during_install(env, snapshot_index)


async def _cut_power_during_install(env: CaseEnv, snapshot_index: int) -> None:
    """Require a node to keep its old log or the new snapshot, wherever a power cut interrupts the install.

    The node installs the snapshot once under strace, and then restarts on each disk state that could remain.
    """
    trace_file = env.folder / f"calls-{snapshot_index}.txt"
    scripted = await env.scripted(launch=env.launch(data=f"data-{snapshot_index}"), under=tracing(trace_file))
    node = scripted.node
    old_leader, new_leader = scripted.peers
    await scripted.follow(old_leader, entries(*[OLD_TERM] * (OLD_LAST_INDEX - 1)))
    scripted.term = SNAPSHOT_TERM
    await scripted.replicate(new_leader, (1, OLD_TERM), [])

    started_at = moment(trace_file)
    await install_snapshot(scripted, new_leader, (snapshot_index, SNAPSHOT_TERM))
    confirmed_at = moment(trace_file)

    pid = node.process.pid
    may_use_io_uring = has_io_uring(node)
    await node.kill()
    await complete(trace_file, pid)
    data_dir = Path(node.launch.data_dir)
    cuts = [cut for cut in power_cuts(trace_file, data_dir) if cut.until >= started_at]
    if may_use_io_uring and all(cut.until >= confirmed_at for cut in cuts):
        raise Unsupported("the node uses io_uring, and strace does not show how it stores a snapshot")

    node.under = ()
    node.fork_server_for_restarts = env.fork_server
    for cut in cuts:
        shutil.rmtree(data_dir)
        restore(cut.remains, data_dir)
        env.trace.append(Marked(env.trace.now(), node.node_id, "tampered", f"a power cut after {cut.call}"))
        try:
            await scripted.rejoin(*scripted.peers)
            await _expect_log_or_snapshot(scripted, snapshot_index, is_confirmed=cut.until >= confirmed_at)
        except ExpectationFailed as failure:
            failure.expected += f", although the power failed after {cut.call}; changed files: {cut.changes}"
            raise
        await node.kill()
    await scripted.close()


async def _expect_log_or_snapshot(
    scripted: ScriptedCluster, snapshot_index: int, *, is_confirmed: bool
) -> None:
    """Check that a restarted node has either its old log or the snapshot without that log.

    If `is_confirmed`, the node had acknowledged the snapshot before the power cut, so it must have it.
    """
    _, leader = scripted.peers
    snapshot_end = (snapshot_index, SNAPSHOT_TERM)

    async def has_entry(position: tuple[int, int]) -> bool:
        response = await leader.ask(leader.append(SNAPSHOT_TERM, position))
        return bool(response["success"])

    status = await scripted.status()
    if status.get("snapshot_index") == snapshot_index or await has_entry(snapshot_end):
        for index in range(snapshot_index + 1, OLD_LAST_INDEX + 1):
            if await has_entry((index, OLD_TERM)):
                raise ExpectationFailed(
                    f"no entry of the conflicting log after the snapshot up to {snapshot_end}",
                    f"the snapshot, followed by entry {(index, OLD_TERM)}",
                    rules=("SNAP-14",),
                )
        await scripted.replicate(leader, snapshot_end, [], commit=snapshot_index)
        await expect_values(scripted, snapshot_index, a=1, b="two")
    elif is_confirmed:
        raise ExpectationFailed(
            f"the snapshot up to {snapshot_end}, which n1 had confirmed", "no snapshot", rules=("SNAP-4",)
        )
    else:
        # The entries from the snapshot's last index on are known to conflict, so it is safe to lose them.
        needed = (min(OLD_LAST_INDEX, snapshot_index - 1), OLD_TERM)
        if not await has_entry(needed):
            raise ExpectationFailed(
                f"the acknowledged entries up to {needed}, or the snapshot up to {snapshot_end}",
                "neither",
                rules=("SNAP-14",),
            )
