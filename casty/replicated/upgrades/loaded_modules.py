"""Hashes the Python files of all loaded modules, any of which an index method may depend on (ACTOR-96).

Libraries count too, since an upgrade may change how one normalizes a key. Python's own modules and Casty's do
not, so that upgrading them causes no extra check.
"""

from __future__ import annotations

import hashlib
import sys
import sysconfig
from types import ModuleType
from typing import Any, Final, cast
from weakref import WeakKeyDictionary

from casty.replicated.upgrades.source_code import read_file

# A program may have thousands of modules, and many classes with an index.
_digests: Final = WeakKeyDictionary[ModuleType, bytes]()


def hash_loaded_modules() -> bytes:
    """Return a hash that changes if the file of any module that is loaded now is edited."""
    python_folder = sysconfig.get_path("stdlib")
    digest = hashlib.blake2b()
    modules: dict[str, Any] = sys.modules.copy()  # a program may put any object there
    for name, module in sorted(modules.items()):
        if not issubclass(type(cast("object", module)), ModuleType):
            continue
        # Ordinary attribute access would run a module that loads lazily.
        namespace: dict[str, Any] = object.__getattribute__(module, "__dict__")
        path = namespace.get("__file__")
        package = name.partition(".")[0]
        if package == "casty" or not isinstance(path, str) or not path.endswith((".py", ".pyc")):
            continue
        # An application may have its own module with the name of one of Python's.
        if package in sys.stdlib_module_names and path.startswith(python_folder):
            continue
        if module not in _digests:
            _digests[module] = hashlib.blake2b(read_file(path, namespace)).digest()
        digest.update(_digests[module])
    return digest.digest()
