"""Lower a value so that each object in it is written once, however many places hold it. Pure.

    shared[0, [shared[1, first object], shared[2, second object], …, shared[0, the value]]]

Each place that holds such an object has only `shared[number, nil]`. A decoder keeps the first value that it
meets for a number, so the whole expression means the value. A value without shared objects is written as usual.

The objects come first, each after those that it holds. If one were written at its first place instead, a later
place could be decoded before it, because a decoder reads dict keys and optional fields in another order.
"""

from collections import Counter, defaultdict, deque
from collections.abc import Callable, Iterable
from functools import partial
from graphlib import CycleError, TopologicalSorter
from hashlib import blake2b
from itertools import chain
from typing import Any, Final, override

from casty.base import _protocol as p
from casty.serialization.columns import ROWS_MIN
from casty.serialization.dataclass_codec import ABSENT
from casty.serialization.encoder import Encoder
from casty.serialization.fields import is_mutable
from casty.serialization.keys import TEXTS
from casty.serialization.lowering import Lower
from casty.serialization.ordered_sets import FROZENSETS, SETS
from casty.serialization.packing import Extension, extension
from casty.serialization.round_trip import PLAIN
from casty.serialization.value_limits import NestingError

_SEQUENCES: Final[frozenset[type]] = frozenset({list, tuple, deque, *SETS, *FROZENSETS})
_MAPPINGS: Final[frozenset[type]] = frozenset({dict, frozendict, defaultdict, Counter})
_IMMUTABLE: Final[frozenset[type]] = frozenset({tuple, frozendict, *FROZENSETS})

_SMALL_BYTES: Final = 256
"""An immutable object below about this size is written in each place, where it can be a row of a table."""
_PART_BYTES: Final = 8

_LEVELS: Final = 5
"""The levels of nesting around each object and the value."""


