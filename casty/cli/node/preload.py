"""Imports the modules that `casty node` needs at startup, so that forked nodes start quickly.

With `conformance run --preload casty.cli.node.preload`, the conformance suite imports this module once and
then forks many nodes. The imported modules must not generate random numbers, read the environment or start
threads at import time, because every node would inherit the same state.
"""

import contextlib
from importlib import import_module

for module in ("casty.cli.main", "casty.cli.node.run", "casty.cluster.shutdown", "casty.monitoring.http"):
    import_module(module)
# A node imports these when it first uses them.
for module in ("concurrent.futures.thread", "encodings.idna", "locale", "shutil", "uvloop"):
    with contextlib.suppress(ImportError):
        import_module(module)
