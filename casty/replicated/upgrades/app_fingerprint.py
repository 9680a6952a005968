"""The application fingerprint, a number by which members tell whether they run the same code (spec PEER-21)."""

import hashlib
import sys
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from casty.base.version import MINOR_VERSION
from casty.serialization.wire_names import wire_name


def app_fingerprint_of(schema: bytes, classes: Iterable[Any]) -> int | None:
    """Return a hash that identifies the application's version, so that members can compare their code.

    It covers Casty's minor version, the encoded `schema` that this member advertises, and the source files of
    `classes` and their bases, but not other modules, settings or constructor arguments. Return None if a class
    was created dynamically or its file is missing, because the source then does not identify it.
    """
    digest = hashlib.blake2b(MINOR_VERSION.encode() + schema, digest_size=8)
    files = dict[str, None]()
    for cls in classes:
        module = sys.modules.get(cls.__module__)
        if getattr(module, cls.__qualname__.partition(".")[0], None) is None or "<" in cls.__qualname__:
            return None
        digest.update(wire_name(cls).encode())
        files[getattr(module, "__file__", None) or ""] = None
        bases = (getattr(sys.modules.get(base.__module__), "__file__", None) for base in cls.__mro__[1:])
        files |= dict.fromkeys(filter(None, bases))
    try:
        for file in files:
            digest.update(Path(file).read_bytes())
    except OSError:
        return None
    return int.from_bytes(digest.digest()) >> 2 | 1 << 62
