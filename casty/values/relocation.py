"""Find classes that have moved to another module, for replicated actors and their clients (VALUE-11).

Namesakes are classes with one qualified name that a version of the program has had side by side. They are
different classes, also if a later version has only one of them.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from typing import Any

from casty.base.text import shown
from casty.errors import UnknownTypeError
from casty.values.application_errors import error_classes
from casty.values.dataclass_codec import listed
from casty.values.packing import is_array
from casty.values.registry import TypeRegistry, qualname_in

type Groups = Iterable[Collection[str]]
"""Each has the names of the namesakes in one version."""


def find_candidates(name: str, names: Iterable[str], groups: Groups) -> list[str]:
    """Those of `names` that may be the class `name` in another module.

    They have the same namesakes as it. So none of them is its namesake, or may be one that has moved.
    """
    known = [set(group) for group in groups]

    def collisions(one: str) -> set[str]:
        return {other for group in known if one in group for other in group} - {one}

    qualname = "" if name.startswith("casty:") else qualname_in(name)
    return sorted(
        n for n in names if qualname and qualname_in(n) == qualname and collisions(n) == collisions(name)
    )


def find_collisions(names: Iterable[str]) -> dict[str, list[str]]:
    """The namesakes among the names of one version, by their qualified name."""
    groups: dict[str, list[str]] = {}
    for name in sorted(set(names)):
        groups.setdefault(qualname_in(name), []).append(name)
    return {qualname: group for qualname, group in groups.items() if qualname and len(group) > 1}


class Relocations:
    """`other_groups` returns the groups of other versions for a name. It may raise `UnknownTypeError`."""

    def __init__(self, types: TypeRegistry, other_groups: Callable[[str], Groups]) -> None:
        self._types = types
        self._other_groups = other_groups

    def local_collisions(self) -> dict[str, list[str]]:
        """The namesakes of this version, by their qualified name."""
        names = [name for group in self._types.names().values() if len(group) > 1 for name in group]
        errors = find_collisions(map(self._types.error_name, error_classes()))
        return find_collisions([*names, *(name for group in errors.values() for name in group)])

    def find_candidates(self, name: str, names: Iterable[str]) -> list[str]:
        """As the function `find_candidates`, with the groups of all versions."""
        qualname = qualname_in(name)
        if not (alike := [each for each in names if qualname_in(each) == qualname]):
            return []
        return find_candidates(name, alike, [self._types.names().get(qualname, ()), *self._other_groups(name)])

    def class_for(self, name: str, error: UnknownTypeError) -> str:
        """The name here of a class that `error` calls unknown. Raises `UnknownTypeError`."""
        alike = self._types.names().get(qualname_in(name), ())
        if len(found := self.find_candidates(name, alike)) == 1:
            return found[0]
        if not alike:
            raise UnknownTypeError(f"{error}; if it was removed, keep it while such values exist")
        raise UnknownTypeError(
            f"type {shown(name)} is not known here, and {listed(sorted(alike))} may be another class, because "
            "this version or another one has several of that name: keep the class, or call "
            f"register_type(cls, {shown(name)})"
        )

    def follow_error(self, value: Any) -> None:
        """Gives an encoded application error the name that its class has here (VALUE-9)."""
        if is_array(value) and value and type(value[0]) is str and self._types.error_named(value[0]) is None:
            found = self.find_candidates(value[0], set(map(self._types.error_name, error_classes())))
            if len(found) == 1:
                value[0] = found[0]
