"""The log guide's member program and its replay test, run as a reader would run them."""

from __future__ import annotations

import ast
import re
import sys
from contextlib import AsyncExitStack
from pathlib import Path
from types import ModuleType

import pytest

from casty import StorageError
from tests.cluster.harness import free_port
from tests.examples.terminal import output_of, running
from tests.project.documents import GUIDE, blocks, namespace
from tests.support import run

pytestmark = [pytest.mark.extended, pytest.mark.processes]

MEMBER = blocks(GUIDE)["log"][0]
REPLAY = blocks(GUIDE)["replay"][0]

ASSIGNMENT = 'self.values[command["key"]] = command["value"]'
LONGER_PATTERN = """match command:
            case {"key": key, "value": value, "ttl": ttl}:
                self.values[key] = value"""


async def test_each_of_three_processes_appends_and_reads(tmp_path: Path) -> None:
    (tmp_path / "member.py").write_text(re.sub(r"\b800\d\b", lambda _: str(free_port()), MEMBER))
    commands = [command.split() for command in re.findall(r"`(python member\.py \w+)`", GUIDE)]
    seen: list[dict[str, str]] = []
    async with AsyncExitStack() as stack:
        members = [await stack.enter_async_context(running(command, tmp_path)) for command in commands]
        for member in members:
            name, text = (await member.wait_for_line(r"^(n\d) sees (.+)")).groups()
            values = ast.literal_eval(text)
            assert name in values
            seen.append(values)
    # The member whose command was committed last has seen all three.
    assert {"n1": "hello", "n2": "hello", "n3": "hello"} in seen


def test_the_replay_test_fails_only_after_a_harmful_edit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "member.py").write_text(MEMBER)
    (tmp_path / "test_replay.py").write_text(REPLAY)
    run(output_of("python test_replay.py", tmp_path))
    assert ASSIGNMENT in MEMBER

    def replay_with(statement: str, folder: str) -> None:
        member = ModuleType("member")
        exec(MEMBER.replace(ASSIGNMENT, statement), vars(member))
        monkeypatch.setitem(sys.modules, "member", member)
        names = namespace(REPLAY, __file__=str(tmp_path / "test_replay.py"))
        names["test_the_released_log_gives_the_same_state"](tmp_path / folder)

    replay_with(f'command.get("ttl"); {ASSIGNMENT}', "get")
    with pytest.raises(StorageError, match="KeyError"):
        replay_with(f'command["ttl"]; {ASSIGNMENT}', "brackets")
    with pytest.raises(AssertionError):
        replay_with(LONGER_PATTERN, "pattern")
