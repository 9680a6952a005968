"""The build hook's decisions that `tools/check_wheel.py` cannot observe in a wheel."""

from __future__ import annotations

import sysconfig
from pathlib import Path

import pytest
from build_speedups import SOURCE, build_in_place, module_name


def test_a_free_threaded_editable_install_builds_nothing_and_removes_only_stale_binaries(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("CASTY_NO_SPEEDUPS", raising=False)
    monkeypatch.setitem(sysconfig.get_config_vars(), "Py_GIL_DISABLED", 1)
    SOURCE.parent.mkdir(parents=True)
    SOURCE.write_text("/* the current source */", encoding="utf-8")
    of_another_python = SOURCE.with_name(f"{module_name(SOURCE)}.cpython-399-darwin.so")
    of_another_python.touch()
    SOURCE.with_name("_speedups_00000000.cpython-399-darwin.so").touch()
    SOURCE.with_name("_speedups_00000000.cp399-win_amd64.pyd").touch()

    build_in_place()

    assert set(SOURCE.parent.iterdir()) == {SOURCE, of_another_python}
    assert "needs CPython with the GIL" in capsys.readouterr().err
