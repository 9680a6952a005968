#!/usr/bin/env python3
"""Builds both distributions, checks their contents, and runs each one alone in a new environment."""

import json
import os
import re
import subprocess
import sys
import tempfile
import venv
import zipfile
from collections.abc import Iterable
from pathlib import Path

from check_tutorial import follow_first, follow_second

from casty import __version__
from casty.cli.console import program

ROOT = Path(__file__).resolve().parent.parent

BUILD = (sys.executable, "-m", "build", "--no-isolation", "--skip-dependency-check")
HIDDEN_VARIABLES = ("PYTHONPATH", "VIRTUAL_ENV")

LIBRARY_DATA = ("casty/py.typed", "casty/monitoring/page.html")
SUITE_DATA = (
    "conformance/certificates/authority.pem",
    "conformance/javascript/node.mjs",
    "conformance/spec/protocol.toml",
    "conformance/spec/raft.md",
    "conformance/spec/schemas/casty.cddl",
    "wire_dump/casty.lua",
)

IMPORTS = """
import sys
from importlib import metadata
from casty import *
from casty.workflow import Flow, Workflow
installed = {distribution.name.lower() for distribution in metadata.distributions()}
needed_by_rich = {"markdown-it-py", "mdurl", "pygments"}
assert installed == {"casty", "msgpack", "pip", "rich", *needed_by_rich}, installed
providers = metadata.packages_distributions()
loaded = {name for module in list(sys.modules) for name in providers.get(module, ())}
assert loaded - {"casty"} == {"msgpack"}, loaded
"""


def run(
    *command: str | Path,
    cwd: Path,
    status: int = 0,
    prints: str = "",
) -> str:
    """Run a command without `HIDDEN_VARIABLES`, and return its standard output.

    The check fails unless the command exits with `status` and writes `prints` to either output stream.
    """
    environment = {name: value for name, value in os.environ.items() if name not in HIDDEN_VARIABLES}
    done = subprocess.run(
        command,
        env=environment,
        cwd=cwd,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        encoding="utf-8",
        errors="replace",
        timeout=300,
        check=False,
    )
    line = " ".join(map(str, command))
    output = done.stdout + done.stderr
    if done.returncode != status:
        sys.exit(f"{line} exited with status {done.returncode} instead of {status}\n{output}")
    if prints not in output:
        sys.exit(f"{line} did not print {prints!r}\n{output}")
    return done.stdout


def read_files(wheel: Path) -> dict[str, bytes]:
    with zipfile.ZipFile(wheel) as archive:
        return {name: archive.read(name) for name in archive.namelist()}


def build(project: Path, folder: Path) -> Path:
    """Build a project's wheel, and check that building it through the sdist gives the same files."""
    folder.mkdir()
    run(*BUILD, project, "--outdir", "direct", "--wheel", cwd=folder)
    run(*BUILD, project, "--outdir", "from-sdist", cwd=folder)
    (wheel,) = folder.glob("direct/*.whl")
    differences = read_files(wheel).items() ^ read_files(folder / "from-sdist" / wheel.name).items()
    names = {name for name, _ in differences if not name.endswith("/RECORD")}  # its order may differ
    if names:
        sys.exit(f"{wheel.name} differs when it is built from the sdist: {sorted(names)}")
    return wheel


def check_contents(wheel: Path, packages: set[str], data: Iterable[str]) -> None:
    """Check that a wheel has exactly these packages, these data files, and Casty's version and license."""
    files = read_files(wheel)
    metadata = f"{wheel.name.partition('-')[0]}-{__version__}.dist-info"
    found = {name.partition("/")[0] for name in files}
    expected = packages | {metadata}
    if found != expected:
        sys.exit(f"{wheel.name} contains {sorted(found)} instead of {sorted(expected)}")
    missing = [name for name in data if name not in files]
    if missing:
        sys.exit(f"{wheel.name} lacks {missing}")
    if files.get(f"{metadata}/licenses/LICENSE") != (ROOT / "LICENSE").read_bytes():
        sys.exit(f"{wheel.name} lacks an exact copy of {ROOT / 'LICENSE'}")


def check_library_contents(wheel: Path) -> None:
    """Check that the library's wheel has only modules and `LIBRARY_DATA`: no keys or vectors."""
    if not wheel.name.endswith("-py3-none-any.whl"):
        sys.exit(f"{wheel.name} is not tagged as pure Python")
    check_contents(wheel, {"casty"}, LIBRARY_DATA)
    for name in read_files(wheel):
        is_module = name.endswith(".py") and not name.startswith("casty/docs/")
        if name.startswith("casty/") and not is_module and name not in LIBRARY_DATA:
            sys.exit(f"{wheel.name} contains {name}; exclude it, or add it to LIBRARY_DATA")


def check_suite_contents(wheel: Path) -> None:
    vectors = [f"conformance/{file.relative_to(ROOT)}" for file in ROOT.glob("spec/vectors/**/*.json")]
    templates = [file.relative_to(ROOT).as_posix() for file in ROOT.glob("conformance/templates/*.*")]
    check_contents(wheel, {"conformance", "wire_dump"}, [*SUITE_DATA, *vectors, *templates])
    check_rule_links(wheel)


def check_rule_links(wheel: Path) -> None:
    """Check that the suite's table of rules links every rule to a heading in the wheel."""
    files = read_files(wheel)
    links = re.findall(r"\[([A-Z]+-\d+)\]\(([^#)]+)#", files["conformance/RULES.md"].decode())
    if not links:
        sys.exit(f"RULES.md in {wheel.name} has no links to rules")
    for rule, page in links:
        if f"\n### {rule}\n".encode() not in files.get(f"conformance/{page}", b""):
            sys.exit(f"RULES.md in {wheel.name} links {rule} to {page}, which is missing or lacks that rule")


