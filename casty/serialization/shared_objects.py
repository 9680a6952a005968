"""Find the mutable objects that a stored value holds in several places, so that each stays one object. Pure.

The functions take the list that `ValueCodec.encode` fills as `seen`, which has an item for each occurrence.
"""

from collections import Counter, defaultdict, deque
from collections.abc import Iterable
from typing import Final

from casty.serialization.ordered_sets import SETS
from casty.serialization.records import is_record
from casty.serialization.value_codec import ValueCodec

_CONTAINERS: Final[frozenset[type]] = frozenset({list, dict, deque, defaultdict, Counter, *SETS})


def shared_among(objects: list[object]) -> list[int]:
    """Return the ids of the objects that occur more than once, in order of appearance."""
    return [identity for identity, times in Counter(map(id, objects)).items() if times > 1]


def repetitions(objects: list[object]) -> int:
    """Return the number of occurrences that are not the first of their object."""
    return len(objects) - len(set(map(id, objects)))


def has_converted(objects: list[object]) -> bool:
    """Return whether some object is of a class that was registered with `encode` and `decode`."""
    return not all(cls in _CONTAINERS or is_record(cls) for cls in set(map(type, objects)))


def splits_an_object(codec: ValueCodec, encoded: Iterable[bytes], original: list[object]) -> bool:
    """Return whether decoding these results of `encode_sharing` would make two of an `original` object.

    Only a registered class can do that, because its `decode` function may copy what it is given.
    """
    if not has_converted(original):
        return False
    objects: dict[int, object] = {}
    decoded: list[object] = []
    for data in encoded:
        codec.encode(codec.decode_sharing(data, objects), seen=decoded)
    return repetitions(decoded) < repetitions(original)
