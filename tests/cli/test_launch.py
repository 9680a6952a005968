"""The launch contract of `spec/launch.md`, with real processes."""

import asyncio
import json
import os
import signal
import subprocess
import sys
from contextlib import AbstractAsyncContextManager, closing
from pathlib import Path
from typing import Any

import pytest

from casty import UnusableStorageError
from casty.base._protocol import PROTOCOL_VERSION
from casty.cli import main as cli
from casty.cli.arguments import parse
from casty.cli.node import run as launch
from casty.cli.node.run import IMPLEMENTATION
from casty.cli.node.services import CAPABILITIES
from casty.cli.node.settings import SETTINGS, Settings, settings_from
from casty.errors import StorageError
from tests.cluster.harness import BOUND, client, until
from tests.network.inside import address_book_of
from tests.processes.nodes import ALONE, NodeProcess, node
from tests.support.tls import authority

pytestmark = [pytest.mark.processes, pytest.mark.timeout(120)]


def started(
    folder: Path, *arguments: str, log: str = "node", stdin: str = "", **environment: str
) -> AbstractAsyncContextManager[NodeProcess]:
    """Start `casty node` with exactly these arguments and variables, optionally reading the file `stdin`."""
    shell = ("sh", "-c", f'exec "$@" < {stdin}', "sh") if stdin else ()
    under = (*shell, "env", *map("=".join, environment.items()))
    return node(folder, "node", *arguments, node_id=log, under=under, module="casty.__main__")


async def ready(process: NodeProcess) -> Any:
    """Read the node's READY line, and return its JSON payload."""
    word, _, rest = (await process.read_line()).partition(" ")
    assert word == "READY", process.log
    said = json.loads(rest)
    process.listen = said["listen"]
    return said


@pytest.mark.extended
async def test_a_node_prints_ready_ends_on_sigterm_and_keeps_its_id(tmp_path: Path) -> None:
    """[LAUNCH-2] [LAUNCH-3] [LAUNCH-4] [LAUNCH-6] [KV-1] The node prints exactly one line to standard output,
    and exits with status 0.
    """
    options = "--persistence-dir", str(tmp_path / "d"), *ALONE
    async with started(tmp_path, "--node-id", "n1", *options) as n1:
        assert await ready(n1) == {
            "listen": n1.listen,
            "node_id": "n1",
            "protocol": PROTOCOL_VERSION,
            "impl": IMPLEMENTATION,
            "caps": list(CAPABILITIES),
        }
        with closing(await n1.connect()) as peer:
            await peer.greet()
            assert (await peer.ask("$echo", 42))["value"] == 42
        n1.signal(signal.SIGTERM)
        assert (await n1.wait(), await n1.read_line()) == (0, "")
        assert "node n1 listens on" in n1.log
    async with started(tmp_path, *options, "--advertise", "127.0.0.1:9") as n1:
        assert (await ready(n1))["node_id"] == "n1"
        with closing(await n1.connect()) as peer:
            await peer.greet()
            assert (await peer.ask("$kv", {"op": "put", "key": "a", "value": 1}, timeout_ms=9000))["value"]
            n1.signal(signal.SIGINT)
            assert await n1.wait() == 0


@pytest.mark.slow
async def test_the_end_of_standard_input_ends_a_node_only_with_the_option(tmp_path: Path) -> None:
    """LAUNCH-4."""
    config = tmp_path / "config.json"
    config.write_text(json.dumps({"node_id": "from-file", "n": 1, "seeds": [], "data_dir": ""}))
    async with (
        started(tmp_path, CF_EXIT_ON_EOF="1", CF_CONFIG=str(config)) as minds,
        started(tmp_path, stdin=os.devnull, CF_EXIT_ON_EOF="1") as at_its_end,
        started(tmp_path, CF_NODE_ID="stays", CF_N="1") as stays,
    ):
        assert (await ready(minds))["node_id"] == "from-file"
        assert (await ready(stays))["node_id"] == "stays"
        assert await at_its_end.wait() == 0
        for each in (minds, stays):
            each.write_line("anything")
            assert each.process.stdin is not None
            each.process.stdin.close()
        assert (await minds.wait(), await minds.read_line()) == (0, "")
        assert stays.process.returncode is None
        stays.signal(signal.SIGTERM)
        assert await stays.wait() == 0


@pytest.mark.slow
async def test_the_exit_status_tells_the_kind_of_error(tmp_path: Path) -> None:
    """[LAUNCH-5] [PERSIST-5] The node exits with 0, 64, 78 or 127, and prints nothing but its description to
    standard output.
    """
    (tmp_path / "file").write_text("not a directory")

    async def check(expected: int, *arguments: str, **environment: str) -> None:
        async with started(tmp_path, *arguments, log=str(expected), **environment) as it:
            assert (await it.wait(), "Traceback" in it.log, bool(it.log)) == (expected, False, expected != 0)
            out = await it.read_line() + await it.read_line()
            assert out == ("" if expected else json.dumps(launch.description()) + "\n")

    await asyncio.gather(
        check(0, "--persistence-dir", "x", "--describe", CF_N="nonsense"),
        check(64, "--bogus"),
        check(78, "--persistence-dir", str(tmp_path / "file")),
        check(127, CF_CAPS="introspect,flying"),
    )


def _started_with(*arguments: str, **environment: str) -> Settings:
    return settings_from(parse(["node", *arguments]), environment)


def test_a_node_takes_snapshots_unless_it_is_told_not_to() -> None:
    """A node takes snapshots by default, so that its log does not grow forever."""
    assert _started_with().snapshot_every == 100_000
    assert _started_with(CF_SNAPSHOT_EVERY="0").snapshot_every == 0


