"""A program loads only the parts of Casty that it uses, and a started node imports no more of them."""

import ast
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

import casty

pytestmark = pytest.mark.processes

SERVER = ("casty.raft_host.host", "casty.raft.node", "casty.replicated.server", "casty.network.mesh")
OPTIONAL = ("casty.archive", "casty.monitoring", "casty.client", "casty.conversion", "casty.cli")


def modules_after(code: str, *arguments: str) -> set[str]:
    script = f"import atexit, sys\natexit.register(lambda: print(*sys.modules))\n{code}"
    output = subprocess.check_output([sys.executable, "-c", script, *arguments], encoding="utf-8")
    return set(output.splitlines()[-1].split())


@pytest.mark.extended
def test_importing_the_class_of_a_node_does_not_load_its_components() -> None:
    modules = modules_after("from casty import DistributedActorSystem")
    assert "casty.cluster.system" in modules
    assert modules & {*SERVER, *OPTIONAL} == set()


@pytest.mark.parametrize("option", ["--help", "-h", "--version"])
def test_help_and_version_load_neither_asyncio_nor_actors(option: str) -> None:
    modules = modules_after("from casty.__main__ import run; run()", option)
    assert "casty.cli.main" in modules
    assert modules & {"asyncio", "ssl", "msgpack", "casty.actor"} == set()


NODE = """
import asyncio, casty

class Keyed(casty.Actor[str]):
    def __init__(self, key, lease): ...
    async def receive(self, msg, ctx): ...

async def main():
    system = casty.DistributedActorSystem("127.0.0.1", 0, [], 1, persistence_dir=sys.argv[1])
    constructed = set(sys.modules)
    async with system:
        await system.wait_ready(60)
        system.distribute("keyed", Keyed)
        await system.stop(await system.spawn(Keyed, "", None))
        assert len(system.members) == 1
    late = [name for name in sys.modules.keys() - constructed if name.startswith("casty")]
    assert not late, late

asyncio.run(main())
"""


@pytest.mark.extended
def test_a_node_imports_what_it_needs_when_it_is_constructed(tmp_path: Path) -> None:
    """A later import could fail for lack of file descriptors, or load the files of another version."""
    modules = modules_after(NODE, str(tmp_path))
    assert modules >= set(SERVER)
    assert modules & set(OPTIONAL) == set()


@pytest.mark.extended
@pytest.mark.parametrize(
    ("code", "left"),
    [
        (NODE, {"casty.archive.archiver", "casty.archive.startup", "casty.monitoring.http"}),  # not configured
        # One is only in an annotation. The other is part of the server, which only `commands` needs.
        ("import casty; casty.connect_blocking", {"casty.topics.topic", "casty.raft_host.apply.callbacks"}),
    ],
    ids=["node", "client"],
)
def test_no_feature_waits_for_its_first_use_to_be_imported(code: str, left: set[str], tmp_path: Path) -> None:
    modules = modules_after(code, str(tmp_path))
    lazy = set()
    for module in modules:
        path = Path(casty.__path__[0]).parent / f"{module.replace('.', '/')}.py"
        if module.startswith("casty.") and path.exists():
            statements = ast.parse(path.read_bytes()).body
            lazy |= {each.module for each in statements if isinstance(each, ast.ImportFrom) and each.is_lazy}
    assert lazy - modules == left


REPLACED = """
import asyncio, os, sys, urllib.request

sys.path.insert(0, os.path.abspath("installed"))
import casty

async def main():
    async with casty.DistributedActorSystem("127.0.0.1", 0, [], 1) as system:
        address = await system.serve_http(0)
        await system.wait_ready(60)
        assert casty.__path__[0].endswith(os.path.join("installed", "casty"))
        os.rename("installed", "previous")
        await system.topic("news", str).publish("still here")
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        for path in ("", "metrics", "status", "cluster", "traffic", "busy"):
            with await asyncio.to_thread(opener.open, f"http://{address}/{path}") as response:
                print(response.status)

asyncio.run(main())
"""


@pytest.mark.extended
def test_a_running_node_needs_no_file_of_its_installation(tmp_path: Path) -> None:
    shutil.copytree(casty.__path__[0], tmp_path / "installed/casty", ignore=shutil.ignore_patterns("docs"))
    output = subprocess.check_output([sys.executable, "-c", REPLACED], cwd=tmp_path, encoding="utf-8")
    assert output.split() == ["200"] * 6


@pytest.mark.extended
@pytest.mark.parametrize("module", ["restore", "export"])
def test_a_command_that_needs_no_cluster_loads_no_server(module: str) -> None:
    modules = modules_after(f"import casty.cli.admin.{module}")
    assert modules & {"casty.raft_host.host", "casty.replicated.server", "rich"} == set()


@pytest.mark.extended
def test_a_command_that_calls_a_cluster_loads_no_archive() -> None:
    modules = modules_after("import casty.cli.admin.run")
    assert modules & {"casty.archive.restore", "casty.archive.archiver", "casty.conversion"} == set()
