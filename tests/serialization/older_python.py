"""Define stand-ins for the built-in classes of Python 3.15, because atheris runs only on older versions.

Import this before `casty`. It does nothing on Python 3.15.
"""

import builtins
from collections.abc import Mapping


class FrozenDict(Mapping):
    def __init__(self, items=(), /):
        self._items = dict(items)

    def __getitem__(self, key):
        return self._items[key]

    def __iter__(self):
        return iter(self._items)

    def __len__(self):
        return len(self._items)

    def __hash__(self):
        return hash(frozenset(self._items.items()))


class Sentinel:
    def __init__(self, name, /):
        self.__name__ = name


for name, cls in {"frozendict": FrozenDict, "sentinel": Sentinel}.items():
    if not hasattr(builtins, name):
        cls.__module__ = "builtins"
        cls.__name__ = cls.__qualname__ = name
        setattr(builtins, name, cls)
