"""The journals in which hosts record what their actors do, and the checks of those records.

Times come from `time.monotonic`, which all processes of a machine share.
"""

import json
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import pairwise
from pathlib import Path
from typing import Literal, NamedTuple


class Record(NamedTuple):
    """One line of a host's journal file: an actor instance started, handled a message or stopped."""

    time: float
    event: Literal["start", "message", "stop"]
    key: str
    process: int
    instance: int
    """A number that identifies the instance within its process."""
    token: int
    """The fencing token of the instance's lease."""
    held_until: float
    """When the instance's lease would expire without another renewal."""
    number: int | None = None
    """The sequence number of the message, if the event is "message"."""


class Instance(NamedTuple):
    """One run of a distributed actor in one process, from its start until it stopped or its lease expired."""

    began: float
    ended: float
    """When `on_stop` returned or, if it never did, the last expiry time that the instance saw for its lease."""
    process: int
    token: int


def read_records(folder: Path) -> dict[str, list[Record]]:
    """Read the `*.journal` files in `folder`, and return each actor key's records in order of time.

    An incomplete last line, which a killed process may leave, is ignored.
    """
    by_key = defaultdict[str, list[Record]](list)
    for path in folder.glob("*.journal"):
        *lines, _torn = path.read_text(encoding="utf-8").split("\n")
        for line in lines:
            record = Record(*json.loads(line))
            by_key[record.key].append(record)
    return {key: sorted(records, key=lambda record: record.time) for key, records in by_key.items()}


def instances_of(records: Iterable[Record]) -> list[Instance]:
    """Return the runs of one distributed actor, oldest first, given its journal records in order of time."""
    by_instance = defaultdict[tuple[int, int], list[Record]](list)
    for record in records:
        by_instance[record.process, record.instance].append(record)
    instances: list[Instance] = []
    for own in by_instance.values():
        last = own[-1]
        ended = last.time if last.event == "stop" else max(last.time, last.held_until)
        instances.append(Instance(own[0].time, ended, last.process, last.token))
    return sorted(instances)


def violations(by_key: Mapping[str, Sequence[Record]], required: Mapping[str, set[int]]) -> Iterator[str]:
    """Yield a description of each overlap of instances, stale fencing token, and misordered or lost message.

    Args:
        by_key: The result of `read_records`.
        required: The sequence numbers of the messages that each actor must have handled, by key.
    """
    for key in sorted(by_key.keys() | required.keys()):
        records = by_key.get(key, ())
        for old, new in pairwise(instances_of(records)):
            if new.began < old.ended:
                yield f"two instances of {key} overlap by {old.ended - new.began:.3f} s: {old} and {new}"
            if new.token < old.token or (new.token == old.token and new.process != old.process):
                yield f"the token of {key} did not rise: {old} was followed by {new}"
        handled = [record.number for record in records if record.number is not None]
        for earlier, later in pairwise(handled):
            if later <= earlier:
                yield f"{key} handled message {later} after message {earlier}"
        if lost := required.get(key, set()).difference(handled):
            yield f"{key} never handled the messages {sorted(lost)}"
