"""Asks an adapter for its greeting before the first case."""

import asyncio
import shlex
import tempfile
from collections.abc import Sequence
from pathlib import Path

from conformance.harness.node.prerequisites import UNSHARE, missing
from conformance.store.adapter import AdapterClient, Greeting


def greeting_of(command: Sequence[str], scale: float) -> Greeting:
    """Start an adapter's client without a network, and return its greeting.

    If this machine has no namespaces, return a placeholder, because all cases will be INCOMPLETE anyway.

    Raises:
        AdapterError: The greeting is invalid or does not arrive in time.
    """
    if missing(frozenset({"namespaces"})):
        return Greeting(shlex.join(command), frozenset({"cas"}))

    async def ask(folder: Path) -> Greeting:
        client = AdapterClient([*UNSHARE, *command], 1, 1, 3, folder, folder / "log.txt", scale)
        try:
            return await client.start()
        finally:
            await client.close()

    with tempfile.TemporaryDirectory(prefix="conformance-") as folder:
        return asyncio.run(ask(Path(folder)))
