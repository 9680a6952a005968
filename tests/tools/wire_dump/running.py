"""Runs wire-dump inside the test process and captures its output."""

from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

import pytest

from wire_dump.cli import main


class CommandResult(NamedTuple):
    """The exit status, standard output and standard error of a command."""

    status: int
    out: str
    err: str

    @property
    def lines(self) -> list[str]:
        return self.out.splitlines()


@dataclass
class Tool:
    """A callable that runs wire-dump. An argument of type bytes is written to `file` and replaced with its
    path.
    """

    file: Path
    capsys: pytest.CaptureFixture[str]

    def __call__(self, *arguments: object) -> CommandResult:
        for each in arguments:
            if isinstance(each, bytes):
                self.file.write_bytes(each)
        try:
            status = main([str(self.file if isinstance(each, bytes) else each) for each in arguments])
        except SystemExit as end:
            status = int(end.code or 0)
        return CommandResult(status, *self.capsys.readouterr())
