"""`casty snapshot`: make every member take a snapshot."""

import argparse

from casty.base.arguments import checked_seconds
from casty.base.stalls import stall_timeout
from casty.base.text import printable
from casty.cli.admin.progress import ProgressLine, snapshot_progress
from casty.cli.admin.status import fetch_cluster_report
from casty.cli.exit_status import EXIT_REFUSED
from casty.cli.output import say, write
from casty.cluster.admin import status_of
from casty.cluster.system import DistributedActorSystem, parts_of
from casty.errors import CastyError, ChangeRefusedError
from casty.monitoring.json_output import SnapshotResult, to_json
from casty.monitoring.report import GONE, Report, State
from casty.monitoring.survey import ask_member
from casty.raft.events import Result


async def take_snapshots(system: DistributedActorSystem, arguments: argparse.Namespace) -> int:
    """Run `casty snapshot` and return its exit status."""
    seconds = checked_seconds("--timeout", arguments.timeout)
    report = await fetch_cluster_report(system)
    if report.leader is None:
        raise ChangeRefusedError("nothing was done, because the cluster has no leader; see `casty status`")
    results: dict[str, SnapshotResult] = {}
    # A member applies nothing while its callback saves the state. If all did so at once, writes would stop.
    for node_id in sorted(report.members):
        result = results[node_id] = await _take(system, report, node_id, seconds)
        if not arguments.json:
            error = result["error"]
            text = f"has a snapshot up to entry {result['index']}" if error is None else f"failed: {error}"
            say(printable(f"{node_id} {text}"))
    if arguments.json:
        write(to_json({"members": results}))
    return EXIT_REFUSED if any(result["index"] is None for result in results.values()) else 0


async def _take(system: DistributedActorSystem, report: Report, node_id: str, seconds: float) -> SnapshotResult:
    state = report.state(report.members[node_id])
    if state in GONE or state is State.DUPLICATE:
        return {"index": None, "error": f"it {state}"}
    if "first" not in report.raft_fields(node_id):
        return {
            "index": None,
            "error": "it needs Casty 2.1 or later; upgrade it, or call create_snapshot() on it",
        }
    parts = parts_of(system)
    line = ProgressLine()

    async def poll() -> str:
        text = snapshot_progress(await status_of(parts.remote, node_id), report.committed)
        line.show(text)
        return text

    try:
        with line:
            async with stall_timeout(seconds, poll):
                answer = await ask_member(parts, node_id, {"op": "take_snapshot"}, None)
    except CastyError as error:
        return {"index": None, "error": str(error)}
    except TimeoutError:
        return {"index": None, "error": f"it has made no progress for {seconds:g} s, but may still finish"}
    if answer["result"] != Result.DONE:
        return {"index": None, "error": answer["reason"]}
    return {"index": answer["index"], "error": None}
