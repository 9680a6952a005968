"""How the conformance suite starts and stops the node under test.

It refuses launchers such as `go run`, which run the node as a child process. It explains why a command does not
start, and reports only those child processes that outlive a graceful exit.
"""

import json
import os
import shlex
import shutil
import signal
import socket
import subprocess
import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

import pytest

from conformance.cli import main
from conformance.harness.node.process import NodeProcess
from conformance.suite.launchers import find_other_listener
from conformance.suite.probe import CommandError, check_program
from tests.conformance.nodes import fake_node, leaked_processes, marked, until

pytestmark = pytest.mark.processes

type Run = Callable[..., tuple[object, str]]

NODE: Final = shlex.join(fake_node("always_grants"))
READY: Final = "READY " + json.dumps(
    {"listen": "127.0.0.1:1", "node_id": "n1", "protocol": 2, "impl": "script", "caps": []}
)
PROFILES: Final = ["protocol", "library", pytest.param("store", marks=pytest.mark.needs("namespaces"))]


def script(path: Path, text: str) -> str:
    """Write an executable file, and return its path."""
    path.write_bytes(text.encode())
    path.chmod(0o755)
    return str(path)


@pytest.fixture
def run(tmp_path: Path, capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> Run:
    """Return a function that runs the conformance suite on a command, and returns its exit status and stderr.

    The command starts the node under test. The function asserts that the suite leaves no process or output
    directory behind.
    """

    def run(command: Sequence[str], *options: str) -> tuple[object, str]:
        status: object
        with marked(monkeypatch) as mark:
            try:
                status = main(["run", "--scale=10", *options, f"--out={tmp_path / 'out'}", "--", *command])
            except SystemExit as stop:
                status = stop.code
            until(lambda: not leaked_processes(mark), "the end of all processes", 10)
        assert not (tmp_path / "out").exists()
        return status, capfd.readouterr().err

    return run


@pytest.mark.extended
@pytest.mark.parametrize(
    ("name", "text", "advice"),
    [
        ("go", f'{NODE} "$@" || exit 1', "build the node first"),
        ("npm", f'echo "> node@1.0 start"; {NODE}; exit $?', "the command that `npm` runs"),
        ("uv", f'{NODE} "$@"; exit $?', "put `uv run` before `conformance`"),
        ("docker", f'{NODE} "$@"; exit $?', "run the suite inside the container"),
        pytest.param(
            "start",
            f"timeout 600 {shlex.join(fake_node('ignores_sigterm'))}; exit $?",
            "`exec ./my-node",
            marks=pytest.mark.platforms("linux", reason="`timeout` is a GNU program"),
        ),
        ("daemonize", f"{shlex.join(fake_node('ignores_sigterm'))} &", "`exec ./my-node"),
    ],
    ids=["go", "npm", "uv", "docker", "timeout", "daemon"],
)
def test_launcher_is_refused_with_advice_that_fits_it(
    name: str, text: str, advice: str, run: Run, tmp_path: Path
) -> None:
    status, errors = run([script(tmp_path / name, f"#!/bin/sh\n{text}\n")], "E-01")
    assert status == 64, errors
    assert "is a launcher" in errors and advice in errors


@pytest.mark.extended
def test_advice_fits_a_launcher_that_a_reference_script_calls(run: Run, tmp_path: Path) -> None:
    (tmp_path / "go").symlink_to("/bin/sh")
    go_run = shlex.join([str(tmp_path / "go"), "-c", f"{NODE}; exit $?"])
    start = script(tmp_path / "start", f"#!/bin/sh\nexec {go_run}\n")
    status, errors = run(fake_node("always_grants"), "E-01", f"--reference={start}")
    assert status == 64, errors
    assert "--reference: " in errors and "build the node first" in errors


@pytest.mark.extended
def test_banner_of_a_script_that_execs_the_node_is_quoted(run: Run, tmp_path: Path) -> None:
    text = f'#!/bin/sh\n[ "$1" = --describe ] || echo starting\nexec {NODE} "$@"\n'
    status, errors = run([script(tmp_path / "start", text)])
    assert status == 1, errors
    assert "got 'starting\\n'" in errors and "launcher" not in errors


@pytest.mark.needs("proc")
def test_other_listener_is_reported_only_with_evidence(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as bystander:
        with socket.create_server(("127.0.0.1", 0)) as server:
            port = server.getsockname()[1]
            assert find_other_listener(os.getpid(), port) is None
            assert find_other_listener(bystander.pid, port) is not None
            with monkeypatch.context() as without_proc:
                without_proc.setattr("conformance.suite.launchers._PROC", tmp_path)
                assert find_other_listener(bystander.pid, port) is None
        assert find_other_listener(bystander.pid, port) is None


@pytest.mark.parametrize("profile", ["protocol", "library", "store"])
@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("#!/bin/sh\r\nexit\r\n", "has Windows (CRLF) line endings"),
        ("#!/usr/bin/env sh\r\nexit\r\n", "has Windows (CRLF) line endings"),
        ("#! /no/such/python -u\n", "needs the interpreter '/no/such/python'"),
        ("#!/usr/bin/env no-such-python\n", "needs the interpreter 'no-such-python'"),
        ("exit\n", "does not begin with a #! line"),
    ],
)
def test_script_that_cannot_be_run_is_refused_with_the_reason(
    profile: str, text: str, reason: str, run: Run, tmp_path: Path
) -> None:
    status, errors = run([script(tmp_path / "start", text)], f"--profile={profile}")
    assert status == 64 and reason in errors, errors


