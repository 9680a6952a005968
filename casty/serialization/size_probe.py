"""Find out early that a value with repeated parts is too large to encode. Pure.

After `v = [v, v]` has run sixty times, `v` consists of sixty lists, but its encoding has 2**60. The encoder's
count of bytes does stop that, but only after many seconds, because each call adds just two bytes. A walk that
visits each object once computes the size quickly. Such a walk would slow an ordinary value by half, however.

The encoder therefore shows the probe a sample of what it is lowering, once in `SAMPLE_BYTES`. Only a sample
that has been seen before lets the walk take a few steps. The probe never refuses a value that fits, so it
affects only how soon the error comes.
"""

from collections import Counter, defaultdict, deque
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from itertools import islice
from typing import Any, Final

from casty.serialization.dataclass_codec import ABSENT, DataclassCodec
from casty.serialization.keys import TEXTS
from casty.serialization.ordered_sets import FROZENSETS, SETS
from casty.serialization.round_trip import PLAIN

SAMPLE_BYTES: Final = 1 << 16
_SAMPLE_ITEMS: Final = 8
"""A container is recognized by its first items, because the encoder may hold only a copy of it."""
_STEPS_PER_REPEAT: Final = 64
"""This many steps take about a hundredth of the time for lowering `SAMPLE_BYTES` in small containers."""

_SEQUENCES: Final[frozenset[type]] = frozenset({list, tuple, deque, *SETS, *FROZENSETS})
_MAPPINGS: Final[frozenset[type]] = frozenset({dict, defaultdict, Counter})


class SizeProbe:
    """Measures one value while it is being lowered. `codecs` has the record classes that the encoder knows."""

    def __init__(self, value: object, codecs: Mapping[type, DataclassCodec]) -> None:
        self.size = 0
        """A lower bound on the number of bytes in the value's encoding."""
        self._samples: set[tuple[int, ...]] = set()
        self._steps = _sizes_in(value, codecs)

    def record_sample(self, items: Iterable[object]) -> None:
        """Record the items of the container that is being lowered. If they are a repeat, advance the walk."""
        sample = tuple(map(id, islice(items, _SAMPLE_ITEMS)))
        if sample in self._samples:
            self.size = max([self.size, *islice(self._steps, _STEPS_PER_REPEAT)])
        self._samples.add(sample)


def _sizes_in(root: object, codecs: Mapping[type, DataclassCodec]) -> Iterator[int]:
    """Walk each object in a value once. Yield at each step a number of bytes that the value needs at least.

    Every object counts as one byte, plus the length of a string. Even a table needs that much.
    """
    sizes: dict[int, int] = {}
    children_by_id: dict[int, Collection[Any]] = {}  # it keeps temporary objects alive, and so their ids unique
    stack: list[tuple[object, bool]] = [(root, False)]
    while stack:
        value, are_children_done = stack.pop()
        if are_children_done:
            sizes[id(value)] = 1 + sum(
                1 + len(child) if type(child) in TEXTS else sizes.get(id(child), 1)
                for child in children_by_id[id(value)]
            )
            yield sizes[id(value)]
        elif id(value) not in children_by_id:
            children = children_by_id[id(value)] = _children_of(value, codecs)
            for _ in range(0, len(children), _SAMPLE_ITEMS):  # a long container takes many steps
                yield 0
            stack.append((value, True))
            distinct = {id(child): child for child in children if type(child) not in PLAIN}
            stack += [(child, False) for child in distinct.values()]


def _children_of(value: Any, codecs: Mapping[type, DataclassCodec]) -> Collection[Any]:
    cls: type = value.__class__
    if cls in _SEQUENCES:
        children: Collection[Any] = value
        return children
    if cls in _MAPPINGS:  # a table writes the str keys of many dicts only once
        return [*(key for key in value if type(key) is not str), *value.values()]
    if cls in codecs:
        with suppress(Exception):  # the encoder reports a record whose fields cannot be read
            return [field for field in codecs[cls].values_of(value) if field is not ABSENT]
    return ()
