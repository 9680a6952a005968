"""Creates the modules of an application from source code."""

import sys
from types import ModuleType
from typing import Any

import pytest

IMPORTS = """
import casty
from dataclasses import dataclass
from enum import Enum
from typing import Any
"""


def add_module(monkeypatch: pytest.MonkeyPatch, name: str, source: str, **variables: object) -> Any:
    """Import `source` as the module `name` until the test ends. `variables` become its globals."""
    module = ModuleType(name)
    vars(module).update(variables)
    monkeypatch.setitem(sys.modules, name, module)
    # The angle brackets keep tracebacks from looking for the source, about which Python 3.15 would warn.
    exec(compile(IMPORTS + source, f"<{name}>", "exec", dont_inherit=True), vars(module))
    return module
