"""Track the classes that an application has declared, which are the only ones its clients may name (CLIENT-7).

Decoding a class runs its constructor, default factories and validators. Members trust each other with any class
in the application's packages, but a client must not be able to pick, say, the class that loads the settings.
"""

import sys
from collections.abc import Iterable
from typing import Final

from casty.errors import UnknownTypeError
from casty.serialization.introspection import module_of, qualname_of
from casty.serialization.type_hints import declared_classes

_LIBRARIES: Final = sys.stdlib_module_names | {"casty", "pydantic", "pydantic_settings", "typing_extensions"}
"""Packages whose classes are too general to stand for their subclasses, such as `object` or `BaseModel`."""


class RefusedTypeError(UnknownTypeError):
    """A value names a class that this node lacks or does not accept. `type_name` is the class's wire name."""

    def __init__(self, text: str, type_name: str = "") -> None:
        super().__init__(text)
        self.type_name = type_name


class UndeclaredTypeError(RefusedTypeError):
    """A client named a class of a trusted package that the application has not declared."""


class Declarations:
    """The set of classes that clients may send.

    It starts with the classes that the application registers or names in the types of its messages, replies and
    jobs. It also includes, transitively, their subclasses and the classes in their annotations.
    """

    def __init__(self) -> None:
        self._classes: set[type] = set()
        self._names: set[tuple[str, str]] = set()
        """The module and qualified name of each class, which still match after its module is reloaded."""
        self._pending: dict[type, None] = {}
        """Classes whose annotations have not been read yet. Nodes without clients never need them."""

    def add(self, cls: type) -> None:
        """Allow clients to send instances of `cls`, its subclasses and the classes in its annotations."""
        if cls not in self._classes:
            self._classes.add(cls)
            self._names.add((cls.__module__, cls.__qualname__))
            self._pending[cls] = None

    def includes(self, cls: type) -> bool:
        """Return whether clients may send instances of `cls`."""
        name = module_of(cls), qualname_of(cls)  # a peer chose the class, so its metaclass must not run
        if name not in self._names:
            self.follow_declarations()
        return name in self._names

    def follow_declarations(self) -> None:
        """Extend the classes that clients may send with their subclasses and annotated types, transitively.

        Subclasses are looked up again on every call, because more may have been imported. Those of general
        library classes, such as `object` or `BaseModel`, are not added.
        """
        for cls in list(self._classes):
            self._add_subclasses(cls)
        while self._pending:
            cls, _ = self._pending.popitem()
            self._add_subclasses(cls)
            for declared in declared_classes(cls):
                self.add(declared)

    def _add_subclasses(self, cls: type) -> None:
        if cls.__module__.partition(".")[0] not in _LIBRARIES:
            subclasses: list[type] = type.__subclasses__(cls)
            for subclass in subclasses:
                self.add(subclass)


def evaluate_annotations(classes: Iterable[type]) -> None:
    """Evaluate every annotation that `Declarations` would read for `classes`, completing its lazy imports."""
    # The node's own instance reads each class only once, and would miss a name that is not defined yet.
    declarations = Declarations()
    for cls in classes:
        declarations.add(cls)
    declarations.follow_declarations()
