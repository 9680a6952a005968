"""Runs a case in its own user, network, mount and PID namespaces, without root.

The case runs as PID 1, so the kernel kills all other processes when it exits. It exits on EOF on standard
input, so nothing outlives an interrupted or killed suite.
"""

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
    """Run the case that `outcome` names in new namespaces, and return its real outcome.

    If the sandbox exits without a result, return `outcome` marked as a harness error.
    """
    request = {"case": outcome.case, "settings": settings.as_dict(), "repeat": outcome.repeat}
    output: list[bytes] = []
    interruption.run(_communicate(json.dumps(request), output))
    try:
        return Outcome.from_dict(json.loads(output[0]))
    except ValueError:
        outcome.state = State.HARNESS_ERROR
        outcome.reason = f"the sandbox exited: {output[1].decode(errors='replace').strip()[-1000:]}"
        return outcome


async def _communicate(request: str, output: list[bytes]) -> None:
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
    process.stdin.write(f"{request}\n".encode())  # a long schedule does not fit into an argument
    try:
        output += await asyncio.gather(process.stdout.read(), process.stderr.read())
    finally:
        process.stdin.close()
        await process.wait()
