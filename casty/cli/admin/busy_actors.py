"""`casty actors busy`: show what the slow and backlogged ordinary and distributed actors are waiting for."""

import argparse
import sys
from collections.abc import Iterator

from casty.base.arguments import checked_seconds
from casty.cli.admin.tables import Block, TextTable, format_blocks
from casty.cli.output import write
from casty.cluster.system import DistributedActorSystem, parts_of
from casty.errors import ChangeRefusedError, NotPermittedError
from casty.monitoring.busy_actors import busy_notes, busy_rows, collect_busy_actors, known_nodes
from casty.monitoring.json_output import BusyOutput, to_json
from casty.network.roles import ADMINISTRATOR


async def show_busy_actors(system: DistributedActorSystem, arguments: argparse.Namespace) -> None:
    """Ask every known node, and print the result. Raise ChangeRefusedError if none of them can answer."""
    seconds = checked_seconds("--timeout", arguments.timeout)
    parts = parts_of(system)
    certificates = parts.mesh.certificates
    # The nodes would refuse too, but their refusal looks like that of a version without this operation.
    if certificates is not None and certificates.own.role < ADMINISTRATOR:
        raise NotPermittedError(f"listing the busy actors {certificates.own.missing_role(ADMINISTRATOR)}")
    output = await collect_busy_actors(parts, known_nodes(parts), "busy", seconds)
    if not output["busy"]:
        reasons = "; ".join(f"{node_id} {why}" for node_id, why in output["missing"].items())
        raise ChangeRefusedError(f"no node has listed its actors: {reasons}")
    write(to_json(output) if arguments.json else format_blocks(_lines(output), sys.stdout))


def _lines(output: BusyOutput) -> Iterator[Block]:
    """Lay out the table. The awaited lines follow it, because they are too long for a column."""
    if output["actors"]:
        rows = busy_rows(output["actors"])
        yield TextTable([row[:-1] for row in rows], key_columns=2, optional=("CLASS",))
        # Many actors often wait for the same thing.
        waiting: dict[str, list[str]] = {}
        for actor, (name, node_id, *_, line) in zip(output["actors"], rows[1:], strict=True):
            if actor["location"]:
                waiting.setdefault(line, []).append(f"{name} on {node_id}")
        for line, names in waiting.items():
            yield from ("", f"{', '.join(names)} {'waits' if len(names) == 1 else 'wait'} at", f"  {line}")
        yield ""
    yield from busy_notes(output)
