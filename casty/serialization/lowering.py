"""The part of `Encoder` that `columns` and the generated functions use. `Encoder` documents each member."""

from collections import deque
from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Any, Protocol

type Lower = Callable[[Any, int], object]
"""Lowers a value, given the number of levels of nesting around it."""


class Lowering(Protocol):
    """Lowers single values, and holds what has been noted about the value that is being encoded."""

    is_command: bool
    is_stored: bool
    is_sharing: bool
    budget: int
    pack: Callable[[object], bytes]
    lowerers: dict[type, Lower]
    to_try: set[type]
    mutables: deque[object]
    models: deque[object]
    shared: Mapping[int, object]

    def meet(self, value: object) -> None: ...
    def lower_new(self, value: object, depth: int) -> object: ...
    def lower_each(self, items: list[Any], depth: int) -> list[Any]: ...
    def pack_default(self, value: object, depth: int) -> bytes: ...
    def predict_defaults(self, values: Iterable[object]) -> list[bytes]: ...
    def holds_shared(self, values: Iterable[object]) -> bool: ...
    def spend(self, size: int) -> None: ...
    def descend(self, depth: int) -> None: ...
    def check_keys(self, keys: Collection[object]) -> None: ...
