"""The `tool` fixture, which runs wire-dump in the test process."""

from pathlib import Path

import pytest

from tests.tools.wire_dump.running import Tool


@pytest.fixture
def tool(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> Tool:
    return Tool(tmp_path / "input", capsys)
