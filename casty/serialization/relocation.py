"""Find classes that have moved to another module (VALUE-11).

A name collision occurs when one application version has several classes with the same qualified name in
different modules. Such classes are never taken for one another, even if a later version keeps only one.
"""

from collections.abc import Callable, Collection, Container, Iterable
from contextlib import suppress
from typing import Any

from casty.base.text import shown
from casty.errors import DuplicateError, UnknownTypeError
from casty.serialization.application_errors import error_classes
from casty.serialization.dataclass_codec import listed
from casty.serialization.declarations import RefusedTypeError
from casty.serialization.packing import is_array
from casty.serialization.registry import TypeRegistry
from casty.serialization.wire_names import is_loaded, package_of, qualname_in

type Groups = Iterable[Collection[str]]
"""Groups of wire names that shared a qualified name within one application version."""


def find_candidates(name: str, names: Iterable[str], groups: Groups) -> list[str]:
    """Return the wire names in `names` that could be the class `name` after a move to another module.

    A candidate has the same qualified name and the same name collisions as `name`. That rules out any class
    that has coexisted with `name`, even if that class has since moved as well.
    """
    known = [set(group) for group in groups]

    def collisions(one: str) -> set[str]:
        return {other for group in known if one in group for other in group} - {one}

    qualname = qualname_in(name)
    if not qualname or name.startswith("casty:"):
        return []
    return sorted(n for n in names if qualname_in(n) == qualname and collisions(n) == collisions(name))


def find_collisions(names: Iterable[str]) -> dict[str, list[str]]:
    """Group wire names by qualified name, and return the groups that have more than one entry."""
    groups: dict[str, list[str]] = {}
    for name in sorted(set(names)):
        groups.setdefault(qualname_in(name), []).append(name)
    return {qualname: group for qualname, group in groups.items() if qualname and len(group) > 1}


class Relocations:
    """Resolves the old wire name of a class that has moved to another module.

    `other_groups` returns the collisions that other application versions recorded for a wire name. It may
    raise `UnknownTypeError`.
    """

    def __init__(self, types: TypeRegistry, other_groups: Callable[[str], Groups]) -> None:
        self._types = types
        self._other_groups = other_groups

    def local_collisions(self) -> dict[str, list[str]]:
        """Return the name collisions among this process's classes, by qualified name."""
        # A leader calls this on every tick, so the names are not grouped again.
        groups = self._types.names()
        collisions = {
            qualname: sorted(group) for qualname, group in groups.items() if qualname and len(group) > 1
        }
        for qualname, errors in find_collisions(self._movable_errors()).items():
            collisions[qualname] = sorted({*collisions.get(qualname, ()), *errors})
        return collisions

    def _movable_errors(self) -> list[str]:
        """Return the wire names of the error classes that could have moved.

        Casty's `DuplicateError` cannot, and must not be mistaken for an application's class of that name.
        Any lazy class that is not loaded may be an error.
        """
        loaded = [self._types.error_name(cls) for cls in error_classes() if cls is not DuplicateError]
        return list(dict.fromkeys([*loaded, *sorted(self._types.lazy.unloaded_classes())]))

    def find_candidates(self, name: str, names: Iterable[str]) -> list[str]:
        """Return the wire names in `names` that could refer to the class `name` after a move.

        The name collisions recorded by all application versions are taken into account.
        """
        qualname = qualname_in(name)
        alike = [each for each in names if qualname_in(each) == qualname]
        if not alike:
            return []
        return find_candidates(name, alike, [self._local_names(name), *self._recorded_groups(name, alike)])

    def _local_names(self, name: str) -> Collection[str]:
        """Return the wire names of this process's classes that have the same qualified name as `name`."""
        return self._types.names().get(qualname_in(name), ())

    def _recorded_groups(self, name: str, candidates: Collection[str]) -> Groups:
        """Return the recorded collisions that decide whether `name` has become one of the candidates."""
        return self._other_groups(name)

    def new_name(self, name: str) -> str | None:
        """Return the wire name that a class would have if it has moved, or None unless there is exactly one."""
        found = self.find_candidates(name, self._local_names(name))
        if len(found) == 1 and found[0] != name:
            return found[0]
        return None

    def is_imported(self, name: str) -> bool:
        """Return whether this node has imported the class. A live value then means that very class.

        A lazy import counts, even if it is not complete.
        """
        return is_loaded(name) or self._types.lazy.is_unloaded(name)

    def class_for(self, name: str, error: UnknownTypeError) -> str:
        """Return the current wire name of a moved class, whose normal lookup failed with `error`.

        Raises `UnknownTypeError` unless there is exactly one candidate.
        """
        if self._types.is_trusted_and_unloaded(name):
            raise error  # the class is still in its module, whose import has failed
        new_name = self.new_name(name)
        if new_name is not None:
            return new_name
        alike = self._local_names(name)
        if not alike:
            raise RefusedTypeError(
                f"{error}; if the class was removed, restore it and keep it as long as stored values use it",
                name,
            )
        raise RefusedTypeError(
            f"type {shown(name)} is not known here, and {listed(sorted(alike))} may be another class, because "
            "some application version defines several classes with that name: keep the class, or call "
            f"register_type(cls, {shown(name)})",
            name,
        )

    def follow_error(self, value: Any) -> None:
        """Update the class name in an encoded application error if the class has moved (VALUE-9)."""
        if not (is_array(value) and value and type(value[0]) is str):
            return
        if self._types.error_named(value[0]) is None and not self._types.lazy.is_unloaded(value[0]):
            found = self.find_candidates(value[0], self._movable_errors())
            if len(found) == 1:
                value[0] = found[0]


