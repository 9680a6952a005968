"""Runs a case in its own user, network, mount and PID namespaces, without root.

The case runs as PID 1, so the kernel kills all other processes when it exits. It exits on EOF on standard
input, so nothing outlives an interrupted or killed suite.
"""

from __future__ import annotations

import asyncio
import json
import sys
from typing import Final

from conformance.harness.node.prerequisites import UNSHARE
from conformance.outcome import Outcome, State
from conformance.settings import Settings
from conformance.suite import interruption

_MODULE: Final = "conformance.suite.sandbox_init"


def run_in_sandbox(settings: Settings, outcome: Outcome) -> Outcome:
    """Runs the case of `outcome`. If the sandbox gives no result, `outcome` becomes an error of the harness."""
    order = {"case": outcome.case, "settings": settings.as_dict(), "repeat": outcome.repeat}
    printed: list[bytes] = []
    interruption.run(_communicate(json.dumps(order), printed))
    try:
        return Outcome.from_dict(json.loads(printed[0]))
    except ValueError:
        outcome.state = State.HARNESS_ERROR
        outcome.reason = f"the sandbox exited: {printed[1].decode(errors='replace').strip()[-1000:]}"
        return outcome


async def _communicate(order: str, printed: list[bytes]) -> None:
    pipe = asyncio.subprocess.PIPE
    process = await asyncio.create_subprocess_exec(
        *UNSHARE,
        sys.executable,
        "-P",
        "-m",
        _MODULE,
        stdin=pipe,
        stdout=pipe,
        stderr=pipe,
        process_group=0,
    )
    assert process.stdin is not None and process.stdout is not None and process.stderr is not None
    process.stdin.write(f"{order}\n".encode())  # a long schedule does not fit into an argument
    try:
        printed += await asyncio.gather(process.stdout.read(), process.stderr.read())
    finally:
        process.stdin.close()
        await process.wait()
