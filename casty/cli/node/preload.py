"""Imports all that `casty node` needs for its start, for `conformance run --preload casty.cli.node.preload`.

The suite forks many nodes from one process that has imported this module. So no import may draw a random
number, read the environment or start a thread: the nodes would share the result.
"""

from __future__ import annotations

import contextlib
from importlib import import_module

for module in ("casty.cli.main", "casty.cli.node.run"):
    import_module(module)
# A node imports these when it first uses them.
for module in ("concurrent.futures.thread", "encodings.idna", "locale", "shutil", "uvloop"):
    with contextlib.suppress(ImportError):
        import_module(module)
