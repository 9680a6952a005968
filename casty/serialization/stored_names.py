"""Translate between the names of a class's fields in the code and their names in stored data and messages.

The two differ only in classes that are decorated with `casty.stored_as`.
"""

from collections.abc import Collection, Mapping
from typing import Any, Final

_DECLARED: Final = "__casty_stored_as__"
_SHOWN_NAME_MAX: Final = 100


def declare_stored_names(cls: type, names: Mapping[str, str]) -> None:
    """Record on a class the stored names of its renamed fields. `names` is keyed by the names in the code."""
    setattr(cls, _DECLARED, {**vars(cls).get(_DECLARED, {}), **names})


class StoredNames:
    """Maps the names of one class's fields in the code to their names in stored data, and back.

    The two differ where the class or one of its bases renames a field with `casty.stored_as`.

    The translation is one-to-one for all names, even those that the class lacks. If `quantity` is stored as
    `qty`, then a stored `quantity` translates to `qty`. It thus remains an unknown field, and cannot overwrite
    the renamed one.

    Attributes:
        has_renames: Whether the class declares any stored name. If not, callers can skip the translation.
    """

    __slots__ = ("_class_name", "_declared", "_in_code", "_stored", "has_renames")

    def __init__(self, cls: type) -> None:
        self._class_name = cls.__qualname__
        self._declared: dict[str, str] = {}
        for base in reversed(cls.__mro__):
            self._declared |= vars(base).get(_DECLARED, {})
        self.has_renames = bool(self._declared)

        new_names = set(self._declared)
        old_names = set(self._declared.values())
        # The lengths differ only if two fields share a stored name, which `check` reports.
        swapped = zip(sorted(old_names - new_names), sorted(new_names - old_names), strict=False)
        self._stored = self._declared | dict(swapped)
        self._in_code = {stored: name for name, stored in self._stored.items()}

    def check(self, names: Collection[str]) -> None:
        """Raise TypeError if `casty.stored_as` renames a missing field, or two fields share a stored name.

        `names` lists the class's fields, as the code calls them.
        """
        for name, stored in self._declared.items():
            if name not in names:
                raise TypeError(
                    f"stored_as names {name!r}, but {self._class_name} has no such field or attribute; write "
                    '@casty.stored_as(new_name="old_name") above any other decorator'
                )
            for other in names:
                if other != name and self._declared.get(other, other) == stored:
                    raise TypeError(
                        f"{self._class_name}.{name} and {self._class_name}.{other} would both be stored as "
                        f"{stored!r}; use stored_as to give the newer one a name that was never stored"
                    )

    def stored(self, name: str) -> str:
        """Return the name under which the field that the code calls `name` is stored."""
        return self._stored.get(name, name)

    def in_code(self, stored: str) -> str:
        """Return the name that the code uses for the field that is stored as `stored`."""
        return self._in_code.get(stored, stored)

    def to_stored(self, values: dict[str, Any]) -> dict[str, Any]:
        """Return `values` keyed by stored names. The result is `values` itself if nothing was renamed."""
        if not self.has_renames:
            return values
        return {self.stored(name): value for name, value in values.items()}

    def to_code(self, values: dict[str, Any]) -> dict[str, Any]:
        """Return `values` keyed by the names in the code. The result is `values` if nothing was renamed."""
        if not self.has_renames:
            return values
        return {self.in_code(name): value for name, value in values.items()}


def rename_advice(missing: Collection[str], unknown: Collection[str]) -> str:
    """Return the part of an error message that recommends `stored_as` for what looks like a rename.

    Args:
        missing: The names, in the code, of the fields that the data lacks.
        unknown: The stored names of the fields that the class lacks.
    """
    if len(missing) == len(unknown) == 1:
        [new_name] = missing
        [old_name] = unknown
        name = str(old_name)
        if name.isidentifier() and len(name) <= _SHOWN_NAME_MAX:  # a client can send anything as a name
            decorator = f'@casty.stored_as({new_name}="{name}")'
            return f"If only the name changed, decorate the class with `{decorator}`"
    return 'If only names changed, decorate the class with `@casty.stored_as(new_name="old_name")`'
