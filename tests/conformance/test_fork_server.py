"""A forked node is like a new process, and only the first process of a scripted case is forked."""

import asyncio
import json
import os
import signal
import sys
from collections.abc import Iterator, Sequence
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

import pytest

from conformance.case import Layer
from conformance.cases import load
from conformance.harness.env import CaseEnv
from conformance.harness.node.fork_server import ForkServer, PythonCommand
from conformance.harness.node.process import NodeProcess
from conformance.outcome import ExpectationFailed, HarnessError, State
from conformance.suite.probe import preload
from conformance.suite.runner import run_case
from tests.conformance.nodes import casty, conformance_run, settings_for

pytestmark = pytest.mark.processes

SECONDS: Final = 60.0
NODE: Final = """\
import json, os, sys, threading
import early

if "--fail" in sys.argv:
    sys.exit("cannot do this today")
if "--stray" in sys.argv:
    if (stray := os.fork()) == 0:
        threading.Event().wait(60)
        os._exit(0)
    os.setpgid(stray, stray)
facts = {
    "file": __file__,
    "package": __package__,
    "name": __name__,
    "arguments": sys.argv,
    "path": sys.path,
    "directory": os.getcwd(),
    "environment": {name: value for name, value in os.environ.items() if name != "LC_CTYPE"},
    "leads its session": os.getsid(0) == os.getpgid(0) == os.getpid(),
    "descriptors": sorted(os.listdir("/dev/fd")),
    "can seek": [stream.seekable() for stream in (sys.stdin, sys.stdout, sys.stderr)],
    "is forked": early.PROCESS != os.getpid(),
    "parent": os.getppid(),
}
print(json.dumps(facts), file=sys.stderr, flush=True)
ready = {"listen": "127.0.0.1:1", "node_id": "n1", "protocol": 2, "impl": "facts", "caps": []}
print("READY", json.dumps(ready), flush=True)


def serve():
    threading.main_thread().join()
    sys.stdin.read()
    os._exit(7 if vars(sys.modules["__main__"]) is globals() else 8)


threading.Thread(target=serve).start()
"""


@pytest.fixture
def script(tmp_path: Path) -> Path:
    """Provide a node script that prints facts about its process to standard error."""
    (tmp_path / "early.py").write_text("import os\nPROCESS = os.getpid()\n")
    script = tmp_path / "facts.py"
    script.write_text(f"#!{sys.executable}\n{NODE}")
    script.chmod(0o755)
    return script


@pytest.fixture
def command(script: Path) -> list[str]:
    return [sys.executable, str(script)]


@pytest.fixture
def server(command: list[str]) -> Iterator[ForkServer]:
    with closing(ForkServer(command, ["early"], SECONDS)) as server:
        yield server


async def start(command: Sequence[str], folder: Path, server: ForkServer | None) -> NodeProcess:
    environment = {"CF_NODE_ID": "nø\udcff", "CF_LONG": "x" * 100_000, "PYTHONUTF8": "1"}
    return await NodeProcess.start(command, environment, folder, ready_seconds=SECONDS, fork_server=server)


def facts_of(process: NodeProcess) -> Any:
    with process.errors.open(encoding="utf-8") as lines:
        return json.loads([*lines][-1])


@pytest.mark.extended
@pytest.mark.parametrize(
    "form", ["python SCRIPT", "python -u -X utf8 SCRIPT", "python facts.py", "python -m facts", "SCRIPT"]
)
def test_a_forked_process_is_like_a_new_one(form: str, script: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(script.parent if "facts" in form else "/")
    monkeypatch.delenv("PYTHONPATH", raising=False)
    command = [{"python": sys.executable, "SCRIPT": str(script)}.get(word, word) for word in form.split()]

    async def facts(server: ForkServer | None) -> Any:
        process = await start([*command, "--id", "n 1"], script.parent, server)
        process.close_input()
        return facts_of(process) | {
            "parent": 0,
            "status": await process.exited(SECONDS),
            "left": await process.end(),
        }

    new = asyncio.run(facts(None))
    assert (new["is forked"], new["status"], new["leads its session"]) == (False, 7, True)
    with closing(ForkServer([*command, "--id", "{node_id}"], ["early"], SECONDS)) as server:
        for _ in range(2):  # the server outlives an event loop
            assert asyncio.run(facts(server)) == new | {"is forked": True}


@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGTERM])
async def test_a_signal_stops_only_the_node(
    number: signal.Signals, command: list[str], server: ForkServer, tmp_path: Path
) -> None:
    for _ in range(2):
        process = await start(command, tmp_path, server)
        process.signal(signal.SIGSTOP)
        process.signal(number)
        process.signal(signal.SIGCONT)
        assert (await process.exited(SECONDS), await process.end()) == (-number, [])
        assert facts_of(process)["is forked"]


def test_failed_node_start_reports_exit_status_and_last_output(
    command: list[str], server: ForkServer, tmp_path: Path
) -> None:
    with pytest.raises(ExpectationFailed, match="exit status 1; its last output: cannot do this today"):
        asyncio.run(start([*command, "--fail"], tmp_path, server))
    assert server.can_start(command)


async def test_a_second_node_at_the_same_time_is_not_forked(
    command: list[str], server: ForkServer, tmp_path: Path
) -> None:
    processes = [await start(command, tmp_path / name, server) for name in ("n1", "n2")]
    for process in processes:
        await process.end()
    assert [facts_of(process)["is forked"] for process in processes] == [True, False]


