"""The accelerator's source agrees with the Python code, and only a binary of that source is loaded."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from casty.base import _protocol as p
from casty.serialization import packing, speedups
from tests.support import ROOT

SOURCE = Path("casty/serialization/_speedups.c")


def anonymous_enums() -> list[list[str]]:
    """Return the members of each enum in the C source that has no type name."""
    source = (ROOT / SOURCE).read_text(encoding="utf-8")
    bodies = re.findall(r"^enum \{(.*?)\};", source, re.MULTILINE | re.DOTALL)
    return [[member.strip() for member in body.split(",") if member.strip()] for body in bodies]


def test_constants_have_the_same_values_in_both_languages() -> None:
    constants, _, _ = anonymous_enums()
    in_c = {name: int(value) for name, value in (member.split(" = ") for member in constants)}
    in_python = {name.removeprefix("_"): value for name, value in (vars(packing) | vars(p)).items()}
    assert in_c == {name: in_python[name] for name in in_c}
    # The C source assumes the following without naming it.
    assert set(p.EXT_NAMES) == set(range(1, in_c["EXT_MEMBER"] + 1))
    assert set(p.EXT_RAW) == {in_c["EXT_UUID"], in_c["EXT_BIGINT"]}


def test_plans_have_the_same_layout_in_both_languages() -> None:
    _, plan, field = anonymous_enums()
    assert plan == [f"PLAN_{name.upper()}" for name in speedups.Plan._fields]
    assert field == [f"FIELD_{name.upper()}" for name in speedups.FieldPlan._fields]


@pytest.mark.needs("accelerator")
@pytest.mark.processes
@pytest.mark.extended
def test_binary_is_not_loaded_if_it_is_turned_off_or_stale(tmp_path: Path) -> None:
    shutil.copytree(ROOT / "casty", tmp_path / "casty", ignore=shutil.ignore_patterns("docs"))

    def is_active(*, no_speedups: str) -> bool:
        program = "from casty.serialization import speedups; print(speedups.is_active())"
        variables = os.environ | {"CASTY_NO_SPEEDUPS": no_speedups}
        output = subprocess.check_output(
            [sys.executable, "-c", program], cwd=tmp_path, env=variables, text=True
        )
        return {"True": True, "False": False}[output.strip()]

    assert is_active(no_speedups="0")
    assert not is_active(no_speedups="1")
    with (tmp_path / SOURCE).open("a", encoding="utf-8") as source:
        source.write("/* another version */\n")
    assert not is_active(no_speedups="0")

    # A module with the name that wheels use is no substitute for the stale binary.
    wheel_module = (tmp_path / SOURCE).with_suffix(".py")
    wheel_module.write_text("def configure(*arguments): ...\n", encoding="utf-8")
    assert not is_active(no_speedups="0")

    # Without the source, only that module is loaded.
    (tmp_path / SOURCE).unlink()
    assert is_active(no_speedups="0")
    wheel_module.unlink()
    assert not is_active(no_speedups="0")
