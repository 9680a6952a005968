"""Load the application in `errands.py`, and record a backup of its instances."""

from __future__ import annotations

import logging
import sys
from pathlib import Path
from types import ModuleType
from typing import Any

from casty.testing import Cluster, run
from tests.compatibility.shop import cli

FOLDER = Path(__file__).parent


def _import(name: str, source: str) -> ModuleType:
    module = sys.modules[name] = ModuleType(name)
    # With a real file name, a traceback asks for the module's loader, and Python 3.15 warns if it has none.
    exec(compile(source, f"<{name}>", "exec", dont_inherit=True), vars(module))
    return module


def load(library: str, name: str = "errands") -> Any:
    """Import the application as `name`. `library` is "casty.workflow", or "workflow" for the copied file."""
    if library == "workflow":
        _import(library, (FOLDER / "workflow_1_2.py.txt").read_text(encoding="utf-8"))
    source = (FOLDER / "errands.py").read_text(encoding="utf-8")
    if name != "errands":
        source = source.replace("Fetch", "OtherFetch")  # The name of a job class must be unique in a cluster.
    return _import(name, source.replace("from casty.workflow import", f"from {library} import"))


async def record(library: str, file: str) -> None:
    errands = load(library)
    system = await Cluster().start(1, errands.setup)
    await system.ref("errand/cancelable").ask("early")
    await errands.start(system)
    await cli(system, "backup", "create", file)


if __name__ == "__main__":
    logging.disable()  # The failed attempts are intended.
    run(lambda: record("casty.workflow", sys.argv[1]))