async def test_the_end_of_the_server_is_not_a_fault_of_the_node(
    command: list[str], server: ForkServer, tmp_path: Path
) -> None:
    process = await start(command, tmp_path, server)
    os.kill(facts_of(process)["parent"], signal.SIGKILL)
    with pytest.raises(HarnessError, match="the fork server exited before its node"):
        await process.end()
    process = await start(command, tmp_path, server)
    await process.end()
    assert not facts_of(process)["is forked"]


@pytest.mark.parametrize("status", [0, 1, 9])
def test_exit_status_of_a_short_lived_fork_is_not_mistaken_for_its_pid(status: int, script: Path) -> None:
    """This test avoids `NodeProcess`, because signaling process group 1 would hit all of the user's
    processes.
    """
    script.with_name("early.py").write_text(
        f"import os\nos.register_at_fork(after_in_child=lambda: os._exit({status}))"
    )
    with closing(ForkServer([str(script)], ["early"], SECONDS)) as server, script.open() as stream:
        with pytest.raises(
            HarnessError, match=f"failed to start a node: the forked process exited with status {status}"
        ):
            server.start([str(script)], {}, [stream.fileno()] * 3)
        assert not server.can_start([str(script)])


@pytest.mark.extended
@pytest.mark.needs("proc")
def test_child_process_leaked_by_the_node_fails_the_case(
    command: list[str], server: ForkServer, tmp_path: Path
) -> None:
    async def run(env: CaseEnv) -> None:
        node = env.node(env.launch())
        await node.start()
        assert facts_of(node.process)["is forked"]

    case = replace(load()["E-01"], run=run)
    settings = settings_for([*command, "--stray"], tmp_path)
    outcome = run_case(case, settings, fork_server=server)
    assert (outcome.state, outcome.got.partition(":")[0]) == (State.FAIL, "it left a process behind")
    assert run_case(case, replace(settings, command=tuple(command)), fork_server=server).state is State.PASS


@pytest.mark.extended
@pytest.mark.parametrize(
    ("id", "layer", "options", "is_forked"),
    [
        ("E-01", Layer.SCRIPTED, {}, True),
        ("E-01", Layer.SCRIPTED, {"environment": {"CF_TLS_CA": "file"}}, True),
        ("E-01", Layer.SCRIPTED, {"environment": {"TZ": "UTC"}}, False),
        ("E-01", Layer.SCRIPTED, {"under": ["env"]}, False),
        ("E-01", Layer.LIVE, {}, False),
        ("E-01", Layer.DISK, {}, False),
        ("L-01", Layer.SCRIPTED, {}, False),
    ],
)
def test_only_the_first_plain_start_of_a_scripted_case_is_forked(
    id: str, layer: Layer, options: Any, is_forked: bool, command: list[str], server: ForkServer, tmp_path: Path
) -> None:
    seen: list[bool] = []

    async def run(env: CaseEnv) -> None:
        first, second = (env.node(env.launch(), **options) for _ in range(2))
        for node in (first, first, second):
            await node.start()
            seen.append(facts_of(node.process)["is forked"])
            await node.kill()

    settings = settings_for(command, tmp_path)
    outcome = run_case(replace(load()[id], layer=layer, run=run), settings, fork_server=server)
    assert (outcome.state, seen) == (State.PASS, [is_forked, False, False])


@pytest.mark.parametrize(
    ("source", "said"),
    [
        ("import nothing", "cannot import early: ModuleNotFoundError: No module named 'nothing'"),
        ("from threading import *\nThread(target=Event().wait).start()", "an import started a thread"),
    ],
)
def test_modules_that_cannot_be_preloaded_are_refused(source: str, said: str, script: Path) -> None:
    script.with_name("early.py").write_text(source)
    with pytest.raises(HarnessError, match=said):
        ForkServer([str(script)], ["early"], SECONDS)


@pytest.mark.parametrize(
    "command",
    [
        "sh -c true",
        "env python node.py",
        "python",
        "python -m",
        "python -c pass",
        "python -X",
        "./no-such-file",
    ],
)
def test_other_commands_are_not_treated_as_python_programs(command: str) -> None:
    assert PythonCommand.of(command.split()) is None
    with pytest.raises(HarnessError, match="is not a Python program: expected `python SCRIPT`"):
        ForkServer(command.split(), ["json"], SECONDS)


@pytest.mark.extended
def test_only_the_reference_node_is_preloaded_by_default(command: list[str], tmp_path: Path) -> None:
    assert preload(casty(), None, 4.0) == (("casty.cli.node.preload",) if sys.platform == "linux" else ())
    older = tmp_path / "casty"
    older.mkdir()
    (older / "__init__.py").touch()
    for other in (command, ["env", *casty()], [sys.executable, str(older)]):
        assert preload(other, None, 4.0) == ()


@pytest.mark.extended
@pytest.mark.needs("proc")
@pytest.mark.parametrize(
    ("options", "status", "said"),
    [
        ([], 0, "casty node  (--preload casty.cli.node.preload)\n"),
        (["--preload", "asyncio, json"], 0, "casty node  (--preload asyncio,json)\n"),
        (["--preload", ""], 0, "casty node\n"),
        (["--preload", "nothing"], 64, "conformance: --preload: cannot import nothing: ModuleNotFoundError"),
    ],
)
@pytest.mark.slow_except("options0-*", "options3-*")
def test_a_run_says_what_it_preloads(options: list[str], status: int, said: str, tmp_path: Path) -> None:
    ended = conformance_run(tmp_path, ["E-01"], casty(), *options)
    assert (ended.status, said in ended.out + ended.err) == (status, True), ended