class ActorRelocations(Relocations):
    """Resolves moved classes in what replicated actors have stored.

    Actors can store only the classes that the setup covers, so no other class is a candidate or a collision.
    Otherwise, sending a reply could make a state unreadable.
    """

    def local_collisions(self) -> dict[str, list[str]]:
        covered = {qualname: self._covered(group) for qualname, group in super().local_collisions().items()}
        return {qualname: group for qualname, group in covered.items() if len(group) > 1}

    def _local_names(self, name: str) -> Collection[str]:
        return self._covered(super()._local_names(name))

    def _recorded_groups(self, name: str, candidates: Collection[str]) -> Groups:
        # In store format 5, a group may also list the classes of every package that the leader has sent.
        compared = {name, *candidates}
        return [compared.intersection(group).union(self._covered(group)) for group in self._other_groups(name)]

    def _covered(self, names: Iterable[str]) -> list[str]:
        return [name for name in names if not self._types.is_outside_setup(name)]


class MemberRelocations(Relocations):
    """Resolves moved classes in what callers and workers send to replicated actors.

    A class outside the setup can move too, but its collisions never hide the move of a class inside the setup.
    """

    def __init__(self, types: TypeRegistry, other_groups: Callable[[str], Groups]) -> None:
        super().__init__(types, other_groups)
        self._inside_setup = ActorRelocations(types, other_groups)
        self._simulated_packages: Container[str] = ()

    def new_name(self, name: str) -> str | None:
        return super().new_name(name) or self._inside_setup.new_name(name)

    def share_process(self, packages: Container[str]) -> None:
        """Treat these packages as not imported, because they belong to the versions in a simulated deploy."""
        self._simulated_packages = packages

    def is_simulated(self, name: str) -> bool:
        """Return whether a class may be imported only because another simulated member uses it."""
        return package_of(name) in self._simulated_packages

    def is_imported(self, name: str) -> bool:
        return super().is_imported(name) and not self.is_simulated(name)


class MessageRelocations(Relocations):
    """Resolves moved classes in the frames that a node receives, which are neither stored nor decoded again."""

    def class_for(self, name: str, error: UnknownTypeError) -> str:
        # A class that is loaded here under its own name has not moved. It is merely not trusted.
        if qualname_in(name) not in self._types.names() or self.is_imported(name):
            raise error
        return super().class_for(name, error)

    def follow_error(self, value: Any) -> None:
        with suppress(UnknownTypeError):  # the error arrives as a plain `ApplicationError`
            super().follow_error(value)
