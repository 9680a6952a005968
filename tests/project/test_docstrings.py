"""The examples in the docstrings of the public API run as doctests."""

from __future__ import annotations

import doctest
import sys
from pathlib import Path
from types import ModuleType

import pytest

from manual.api import PUBLIC, public_members

DOCUMENTED = dict(PUBLIC)
for class_name in PUBLIC:
    DOCUMENTED |= {f"{class_name}.{name}": member for name, member in public_members(class_name).items()}

WITH_EXAMPLE = [name for name, value in DOCUMENTED.items() if ">>>" in (value.__doc__ or "")]


@pytest.mark.extended
@pytest.mark.parametrize("name", WITH_EXAMPLE)
def test_example_runs(name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    # Casty resolves message types by module name, so the example needs a real module.
    module = ModuleType("example")
    monkeypatch.setitem(sys.modules, "example", module)
    monkeypatch.chdir(tmp_path)
    example = doctest.DocTestParser().get_doctest(DOCUMENTED[name].__doc__, {}, name, None, None)
    example.globs = vars(module)
    runner = doctest.DocTestRunner(verbose=False, optionflags=doctest.ELLIPSIS)
    assert runner.run(example, clear_globs=False).failed == 0
