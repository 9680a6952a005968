"""A singleton runs in one process at a time, even when processes are suspended or killed."""

import contextlib
import signal
from pathlib import Path

import pytest

from tests.cluster.harness import free_port, until
from tests.processes.nodes import node

DURATION = 2.0
LATE_MAX = 1
"""How many lines a former lease holder may write after its successor has started.

A process can be suspended between checking its lease and writing one line.
"""


@pytest.mark.slow
@pytest.mark.processes
async def test_one_process_writes_at_a_time(tmp_path: Path) -> None:
    """[ACTOR-52], [ACTOR-53]: Fencing tokens keep increasing when the holder is suspended, resumed
    or killed.
    """
    path = tmp_path / "lines"
    ports = {f"n{number}": str(free_port()) for number in (1, 2, 3)}

    def written() -> list[tuple[int, str]]:
        lines = path.read_text().splitlines() if path.exists() else []
        return [(int(token), node_id) for token, node_id in map(str.split, lines)]

    async def next_writer(before: str) -> str:
        await until(lambda: written() and written()[-1][1] != before, f"a writer other than {before or 'none'}")
        return written()[-1][1]

    async with contextlib.AsyncExitStack() as stack:
        nodes = {}
        for node_id, port in ports.items():
            arguments = node_id, port, ",".join(ports.values()), str(DURATION), str(path)
            started = node(tmp_path, *arguments, node_id=node_id, module="tests.processes.writer")
            nodes[node_id] = await stack.enter_async_context(started)
        first = await next_writer("")
        nodes[first].signal(signal.SIGSTOP)
        second = await next_writer(first)
        nodes[first].signal(signal.SIGCONT)
        nodes[second].signal(signal.SIGKILL)
        await next_writer(second)
    tokens = [token for token, _ in written()]
    assert sum(token < max(tokens[: index + 1]) for index, token in enumerate(tokens)) <= LATE_MAX
