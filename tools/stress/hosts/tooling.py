"""Run the tests of the `shop` application under freezegun, time-machine, coverage.py and Sentry.

These tools change how modules are imported, so each command needs a process of its own.
"""

import asyncio
from pathlib import Path
from typing import Final

from child import Child, spawn

from stress.nodes import CheckError

TESTS: Final = "stress.hosts.shop_tests"
MEASURED: Final = "stress.hosts.shop.accounts"
PYTEST: Final = f"pytest -q -c pytest.ini --pyargs {TESTS}"
COMMANDS: Final = (
    f"python -m {PYTEST} -p stress.hosts.frozen_import",
    f"python -m {PYTEST} --cov={MEASURED} --cov-fail-under=100",
    f"python -m coverage run --source={MEASURED} -m {PYTEST}",
)
TIMEOUT_SECONDS: Final = 300


async def try_tools(folder: Path) -> str:
    """Run each command. Return a summary, or raise CheckError."""
    await asyncio.to_thread(folder.mkdir, parents=True)
    (folder / "pytest.ini").touch()  # an application does not have Casty's own pytest settings
    for command in COMMANDS:
        await run_tests(command, folder)
    return f"{len(COMMANDS)} test runs"


async def run_tests(command: str, folder: Path) -> None:
    """Run a test command. Raise CheckError if it fails or hangs."""
    log_path = folder / "host.log"
    with log_path.open("wb") as log:
        process = await spawn(*command.split(), cwd=folder, stdout=log, stderr=log)
    try:
        status = await asyncio.wait_for(process.wait(), TIMEOUT_SECONDS)
        if status == 0:
            return
        problem = f"exited with status {status}"
    except TimeoutError:
        problem = f"did not finish in {TIMEOUT_SECONDS} seconds"
    finally:
        await Child(process).kill()
    output = log_path.read_text(encoding="utf-8")
    raise CheckError(f"`{command}` {problem}:\n{output}")
