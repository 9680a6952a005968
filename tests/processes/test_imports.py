"""`casty node` starts hundreds of times in a run of the conformance suite, so it loads only what it needs."""

from __future__ import annotations

import subprocess
import sys


def test_a_node_does_not_import_what_is_slow_and_rarely_needed() -> None:
    code = "import sys, casty.cli.node; print(*sys.modules)"
    loaded = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True).stdout
    assert {"zoneinfo", "casty.cluster.events"}.isdisjoint(loaded.split())
