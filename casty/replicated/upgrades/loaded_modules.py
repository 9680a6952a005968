"""Hashes the Python files of all loaded modules, on which the apply callback may depend.

Libraries count too, since an upgrade may change what one computes. Python's own modules and Casty's do
not, so that upgrading them does not count as other code.
"""

import hashlib
import sys
import sysconfig
from types import ModuleType
from typing import Any, Final, cast
from weakref import WeakKeyDictionary

from casty.base import platform
from casty.replicated.upgrades.source_code import read_file
from casty.serialization.registry import TypeRegistry

# A program may have thousands of modules, and a test may simulate many processes.
_digests: Final = WeakKeyDictionary[ModuleType, bytes]()


def hash_application(types: TypeRegistry) -> int:
    """Return a hash of this process's code, including what it imports lazily, as of the first call (ACTOR-139).

    Members with equal hashes have the same apply callback. A later hash could describe files that a deploy has
    put in the place of the running code.
    """
    process = platform.current()
    if process.application_hash is None:
        digest = hashlib.blake2b(_hash_loaded_modules() + types.lazy.hash_unloaded(), digest_size=7).digest()
        process.application_hash = int.from_bytes(digest)
    return process.application_hash


def _hash_loaded_modules() -> bytes:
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