@pytest.mark.parametrize("line", ["#!/bin/sh -e", "#! /usr/bin/env sh ", "#!/usr/bin/env -S A=b sh -e\r"])
def test_valid_shebang_is_accepted(line: str, tmp_path: Path) -> None:
    check_program(script(tmp_path / "start", f"{line}\nexit\n"))


@pytest.mark.platforms("linux", reason="edits an ELF program")
def test_missing_dynamic_loader_is_named(tmp_path: Path) -> None:
    program = Path(shutil.copy("/bin/sh", tmp_path / "node"))
    check_program(str(program))
    program.write_bytes(program.read_bytes().replace(b"/ld-", b"/no-", 1))
    with pytest.raises(CommandError, match=r"needs the dynamic loader '/.*/no-"):
        check_program(str(program))


@pytest.mark.parametrize("profile", PROFILES)
def test_failed_start_names_the_line_endings_of_a_script_given_to_a_shell(
    profile: str, run: Run, tmp_path: Path
) -> None:
    _, errors = run(["sh", script(tmp_path / "start.sh", "exec true\r\n")], f"--profile={profile}")
    assert "status 127" in errors and "has Windows (CRLF) line endings" in errors, errors


@pytest.mark.slow
@pytest.mark.parametrize("profile", PROFILES)
@pytest.mark.parametrize(("output", "said"), [("half a line", "half a line"), ("", "raise --scale")])
def test_start_that_times_out_quotes_partial_output_or_advises_a_larger_scale(
    profile: str, output: str, said: str, run: Run, tmp_path: Path
) -> None:
    text = f"""#!/bin/sh
        [ "$1" = --describe ] && exec echo '{READY.removeprefix("READY ")}'
        [ "$CF_CAPS" ] && exit 127
        printf '{output}'
        exec cat
    """
    scale = {"protocol": 0.1, "store": 0.05, "library": 0.025}[profile]  # Each time limit becomes 1.5 s.
    _, errors = run([script(tmp_path / "start", text)], f"--profile={profile}", f"--scale={scale}")
    assert said in errors


CHILDREN: Final = """
import os, signal, sys
parent_exited, parent_alive = os.pipe()
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
if os.fork() == 0:
    os.close(parent_alive)
    os.read(parent_exited, 1)
    if sys.argv[1] == "stays":
        signal.pause()
    bytearray(b"x") * (50 << 20)  # Take a moment to exit.
    os._exit(0)
print(sys.argv[2], flush=True)
signal.sigwait([signal.SIGTERM])
os._exit(0)
"""
"""A node with one child, which ignores SIGTERM and either follows its parent or stays."""


@pytest.mark.parametrize(
    ("child", "number", "is_leftover"),
    [("stays", signal.SIGKILL, False), ("follows", signal.SIGTERM, False), ("stays", signal.SIGTERM, True)],
)
async def test_only_a_child_that_outlives_a_graceful_exit_is_a_leftover(
    child: str, number: signal.Signals, is_leftover: bool, tmp_path: Path
) -> None:
    with marked() as mark:
        command = [sys.executable, "-ISc", CHILDREN, child, READY]
        process = await NodeProcess.start(command, mark.environment, tmp_path, ready_seconds=60)
        os.kill(process.pid, number)
        await process.exited(60)
        remarks = await process.end(grace_seconds=0.1 if is_leftover else 60)
        assert remarks == (["it left other processes of its group behind"] if is_leftover else [])
        assert is_leftover or leaked_processes(mark) == []


@pytest.mark.parametrize("profile", PROFILES)
def test_escape_sequences_of_a_failed_start_are_not_printed_raw(run: Run, tmp_path: Path, profile: str) -> None:
    command = script(tmp_path / "node", "#!/bin/sh\nprintf '\\033[2Jcannot compile' >&2\nexit 1\n")
    _, text = run([command], f"--profile={profile}")
    assert "cannot compile" in text
    assert "\x1b" not in text
