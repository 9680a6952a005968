"""The classes that `tools/plain_classes.py` writes behave like the NamedTuples and dataclasses they replace."""

from __future__ import annotations

import ast
from typing import Any

import pytest
from plain_classes import BASE, rewrite

SOURCE = """
from copy import deepcopy
from dataclasses import dataclass, field, replace
from typing import NamedTuple

class Pair(NamedTuple):
    left: int
    right: str = "r"

    @property
    def servers(self) -> int:
        return self.left + 1

@dataclass(slots=True)
class Bag:
    size: int
    late: int = field(default=0, kw_only=True)
    items: list[int] = field(default_factory=list[int])
    note: str = field(default="", compare=False)

    def __post_init__(self) -> None:
        self.size = abs(self.size)

@dataclass(eq=False)
class Unique:
    size: int

def matched(value):
    match value:
        case Pair(first, second) | Bag(first, second):
            return first, second

def observe():
    bag = Bag(-1, [2], late=3)
    return (
        (repr(Pair(1)), [*Pair(1)], Pair(1)[1:], Pair._fields, hash(Pair(1)), [*Pair(1)._replace(left=2)]),
        (Pair(1) == Pair(1), Pair(1) != Pair(2), Pair(1) == (1, "r"), Pair(1) < Pair(2), Pair(1) == None),
        (Pair(1).servers, Pair(2).servers, Pair(1).servers, 1 in (0, *Pair(1))),
        (bag.size, replace(bag, size=5).late, Bag(1) == Bag(1, note="n"), Bag(1).items is Bag(1).items),
        (deepcopy(bag) == bag, deepcopy(bag).items is bag.items, Unique(1) == Unique(1)),
        (matched(Pair(1)), matched(bag)),
    )
"""


def run(source: str) -> dict[str, Any]:
    names: dict[str, Any] = {"__name__": __name__}
    exec(source, names)
    return names


def test_plain_classes_behave_like_the_originals() -> None:
    module = ast.parse(SOURCE)
    rewrite(module)
    imported = "from .records import Record as _Record, TupleRecord as _TupleRecord"
    plain = run(BASE + ast.unparse(module).replace(imported, "_Record, _TupleRecord = Record, TupleRecord"))
    assert not issubclass(plain["Pair"], tuple)
    assert not hasattr(plain["Bag"], "__dataclass_fields__")
    assert plain["observe"]() == run(SOURCE)["observe"]()


def test_a_dataclass_with_a_base_class_is_refused() -> None:
    with pytest.raises(ValueError, match="without a base class; got Child"):
        rewrite(ast.parse("@dataclass\nclass Child(Parent):\n    size: int"))