class GraphEncoder(Encoder):
    """An `Encoder` for stored values. A value that is lowered at depth 0 is a whole one."""

    def __init__(self, add: Callable[[Encoder, object], None], max_bytes: int) -> None:
        self._lower_itself: dict[type, Lower] = {}
        self._numbers_by_id: dict[int, int] = {}
        self._objects: list[object] = []
        """The value, and then each shared object that has been met. Its position is its number."""
        self._held: set[int] = set()
        """The numbers that have been met inside the object that is being lowered."""
        self._digests: dict[int, Extension] | None = None
        """The digest of each shared object by its id, while `digest` runs."""
        super().__init__(add, max_bytes, is_command=False, is_stored=True)
        self.is_sharing = True

    @override
    def add(self, cls: type, lower: Lower) -> None:
        self._lower_itself[cls] = lower
        self.lowerers[cls] = partial(self._lower_once, lower)

    @override
    def close(self) -> None:
        self._lower_itself.clear()
        super().close()

    @override
    def check_size(self, items: Iterable[object]) -> None:
        self.spend(0)  # the probe would count a shared object in each place
        self.checkpoint = self.budget

    @override
    def have_same_content(self, data: bytes, again: bytes, value: object, decoded: object) -> bool:
        return data == again or self.digest(value) == self.digest(decoded)

    def digest(self, value: object) -> bytes:
        """Hash a value, regardless of which objects it shares. Their numbers depend on the order of sets."""
        try:
            order = [self._objects[number] for number in self._lower_each_object(value)]
            self._digests = {}
            return [self.pack_without_tables(each) for each in order][-1]
        finally:
            self._digests = None
            self._forget()
            self.reset()

    def _lower_once(self, lower: Lower, value: object, depth: int) -> object:
        if self._digests is not None:
            digest = self._digests.get(id(value)) or extension(
                p.EXT_SHARED, blake2b(self.pack(lower(value, depth)), digest_size=16).digest()
            )
            if id(value) in self.shared:  # any other may be a temporary object, whose id will be used again
                self._digests[id(value)] = digest
            return digest
        if not depth:
            return self._lower_whole(value)
        if id(value) not in self.shared:
            return lower(value, depth)
        number = self._numbers_by_id.setdefault(id(value), len(self._objects))
        if number == len(self._objects):
            self._objects.append(value)
        self._held.add(number)
        return extension(p.EXT_SHARED, self.pack([number, None]))

    def _lower_whole(self, value: object) -> object:
        try:
            lowered = self._lower_each_object(value)
        finally:
            self._forget()
        if len(lowered) == 1:
            return lowered[0]
        objects = [extension(p.EXT_SHARED, self.pack([number, each])) for number, each in lowered.items()]
        return extension(p.EXT_SHARED, self.pack([0, objects]))

    def _lower_each_object(self, value: object) -> dict[int, object]:
        """Lower the shared objects and then the value. Return them by number, each after those in it."""
        self.shared = self._find_shared(value)
        self._objects.append(value)
        self._numbers_by_id[id(value)] = 0
        depth = _LEVELS if self.shared else 0
        lowered: list[object] = []
        held: dict[int, set[int]] = {}
        for number, each in enumerate(self._objects):  # the list grows, so a long chain needs no recursion
            self._held = held[number] = set()
            lowered.append(each if type(each) in PLAIN else self._lower_itself[type(each)](each, depth))
        try:
            return {number: lowered[number] for number in TopologicalSorter(held).static_order()}
        except CycleError:
            raise NestingError from None

    def _forget(self) -> None:
        self.shared = {}
        self._objects.clear()
        self._numbers_by_id.clear()

    # ----------------------------------------------------------------------------- finding shared objects

    def _find_shared(self, value: object) -> dict[int, object]:
        """Return the objects that must be written once, by id.

        This visits a level at a time, and all its objects of one class together, so that the loops run in C.
        """
        visited: list[list[Any]] = []  # it keeps temporary objects alive, and so their ids unique
        seen: set[int] = set()
        repeated: dict[int, object] = {}
        level: list[Iterable[Any]] = [[value]]
        while level:
            parts, level = level, []
            for items in self._by_class(parts):
                ids = set(map(id, items))
                new = items
                if len(ids) < len(items) or not seen.isdisjoint(ids):
                    by_id = dict(zip(map(id, items), items, strict=True))
                    counts = Counter(map(id, items))
                    repeated |= {key: by_id[key] for key in by_id if counts[key] > 1 or key in seen}
                    new = [each for key, each in by_id.items() if key not in seen]
                seen |= ids
                visited.append(new)
                if new:
                    level += self._parts_of(new)
        return {key: each for key, each in repeated.items() if not self._is_small_and_immutable(each)}

    @override
    def holds_shared(self, values: Iterable[object]) -> bool:
        level = [values]
        while groups := [*self._by_class(level)]:
            if not self.shared.keys().isdisjoint(map(id, chain.from_iterable(groups))):
                return True
            level = [part for items in groups for part in self._parts_of(items)]
        return False

    def _by_class(self, parts: list[Iterable[Any]]) -> Iterable[list[Any]]:
        """Group the containers and records among some values by their class."""
        groups: dict[type, list[Any]] = {}
        for part in map(list[Any], parts):
            kinds: set[type] = set(map(type, part))
            for kind in kinds - PLAIN:
                items = part if len(kinds) == 1 else [each for each in part if type(each) is kind]
                if self._has_parts(items[0]):
                    groups.setdefault(kind, []).extend(items)
        return groups.values()

    def _has_parts(self, value: object) -> bool:
        kind = type(value)
        if value is ABSENT or kind is sentinel:
            return False
        self.meet(value)
        return kind in _SEQUENCES or kind in _MAPPINGS or kind in self._record_codecs

    def _parts_of(self, items: list[Any]) -> list[Iterable[Any]]:
        """Return all that some containers or records of one class hold."""
        kind: Any = items[0].__class__
        if kind in _SEQUENCES:
            return [chain.from_iterable(items)]
        if kind in _MAPPINGS:
            return [chain.from_iterable(items), chain.from_iterable(map(kind.values, items))]
        codec = self._record_codecs[kind]
        columns = codec.columns_of(items) if codec.round_trips and len(items) >= ROWS_MIN else None
        return [chain.from_iterable(map(codec.values_of, items))] if columns is None else [*columns]

    def _is_small_and_immutable(self, value: object) -> bool:
        size = 0
        pending: list[Any] = [value]
        for each in pending:
            kind: type = each.__class__
            if kind in TEXTS:
                size += len(each)
            elif kind not in PLAIN and self._has_parts(each):
                codec = self._record_codecs.get(kind)
                if kind not in _IMMUTABLE and (codec is None or is_mutable(codec)):
                    return False
                pending += chain(*self._parts_of([each]))
            if size + _PART_BYTES * len(pending) > _SMALL_BYTES:
                return False
        return True
