"""Runs the tool in the process of the test."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

import pytest

from wire_dump.cli import main


class Told(NamedTuple):
    """The status of a command, and what it wrote."""

    status: int
    out: str
    err: str

    @property
    def lines(self) -> list[str]:
        return self.out.splitlines()


@dataclass
class Tool:
    """Call it with a command line. An argument in bytes stands for `file` with this content."""

    file: Path
    capsys: pytest.CaptureFixture[str]

    def __call__(self, *arguments: object) -> Told:
        for each in arguments:
            if isinstance(each, bytes):
                self.file.write_bytes(each)
        try:
            status = main([str(self.file if isinstance(each, bytes) else each) for each in arguments])
        except SystemExit as end:
            status = int(end.code or 0)
        return Told(status, *self.capsys.readouterr())