def check_node(python: Path, folder: Path) -> None:
    """Check that `casty node` starts, prints READY, and exits when its standard input is closed."""
    casty = python.with_name("casty")
    described = json.loads(run(casty, "node", "--describe", cwd=folder))
    node = subprocess.Popen(
        [
            casty,
            "node",
            "--expected-cluster-size",
            "1",
            "--persistence-dir",
            str(folder / "data"),
            "--log-level",
            "warning",
        ],
        env={**os.environ, "CASTY_EXIT_ON_EOF": "1"},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        cwd=folder,
        encoding="utf-8",
        errors="replace",
    )
    assert node.stdin is not None and node.stdout is not None
    line = node.stdout.readline()
    node.stdin.close()
    status = node.wait(timeout=30)
    if not line.startswith("READY ") or status != 0:
        sys.exit(f"casty node printed {line!r} and exited with {status}")
    ready = json.loads(line.removeprefix("READY "))
    if ready["impl"] != described["impl"]:
        sys.exit(f"casty node is {ready['impl']}, but describes itself as {described['impl']}")


def check_readme(python: Path, folder: Path) -> None:
    """Check that the README's nodes apply its command, and replay it in a second run."""
    readme = (ROOT / "README.md").read_text(encoding="utf-8")
    (code,) = re.findall(r"<!-- test: raft -->\n```python\n(.*?)```", readme, re.DOTALL)
    (folder / "cluster.py").write_text(code, encoding="utf-8")
    counts = [run(python, "cluster.py", cwd=folder).count("applied") for _ in range(2)]
    if counts != [3, 6]:
        sys.exit(f"the README's nodes applied {counts} commands in two runs, instead of 3 and 6")


def check_missing_extra(python: Path, folder: Path) -> None:
    """Check that an archive in object storage says how to install the package that it needs."""
    code = "from casty.archive.bucket import open_bucket; open_bucket('s3://backups/shop')"
    run(python, "-c", code, cwd=folder, status=1, prints="pip install obstore")


def check_library(python: Path, wire_dump: Path, folder: Path) -> None:
    """Check an installed wheel: import its public names, and run a node, the README and the tutorials."""
    run(python, "-c", IMPORTS, cwd=folder)
    run(python.with_name("casty"), "--version", cwd=folder, prints=f"casty {__version__}")
    # This command imports rich before it finds that the file is missing.
    run(python.with_name("casty"), "backup", "verify", "missing", cwd=folder, status=78, prints="missing")
    check_missing_extra(python, folder)
    for name in ("node", "readme", "first", "second"):
        (folder / name).mkdir()
    check_node(python, folder / "node")
    check_readme(python, folder / "readme")
    follow_first(python.parent, wire_dump, folder / "first")
    follow_second(python.parent, folder / "second")


def check_suite(python: Path, casty: Path, folder: Path) -> None:
    """Run the installed suite and wire-dump. `casty` is the command in the library's separate environment."""
    run(python, "-c", "import casty", cwd=folder, status=1, prints="No module named 'casty'")
    ping = "1100000000000b82a2696401a4706f6e67c2"
    run(python.with_name("casty-wire-dump"), "decode", ping, cwd=folder, prints="PING")

    conformance = python.with_name("conformance")
    package = Path(run(python, "-c", "import conformance; print(*conformance.__path__)", cwd=folder).strip())
    run(conformance, "explain", "ELECT-1", cwd=folder, prints="spec/raft.md#elect-1")
    for command in ("conformance", "casty-wire-dump"):
        run(python.with_name(command), "--version", cwd=folder, prints=f" {__version__}\n")
    run(conformance, "new", "node-go", "go-node", cwd=folder, prints="go build")
    if not (folder / "go-node" / "protocol.go").exists():
        sys.exit("`conformance new node-go` did not copy protocol.go; check that the wheel has the adapters")
    run(conformance, "new", "node-python", "my-node", cwd=folder)
    cases = ("F-01", "E-02", "P-03")  # F-01 sends the golden vectors
    for node in ((python, folder / "my-node" / "node.py"), (casty, "node")):
        run(conformance, "run", *cases, "--workers", "1", "--no-unexpected-skips", "--", *node, cwd=folder)

    store = ("--profile", "store", "calm", "--", python, package / "adapters" / "casty.py")
    run(conformance, "run", *store, cwd=folder, status=3, prints="needs the Casty library")


@program
def main() -> int:
    """Check both wheels, and stop at the first error."""
    with tempfile.TemporaryDirectory() as name:
        library = Path(name, "library")
        suite = Path(name, "suite")
        library_wheel = build(ROOT, library)
        check_library_contents(library_wheel)
        suite_wheel = build(ROOT / "conformance", suite)
        check_suite_contents(suite_wheel)

        # Installing pip takes seconds, so one copy serves both environments.
        venv.create(library / "venv", symlinks=True, with_pip=True)
        venv.create(suite / "venv", symlinks=True)
        library_python = library / "venv" / "bin" / "python"
        suite_python = suite / "venv" / "bin" / "python"
        pip = (library_python, "-m", "pip", "--disable-pip-version-check")
        run(*pip, "install", "--no-compile", library_wheel, cwd=library)
        run(*pip, "--python", suite_python, "install", "--no-compile", suite_wheel, cwd=suite)

        check_library(library_python, suite_python.with_name("casty-wire-dump"), library)
        check_suite(suite_python, library_python.with_name("casty"), suite)
        for wheel in (library_wheel, suite_wheel):
            print(f"{wheel.name}: {wheel.stat().st_size:,} bytes; works alone in a new environment")
    return 0


if __name__ == "__main__":
    sys.exit(main())
