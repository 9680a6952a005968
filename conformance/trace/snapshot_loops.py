"""Finds snapshot transfers that repeat instead of finishing, so that a failure report can point them out."""

from collections import Counter
from collections.abc import Collection, Iterable, Iterator
from typing import Final, NamedTuple

from conformance._protocol import INSTALL_SNAPSHOT_REQ, INSTALL_SNAPSHOT_RES
from conformance.trace.record import Record, Sent
from conformance.wire.message import Message, PayloadError, decode

LOOP_MIN: Final = 4
"""The number of responses to one chunk that indicates a loop. Reconnecting can repeat a chunk once or twice."""


class _Transfer(NamedTuple):
    leader: str | None
    follower: str | None
    term: int
    last_index: int
    size: int


def describe_snapshot_loops(records: Iterable[Record], nodes: Collection[str]) -> list[str]:
    """Return a note for each transfer in which one of `nodes` kept sending a chunk that was already answered.

    Unanswered chunks do not count, because a leader must resend them. The notes never affect a verdict.
    """
    counts = Counter[tuple[_Transfer, int]]()
    last_responses: dict[tuple[_Transfer, int], Message] = {}
    for transfer, offset, response in _answered_chunks(records):
        if transfer.leader in nodes:
            counts[transfer, offset] += 1
            last_responses[transfer, offset] = response
    notes: dict[_Transfer, str] = {}
    for (transfer, offset), count in counts.most_common():
        if count < LOOP_MIN or transfer in notes:
            continue
        response = last_responses[transfer, offset]
        reply = (
            "reported it as installed" if response["installed"] else f"asked for offset {response['offset']:,}"
        )
        notes[transfer] = (
            f"{transfer.leader} sent the same snapshot to {transfer.follower} in a loop "
            f"(last index {transfer.last_index}, {transfer.size:,} bytes, term {transfer.term}). "
            f"{transfer.follower} answered the chunk at offset {offset:,} a total of {count:,} times, "
            f"and its last response {reply}."
        )
    return list(notes.values())


def _answered_chunks(records: Iterable[Record]) -> Iterator[tuple[_Transfer, int, Message]]:
    """Yield the transfer, offset and response of each chunk whose response was delivered promptly."""
    in_flight: dict[tuple[int, int], tuple[_Transfer, int]] = {}
    for record in records:
        if not isinstance(record, Sent) or record.frame.type not in (
            INSTALL_SNAPSHOT_REQ,
            INSTALL_SNAPSHOT_RES,
        ):
            continue
        try:
            message = decode(record.frame)
        except PayloadError:
            continue
        key = (record.connection, message["seq"])
        if record.frame.type == INSTALL_SNAPSHOT_REQ:
            transfer = _Transfer(
                record.source, record.target, message["term"], message["last_included_index"], message["size"]
            )
            in_flight[key] = (transfer, message["offset"])
        elif key in in_flight and record.fate == "passed":
            transfer, offset = in_flight.pop(key)
            yield transfer, offset, message
