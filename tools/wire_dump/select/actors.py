"""Finds the actors that each frame concerns, for the fields `actor` and `job`.

A reply carries only its request's id, and a worker's report only its job's revision, so both depend on earlier
frames. A job concerns two actors: the one that enqueued it, and its queue.
"""

import re
from collections import OrderedDict
from collections.abc import Iterable, Iterator
from dataclasses import replace
from typing import Any, Final

from conformance.wire.batch import STAMP_BYTES, Batch
from conformance.wire.message import Message
from conformance.wire.msgpack_writer import is_list
from conformance.wire.problem import PayloadError
from wire_dump.read.events import Event, FrameEvent
from wire_dump.read.requests import QUEUE_PREFIX, Item, decode_items

MAX_REMEMBERED: Final = 65_536
"""The number of unanswered requests, and of jobs, beyond which the oldest are forgotten."""

_REQUEST_KINDS: Final = {"ASK_RES": "ASK_REQ", "RESPONSES": "REQUESTS"}


def needs_actors(expression: str | None, output: str) -> bool:
    """Return whether a filter or output format may use the actors, which are expensive to find."""
    return output == "json" or re.search(r"\b(actor|job)\b", f"{expression} {output}") is not None


class ActorTracker:
    """Labels frames with their actors. It must see every frame in order, including those that are not shown."""

    def __init__(self) -> None:
        self._requests = OrderedDict[tuple[int, str | None, str, int], list[str]]()
        """The actors of each unanswered request, receiver first, by connection, sender, frame kind and id."""
        self._jobs = OrderedDict[bytes, list[str]]()
        """The queue and the actor of each job, by revision."""

    def label_all(self, events: Iterable[Event]) -> Iterator[Event]:
        """Yield the events, with `actors` set on each frame."""
        return map(self.label, events)

    def label(self, event: Event) -> Event:
        """Return the event, with `actors` set if it is a valid frame."""
        if not isinstance(event, FrameEvent) or isinstance(event.decoded, PayloadError):
            return event
        actors = set(self._find_actors(event, event.decoded)) - {""}
        return replace(event, actors=tuple(sorted(actors)))

    def _find_actors(self, event: FrameEvent, message: Message) -> Iterator[str]:
        match message.kind:
            case "ACTOR_MSG" | "LOOKUP_REQ" | "LOOKUP_RES":
                yield message.name
            case "ASK_REQ":
                yield from self._on_request(event, {**message.fields, "address": message.name})
            case "ASK_RES":
                yield from self._on_response(event, dict(message.fields))
            case "REQUESTS":
                for request in decode_items(message):
                    yield from self._on_request(event, request)
            case "RESPONSES":
                for response in decode_items(message):
                    yield from self._on_response(event, response)
            case "APPEND_ENTRIES_REQ":
                for entry in message["entries"]:
                    yield from self._on_entry(entry.data)
            case _:
                return

    def _on_request(self, event: FrameEvent, request: Item) -> list[str]:
        address = request.get("address", request.get("name"))
        if not isinstance(address, str):
            return []
        actors = [address]
        if address.startswith(QUEUE_PREFIX):
            for revision in _job_revisions(request.get("message")):
                actors += self._jobs.get(revision, [])
        _remember(self._requests, (event.connection, event.source, event.frame.kind, request["id"]), actors)
        return actors

    def _on_response(self, event: FrameEvent, response: Item) -> Iterator[str]:
        key = (event.connection, event.target, _REQUEST_KINDS[event.frame.kind], response["id"])
        actors = self._requests.pop(key, [])
        yield from actors
        attempts = response.get("value")
        if not (actors and actors[0].startswith(QUEUE_PREFIX) and is_list(attempts)):
            return
        for attempt in attempts:
            match attempt:
                case [bytes(revision), _, _, _, str(actor), *_]:  # The reply to a take (JOB-1).
                    _remember(self._jobs, revision, [actors[0], actor])
                    yield actor
                case _:
                    pass

    def _on_entry(self, data: bytes) -> Iterator[str]:
        try:
            batch = Batch.decode(data)
        except ValueError:
            return
        for start, _ in batch.ranges:
            yield from _addresses(start)
        for key, value in batch.keys.items():
            addresses = _addresses(key)
            if key.startswith(b"j") and value is not None:  # A job marker names its queue (JOB-3).
                _remember(self._jobs, _job_revision(key), [value.decode(errors="replace"), *addresses])
            yield from addresses
            yield from self._jobs.get(_job_revision(key), [])


def _remember[K](table: OrderedDict[K, list[str]], key: K, actors: list[str]) -> None:
    table[key] = actors
    if len(table) > MAX_REMEMBERED:
        table.popitem(last=False)


def _addresses(key: bytes) -> list[str]:
    """Return the actor addresses in a store key (REPLICA-6)."""
    parts = key[1:].decode(errors="replace").split("\0")
    if key.startswith((b"o", b"x")):
        return parts[:2]
    if key.startswith((b"a", b"r", b"t", b"i", b"j", b"y", b"v")):
        return parts[:1]
    return []


def _job_revision(key: bytes) -> bytes:
    """Return the revision that ends the key of a job marker, progress value or queue row, or else no bytes."""
    if key.startswith((b"j", b"h")):
        return key[-STAMP_BYTES:]
    if key.startswith(b"r" + QUEUE_PREFIX.encode()):
        return key[:-2].replace(b"\0\xff", b"\0")[-STAMP_BYTES:]  # REPLICA-7 escapes zero bytes.
    return b""


def _job_revisions(message: Any) -> list[bytes]:
    """Return the revisions of the jobs in a worker's message (JOB-1, JOB-9, JOB-10)."""
    match message:
        case ["report", bytes(revision), *_]:
            return [revision]
        case ["heartbeat" | "progress", *attempts]:
            return [each[0] for each in attempts if is_list(each) and each and isinstance(each[0], bytes)]
        case _:
            return []
