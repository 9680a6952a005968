"""The ways to begin with the suite: `conformance new`, `--version`, the GitHub Action and the image."""

import json
import os
import re
import shlex
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
import yaml

from casty import __version__
from conformance.cli import main
from conformance.suite.starters import STARTERS
from tests.support import ROOT
from tests.support.needs import NEEDS

SUITE = ROOT / "conformance"
README = (SUITE / "README.md").read_text(encoding="utf-8")
ACTION: Any = yaml.safe_load((SUITE / "action.yml").read_bytes())
CONTAINERFILE = (SUITE / "Containerfile").read_text(encoding="utf-8")
PATH = os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"]])


def shell(script: str, folder: Path, **variables: str) -> subprocess.CompletedProcess[str]:
    environment = os.environ | {"PATH": PATH} | variables
    command = ["bash", "-eo", "pipefail", "-c", script]
    return subprocess.run(
        command, cwd=folder, env=environment, capture_output=True, text=True, timeout=200, check=False
    )


def new(starter: str, parent: Path) -> list[str]:
    """Copy a starter to a folder whose name needs quoting, and return the commands that were printed."""
    done = shell(f'conformance new {starter} "it\'s new"', parent, CONFORMANCE="")
    assert done.returncode == 0, done.stderr
    return re.findall(r"^  (.+)$", done.stdout, re.MULTILINE)


@pytest.mark.processes
@pytest.mark.extended
@pytest.mark.parametrize(
    "starter", ["node-python", pytest.param("node-javascript", marks=pytest.mark.needs("node.js"))]
)
def test_printed_command_tests_the_copied_node(starter: str, tmp_path: Path) -> None:
    [test] = new(starter, tmp_path)
    done = shell(test.replace(" run ", " run E-06 --workers 1 ", 1), tmp_path)
    assert done.returncode == 0, done.stdout + done.stderr
    results = json.loads((tmp_path / "conformance-results" / "results.json").read_bytes())
    assert results["passed"] == ["E-06"]
    assert Path(results["command"][-1]).parent == tmp_path.resolve() / "it's new"


@pytest.mark.processes
@pytest.mark.extended
def test_copied_store_adapter_greets(tmp_path: Path) -> None:
    [test] = new("store-etcd", tmp_path)
    (tmp_path / "etcd").write_text("#!/bin/sh\necho etcd Version: 3.9\n", encoding="utf-8")
    (tmp_path / "etcd").chmod(0o755)
    settings = "STORE_NODE=1 STORE_ADDRESS=127.0.0.1 STORE_ADDRESSES=127.0.0.1 STORE_DATA=data"
    done = shell(f'PATH="$PWD" {settings} {test.partition(" -- ")[2]} client </dev/null', tmp_path)
    assert json.loads(done.stdout)["name"] == "etcd 3.9"


@pytest.mark.processes
@pytest.mark.extended
@pytest.mark.parametrize("starter", ["node-go", "library-etcd", "library-hashicorp"])
def test_go_starter_requires_exactly_the_modules_that_it_imports(starter: str, tmp_path: Path) -> None:
    build, _ = new(starter, tmp_path)
    folder = tmp_path / "it's new"
    source = "".join(file.read_text(encoding="utf-8") for file in folder.glob("*.go"))
    imported = re.findall(r'^\t(?:\w+ )?"(\w+\.[\w.]+/.+)"$', source, re.MULTILINE)
    required = re.findall(r"^require (\S+) v", (folder / "go.mod").read_text(encoding="utf-8"), re.MULTILINE)
    providers = [[module for module in required if f"{path}/".startswith(f"{module}/")] for path in imported]
    assert imported and all(providers)
    assert {module for modules in providers for module in modules} == set(required)
    assert ("-tags faketime" in build) == (starter == "library-hashicorp")