def test_settings_come_from_the_command_line_the_environment_and_the_file(tmp_path: Path) -> None:
    """[LAUNCH-1] The command line overrides the environment, which overrides the file. Empty values are
    ignored.
    """
    file = tmp_path / "config.json"
    file.write_text(json.dumps({"n": 5, "cluster": "f", "seeds": ["a:1", "b:2"], "heartbeat_ms": 20}))
    environment = {
        "CF_CONFIG": str(file),
        "CF_N": "7",
        "CF_SEEDS": "c:3",
        "CF_ELECTION_MS": "99",
        "CF_HOST": "",
    }
    assert _started_with("--expected-cluster-size", "4", "--port", "12", **environment) == Settings(
        config=str(file),
        expected_cluster_size=4,
        cluster="f",
        seeds=("c:3",),
        heartbeat_interval=0.02,
        election_timeout=0.099,
        port=12,
    )
    every = {name: "" for each in SETTINGS.values() for name in (each.variable, each.suite_variable)}
    assert _started_with("--persistence-dir", "", "--advertise", "", **every) == Settings()
    assert _started_with("--node-id", "", CF_NODE_ID="n1") == Settings(node_id="n1")
    assert _started_with(
        CF_CAPS="a,,b", CF_SEEDS="x:1,", CF_EXIT_ON_EOF="1", CF_SNAPSHOT_EVERY="9"
    ) == Settings(caps=("a", "b"), seeds=("x:1",), exit_on_eof=True, snapshot_every=9)


@pytest.mark.parametrize(
    ("error", "status"),
    [(StorageError("on fire"), 74), (UnusableStorageError("corrupt"), 78), (OSError("in use"), 64)],
    ids=["disk", "directory", "port"],
)
def test_exit_status_reflects_why_the_node_stopped(
    error: Exception, status: int, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """[PERSIST-4] [PERSIST-5] The node prints the reason to standard error."""

    async def prepare(system: object) -> None:
        raise error

    assert (
        launch.run_node(parse(["node", "--expected-cluster-size", "1", "--log-level", "error"]), prepare)
        == status
    )
    assert str(error) in capsys.readouterr().err


def test_the_help_lists_the_commands(capsys: pytest.CaptureFixture[str]) -> None:
    """`--describe`, `--version` and usage errors behave as `spec/launch.md` specifies."""
    assert cli.main(["node", "--describe"]) == 0
    assert json.loads(capsys.readouterr().out)["impl"] == IMPLEMENTATION
    for arguments, status in ((["--version"], 0), ([], 64), (["fly"], 64), (["node", "--bogus"], 64)):
        with pytest.raises(SystemExit) as ended:
            cli.main(arguments)
        assert ended.value.code == status


@pytest.mark.extended
async def test_a_node_of_this_library_joins_one_in_another_process(tmp_path: Path) -> None:
    """[LAUNCH-1] The other process finds this node through the seeds on its command line."""
    async with (
        client(node_id="here", cluster="casty") as here,
        started(tmp_path, "--node-id", "there", "--seeds", str(here.listen), *ALONE) as there,
    ):
        await there.ready()
        await until(lambda: "there" in here.peers)
        assert await (await here.lookup("$echo", timeout=BOUND)).ask([1, "x"]) == [1, "x"]
        there.signal(signal.SIGTERM)
        assert await there.wait() == 0


@pytest.mark.extended
async def test_a_node_uses_tls_with_the_given_certificate(tmp_path: Path) -> None:
    """[LAUNCH-7] [HELLO-9] With `--tls-check-node-id`, the node refuses a peer whose certificate names another
    node id.
    """
    ca = authority(tmp_path)
    theirs = ca.issue("there")
    files = ("--tls-cert", str(theirs.cert), "--tls-key", str(theirs.key), "--tls-check-node-id")
    async with client(node_id="here", cluster="casty", tls=ca.issue("here")) as here:
        told = ("--node-id", "there", "--seeds", str(here.listen), "--expected-cluster-size", "1", *files)
        async with started(tmp_path, *told, CF_TLS_CA=str(theirs.ca)) as there:
            await there.ready()
            await until(lambda: "there" in here.peers)
            assert await (await here.lookup("$echo", timeout=BOUND)).ask("x") == "x"
            async with client(there.listen, node_id="liar", cluster="casty", tls=ca.issue("here")) as liar:
                attempts = address_book_of(liar)._attempts.values()
                await until(lambda: any(tried.failures for tried in attempts))
                assert not liar.peers
            there.signal(signal.SIGTERM)
            assert await there.wait() == 0
            assert "not liar; omit node_id, or use one such as here:1 [CERTIFICATE_MISMATCH" in there.log


@pytest.mark.extended
@pytest.mark.platforms("linux", "darwin", reason="Windows has no limit on open files")
@pytest.mark.parametrize(("soft", "hard", "raised"), [(256, 1024, 1024), (256, 512, 512)])
def test_a_node_raises_a_low_limit_on_open_files(soft: int, hard: int, raised: int) -> None:
    script = f"""
import resource
from casty.cli.main import main
resource.setrlimit(resource.RLIMIT_NOFILE, ({soft}, {hard}))
main(["node", "--exit-on-eof"])
print(resource.getrlimit(resource.RLIMIT_NOFILE))
"""
    output = subprocess.check_output([sys.executable, "-c", script], input="", text=True, timeout=60)
    assert output.splitlines()[-1] == str((raised, hard))
