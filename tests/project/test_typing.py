"""The types that users rely on: what checkers must accept, infer and reject."""

import json
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.examples.programs import BANK, BANK_CLIENT, HELLO
from tests.project.documents import README, blocks
from tests.support import ROOT

PROGRAMS = ROOT / "tests" / "typing"


@pytest.mark.slow
@pytest.mark.needs("mypy")
def test_mypy_accepts_the_right_code_and_rejects_the_wrong_code(tmp_path: Path) -> None:
    """mypy reports exactly one error, which is the one that the README promises.

    Each invalid line has an ignore comment, so accepting it would produce an "unused ignore" error.
    """
    wrong = "greeter.send(42)"
    assert f"`{wrong}`" in README
    readme = tmp_path / "nodes.py"
    readme.write_text(blocks(README)["raft"][0].replace('greeter.send("cluster")', wrong))
    (tmp_path / "hello.py").write_text(HELLO)
    (tmp_path / "bank.py").write_text(BANK)
    (tmp_path / "client.py").write_text(BANK_CLIENT)
    # Concurrent runs must not share a cache, and errors outside the programs are irrelevant here.
    mypy = (sys.executable, "-m", "mypy", "--cache-dir=/dev/null", "--follow-imports=silent")
    found, *_, total = _check(*mypy, str(PROGRAMS), *map(str, tmp_path.glob("*.py"))).splitlines()
    assert found.startswith(f"{readme}:")
    assert '"send"' in found and '"int"' in found
    assert total == "Found 1 error in 1 file (checked 10 source files)"


@pytest.mark.slow
@pytest.mark.needs("basedpyright")
def test_basedpyright_accepts_the_right_code_and_rejects_the_wrong_code(tmp_path: Path) -> None:
    """basedpyright rejects exactly the lines with a `pyright: ignore` comment, disregarding mypy's comments."""
    config = tmp_path / "pyrightconfig.json"
    settings = {
        "include": [str(PROGRAMS)],
        "extraPaths": [str(ROOT)],
        "pythonVersion": "3.15",
        "typeCheckingMode": "strict",
        "enableTypeIgnoreComments": False,
        "reportUnnecessaryTypeIgnoreComment": "error",
    }
    config.write_text(json.dumps(settings))
    report = _check(_script("basedpyright"), "--project", str(config))
    assert report == "0 errors, 0 warnings, 0 notes"


def _check(*command: str) -> str:
    run = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    return (run.stdout + run.stderr).strip()


def _script(name: str) -> str:
    """Return the path of a script in this interpreter's environment, or just `name` to search PATH."""
    return shutil.which(name, path=str(Path(sys.executable).parent)) or name
