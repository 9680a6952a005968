"""The starters: working nodes and adapters that `conformance new` copies for a user to change."""

import shlex
import shutil
import sys
from pathlib import Path
from typing import Final

from conformance.report.text import program

STARTERS: Final = {
    "node-go": (
        "adapters/libraries/hashicorp_node/*.go",
        "--level raft --gate safety -- {folder}/main -mask-known-bugs",
    ),
    "node-javascript": ("javascript/*.mjs", "--level raft -- node {folder}/node.mjs"),
    "node-python": ("minimal/*.py", "--level raft -- {python} {folder}/node.py"),
    "library-etcd": ("adapters/libraries/etcd/*.go", "--profile library -- {folder}/main"),
    "library-hashicorp": ("adapters/libraries/hashicorp/*.go", "--profile library -- {folder}/main -fast-disk"),
    "store-etcd": ("adapters/etcd.py", "--profile store -- {python} {folder}/etcd.py"),
}
"""For each example that `conformance new` copies, its files and the arguments that test the copy."""
_GO_MODULES: Final = (
    "github.com/hashicorp/raft v1.1.2",
    "github.com/hashicorp/raft-boltdb v0.0.0-20171010151810-6e5ba93211ea",
    "github.com/vmihailenco/msgpack/v5 v5.3.5",
    "go.etcd.io/etcd v0.5.0-alpha.5.0.20220915004622-85b640cee793",  # 3.4, whose tags Go does not accept
)
_NEED_A_CHECKOUT: Final = ("simulation.test.mjs", "vectors.mjs", "vectors.test.mjs")


def copy_starter(name: str, folder: Path) -> list[str]:
    """Create `folder`, copy a starter into it, and return the shell commands that build and test the copy."""
    pattern, arguments = STARTERS[name]
    files = [file for file in Path(__file__).parents[1].glob(pattern) if file.name not in _NEED_A_CHECKOUT]
    folder.mkdir(parents=True)
    for file in files:
        shutil.copyfile(file, folder / file.name)
    place = shlex.quote(str(folder.absolute()))
    test = f"{program()} run {arguments.format(folder=place, python=shlex.quote(sys.executable))}"
    if not pattern.endswith(".go"):
        return [test]
    source = "".join(file.read_text(encoding="utf-8") for file in files)
    required = "".join(f"require {each}\n" for each in _GO_MODULES if f'"{each.split()[0]}' in source)
    (folder / "go.mod").write_text(f"module {name}\n\ngo 1.19\n\n{required}", encoding="utf-8")
    tags = " -tags faketime" if "//go:build faketime" in source else ""
    return [f"(cd {place} && export CGO_ENABLED=0 && go get{tags} . && go build{tags} -o main)", test]
