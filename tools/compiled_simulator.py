"""Builds and runs a copy of the simulator and the core that mypyc has compiled: `simulate.py --compiled`.

The copy is a package with another name, so one process can run both the copy and the ordinary code.
"""

from __future__ import annotations

import ast
import fcntl
import gc
import shutil
import subprocess
import sys
from hashlib import sha256
from importlib import import_module
from importlib.metadata import version
from pathlib import Path

from plain_classes import BASE, rewrite

from casty.raft.events import Role
from casty_console import complain
from tests.simulation.core.run import Outcome, run_seed
from tests.simulation.core.states import Situation

ROOT = Path(__file__).resolve().parent.parent
PACKAGE = "compiled_copy"
COPIED = (
    "casty.raft.",
    "tests.simulation.core.",
    "casty.storage.",
    "casty.cluster.raft_host.rollback",
    "casty.cluster.node.address",
)
"""The modules to compile, if the simulator imports them. The copy shares all others with the ordinary code."""
CHECKED_SEEDS = range(20)
SETUP = f"""
from glob import glob
from mypyc.build import mypycify
from setuptools import setup

options = ["--config-file=", "--no-site-packages", "--follow-imports=skip", "--ignore-missing-imports"]
files = sorted(glob("{PACKAGE}/[a-z]*.py"))
extensions = mypycify(options + files, opt_level="1", debug_level="0")
for extension in extensions:
    extension.extra_compile_args = [*extension.extra_compile_args, "-w", "-fvisibility=hidden"]
setup(packages=[], ext_modules=extensions)
"""


def build() -> Path:
    """Returns the directory of the compiled copy. Builds and checks it first if the sources have changed."""
    sources = _sources()
    key = sha256(repr((sorted(sources.items()), SETUP, sys.version, version("mypy"))).encode())
    directory = ROOT / "build" / "simulator" / key.hexdigest()[:16]
    (directory / PACKAGE).mkdir(parents=True, exist_ok=True)
    with (directory / "lock").open("wb") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # another run may be building the same sources
        if not (directory / "checked").exists():
            complain(f"compiling the simulator in {directory}; this takes minutes")
            _compile(directory, sources)
            _check(directory)
            (directory / "checked").touch()
    return directory


def run_compiled(directory: Path, seed: int) -> Outcome:
    """Runs one seed with the copy in `directory`. If it fails there, the ordinary code decides."""
    try:
        found = _run_copy(directory, seed)
        if found.failure is None:
            return found
        failure = found.failure
    except Exception as error:
        failure = repr(error)
    outcome = run_seed(seed)
    if outcome.failure is None:
        complain(f"seed {seed} fails only in the compiled copy: {failure}")
    return outcome


def _run_copy(directory: Path, seed: int) -> Outcome:
    if str(directory) not in sys.path:
        sys.path.insert(0, str(directory))
    gc.disable()  # one collection after the seed is cheaper than many during it
    try:
        found = import_module(_renamed("tests.simulation.core.run")).run_seed(seed)
    finally:
        gc.enable()
    outcome = Outcome(**{name: getattr(found, name) for name in Outcome.__match_args__})
    outcome.situations = frozenset(Situation(Role(role), *rest) for role, *rest in found.situations)
    return outcome


def _renamed(module: str) -> str:
    return f"{PACKAGE}.{module.replace('.', '_')}"


def _sources() -> dict[str, str]:
    """The rewritten source of each module of the copy."""
    sources = {"records": BASE}
    waiting = {"tests.simulation.core.run"}
    while waiting:
        module = min(waiting)
        tree = ast.parse((ROOT / f"{module.replace('.', '/')}.py").read_bytes())
        for node in ast.walk(tree):
            if isinstance(node, ast.ImportFrom) and node.module and node.module.startswith(COPIED):
                waiting.add(node.module)
                node.module = _renamed(node.module)
        rewrite(tree)
        sources[module] = ast.unparse(tree)
        waiting -= sources.keys()
    return sources


def _compile(directory: Path, sources: dict[str, str]) -> None:
    (directory / PACKAGE / "__init__.py").touch()
    for module, source in sources.items():
        (directory / f"{_renamed(module).replace('.', '/')}.py").write_text(source, encoding="utf-8")
    command = [sys.executable, "-c", SETUP, "--quiet", "build_ext", "--inplace"]
    done = subprocess.run(command, cwd=directory, capture_output=True, encoding="utf-8", check=False)
    if done.returncode != 0:
        raise SystemExit(f"{done.stdout}{done.stderr}mypyc could not compile the copy in {directory}")
    shutil.rmtree(directory / "build")  # the C sources are large


def _check(directory: Path) -> None:
    for seed in CHECKED_SEEDS:
        expected = run_seed(seed)
        if expected.failure is None and (found := _run_copy(directory, seed)) != expected:
            raise SystemExit(f"seed {seed}: the compiled copy gives\n{found}\nexpected\n{expected}")
