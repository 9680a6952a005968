"""Collects the slow and backlogged actors of many nodes, for `casty actors busy` and the web page.

Nodes with any role are asked, because a web worker with a client's certificate runs actors too. Their answers
are therefore checked and cut to size here.
"""

import asyncio
import heapq
from collections.abc import Iterable
from typing import Final, cast

from casty.base.text import escape_name, printable, truncate_utf8
from casty.cluster.busy_actors import RANKED_MAX, TEXT_BYTES_MAX
from casty.cluster.monitor import MONITOR_SERVICE
from casty.cluster.parts import Parts
from casty.errors import ApplicationError, CastyError, NotPermittedError
from casty.monitoring.formatting import counted, duration
from casty.monitoring.json_output import BusyOutput, ListedBusyActor
from casty.monitoring.tables import BUSY_NUMBERS
from casty.monitoring.traffic import ANSWER_SECONDS, NUMBER_MAX, member_ids
from casty.network.roles import ANY_ROLE, MEMBER, fields_of
from casty.node.address import CLI_ADDRESS
from casty.raft.types import NodeId

NO_ANSWER: Final = "does not answer"
TOO_OLD: Final = "needs Casty 2.1 or later"
INVALID: Final = "sent an invalid answer"

_UNKNOWN_TO_2_0: Final = "accepts only 'traffic' and 'failures' requests"
"""Part of the error with which Casty 2.0 answers. It has no code for an unknown operation."""


def known_nodes(parts: Parts) -> set[str]:
    """Return the ids of this node and of all nodes that it has heard of, except those of `casty` commands."""
    addresses = dict(parts.mesh.address_book.known()) | {parts.node.identity.node_id: parts.node.advertise}
    return member_ids(parts) | {node_id for node_id, at in addresses.items() if str(at) != CLI_ADDRESS}


async def collect_busy_actors(parts: Parts, node_ids: Iterable[str], op: str, seconds: float) -> BusyOutput:
    """Send the request `op` to the nodes, and rank the actors in their answers. The oldest handler is first.

    The caller must have the role that `op` needs, since a refusal is taken as a sign of an older version.
    """
    counts: dict[str, int] = {}
    missing: dict[str, str] = {}
    actors: list[ListedBusyActor] = []
    members = member_ids(parts)

    async def ask(node_id: str) -> None:
        ref = parts.remote.ref(NodeId(node_id), MONITOR_SERVICE, MEMBER if node_id in members else ANY_ROLE)
        try:
            reply: object = await ref.ask({"op": op}, timeout=seconds)
        except (CastyError, ApplicationError) as error:
            is_old = isinstance(error, NotPermittedError) or _UNKNOWN_TO_2_0 in str(error)
            missing[node_id] = TOO_OLD if is_old else NO_ANSWER
            return
        try:
            counts[node_id], listed = parse_busy_actors(node_id, reply)
        except ValueError:
            missing[node_id] = INVALID
        else:
            actors.extend(listed)

    await asyncio.gather(*map(ask, sorted(node_ids)))
    actors.sort(key=lambda each: (-each["seconds"], -each["queued"], each["node"], each["actor"]))
    others = actors[RANKED_MAX:]
    fullest = heapq.nlargest(RANKED_MAX, actors, key=lambda each: each["queued"])
    return {
        "actors": actors[:RANKED_MAX] + [each for each in others if each["queued"] and each in fullest],
        "busy": dict(sorted(counts.items())),
        "missing": dict(sorted(missing.items())),
    }


async def busy_actors_card(parts: Parts, *, browse: bool) -> dict[str, object]:
    """Return the response of `/busy`. Without `browse`, it has neither actors' names nor source code.

    A non-member node reports only itself, because its certificate may not allow it to ask others.
    """
    node_ids: set[str] = {parts.node.identity.node_id}
    if parts.node.options.member:
        node_ids |= known_nodes(parts) & {*parts.peers(), *member_ids(parts)}
    output = await collect_busy_actors(parts, node_ids, "poll_busy", ANSWER_SECONDS)
    if not browse:
        for actor in output["actors"]:
            actor["actor"] = "(hidden)"
            actor["code"] = None
    return {"table": busy_rows(output["actors"]), "notes": busy_notes(output)}


def parse_busy_actors(node_id: str, reply: object) -> tuple[int, list[ListedBusyActor]]:
    """Return a node's number of busy actors, and those that it lists. Raise ValueError if it is malformed."""
    match fields_of(reply):
        case {"busy": int(count), "actors": list()} as fields if 0 <= count <= NUMBER_MAX:
            listed = cast("list[object]", fields["actors"])[: 2 * RANKED_MAX]
            return count, [_parse_actor(node_id, each) for each in listed]
        case _:
            raise ValueError("the reply lacks a valid count or list of busy actors")


def _parse_actor(node_id: str, value: object) -> ListedBusyActor:
    match fields_of(value):
        case {
            "actor": str(actor),
            "actor_class": str(actor_class),
            "seconds": int(seconds) | float(seconds),
            "queued": int(queued),
            "message_class": None | str() as message_class,
            "location": None | str() as location,
            "code": None | str() as code,
        } if 0 <= seconds <= NUMBER_MAX and 0 <= queued <= NUMBER_MAX:
            return {
                "node": node_id,
                "actor": truncate_utf8(actor, TEXT_BYTES_MAX),
                "actor_class": truncate_utf8(actor_class, TEXT_BYTES_MAX),
                "seconds": seconds,
                "queued": queued,
                "message_class": message_class and truncate_utf8(message_class, TEXT_BYTES_MAX),
                "location": location and truncate_utf8(location, TEXT_BYTES_MAX),
                "code": code and truncate_utf8(code, TEXT_BYTES_MAX),
            }
        case _:
            raise ValueError("a busy actor has a missing or invalid field")


def busy_rows(actors: Iterable[ListedBusyActor]) -> list[tuple[str, ...]]:
    """Return the table of busy actors: a header row, then one row for each actor."""
    return [("ACTOR", "NODE", "CLASS", *BUSY_NUMBERS, "MESSAGE", "WAITING AT"), *map(_row, actors)]


def _row(actor: ListedBusyActor) -> tuple[str, ...]:
    return (
        escape_name(actor["actor"]),
        actor["node"],
        printable(actor["actor_class"]),
        duration(actor["seconds"]),
        f"{actor['queued']:,}",
        printable(actor["message_class"] or "-"),
        printable(": ".join(filter(None, (actor["location"], actor["code"]))) or "-"),
    )


def busy_notes(output: BusyOutput) -> list[str]:
    """Return the sentences that say how many actors are busy, and which nodes the table leaves out."""
    total = sum(output["busy"].values())
    summary = f"{counted(total, 'busy actor')} on {counted(len(output['busy']), 'node')}."
    if total > len(output["actors"]) > 0:
        summary += " Only the longest running handlers and the fullest mailboxes are listed."
    return [summary, *(f"Not listed: {node_id} {why}." for node_id, why in output["missing"].items())]