@pytest.mark.parametrize("existing", ["", "node.py", "node.py/below"])
def test_new_overwrites_nothing(existing: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (tmp_path / "node.py").write_text("mine", encoding="utf-8")
    with pytest.raises(SystemExit, match="64"):
        main(["new", "node-python", str(tmp_path / existing)])
    assert f"cannot create {tmp_path / existing}" in capsys.readouterr().err
    assert [file.read_text(encoding="utf-8") for file in tmp_path.iterdir()] == ["mine"]


def test_readme_names_every_starter() -> None:
    assert set(re.findall(r"(?:`|new )((?:node|library|store)-[a-z]+)[ `]", README)) >= set(STARTERS)
    for page in SUITE.glob("*.md"):
        assert set(re.findall(r"conformance new ([\w-]+)", page.read_text(encoding="utf-8"))) <= set(STARTERS)


@pytest.mark.processes
@pytest.mark.extended
@pytest.mark.parametrize("command", ["conformance", "casty-wire-dump"])
def test_version(command: str, tmp_path: Path) -> None:
    assert shell(f"{command} --version", tmp_path).stdout == f"{command.removeprefix('casty-')} {__version__}\n"


@pytest.mark.processes
@pytest.mark.extended
def test_action_passes_its_input_as_text_and_returns_the_status(tmp_path: Path) -> None:
    """The last step runs with stand-ins for pip and the suite, so that it downloads nothing."""
    *_, step = ACTION["runs"]["steps"]
    assert not any("${{" in each.get("run", "") for each in ACTION["runs"]["steps"])
    assert step["env"]["SUITE_ARGUMENTS"] == "${{ inputs.arguments }}"
    scripts = {
        "python": f'[ "$1 $2" = "-m venv" ] || exec {shlex.quote(sys.executable)} "$@"',
        "conformance/bin/pip": "",
        "conformance/bin/conformance": 'printf "%s\\n" "$@"; exit 2',
    }
    (tmp_path / "conformance" / "bin").mkdir(parents=True)
    for name, script in scripts.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{script}\n", encoding="utf-8")
        (tmp_path / name).chmod(0o755)
    done = shell(
        step["run"],
        tmp_path,
        RUNNER_TEMP=str(tmp_path),
        GITHUB_ACTION_PATH=str(SUITE),
        SUITE_PYTHON=str(tmp_path / "python"),
        SUITE_ARGUMENTS="* -- './my node'\n$(date) ; $HOME",
    )
    assert done.stdout.splitlines() == ["run", "*", "--", "./my node", "$(date)", ";", "$HOME"]
    assert done.returncode == 2


@pytest.mark.parametrize("path", [SUITE / "README.md", ROOT / ".github" / "workflows" / "ci.yml"])
def test_examples_of_the_action_are_valid(path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    [name] = ACTION["inputs"]
    [arguments] = re.findall(rf" {name}: (.+?) -- ", path.read_text(encoding="utf-8"))
    with pytest.raises(SystemExit, match="64"):
        main(["run", *shlex.split(arguments), "--out", os.devnull, "--", "true"])
    assert "is not a directory" in capsys.readouterr().err  # --out is checked after the options and the cases


def test_action_and_image_have_what_the_suite_needs() -> None:
    python = (ROOT / ".python-version").read_text(encoding="utf-8").strip()
    setup, prepare, _ = ACTION["runs"]["steps"]
    assert setup["with"]["python-version"] == python
    assert f"FROM python:{python}-slim\n" in CONTAINERFILE
    packages = {package for need in ("strace", "namespaces", "faketime") for package in NEEDS[need].debian}
    for script in (prepare["run"], CONTAINERFILE):
        assert packages - {"util-linux"} <= set(script.split())  # every Debian and Ubuntu has util-linux
    workflow = (ROOT / ".github" / "workflows" / "ci.yml").read_text(encoding="utf-8")
    [settings] = set(re.findall(r"sysctl --write (.+)", workflow))
    assert settings in prepare["run"]
