"""`casty node APP` and `casty dev APP`, with real processes. `tools/check_tutorial.py` kills the leader."""

from __future__ import annotations

import asyncio
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from casty.cli.child import STOP_SECONDS
from casty.cli.dev.cluster import LocalCluster
from casty.cli.main import main
from tests.conformance.nodes import marked, strays_of, until
from tests.support import DOCS

[SHOP] = re.findall(r"```python\n(.*?)```", (DOCS / "guides" / "application.md").read_text(), re.DOTALL)
ASK = """
import casty, os, shop, sys
with casty.connect_blocking(os.environ["CASTY_SEEDS"].split(",")) as client:
    sys.exit(6 + client.ref("cart/ann", shop.Cart).ask("tea", timeout=60))
"""
MISTAKES = [
    ("shop.py", "", 64, "an application is module:function"),
    ("shop.py:setup", "", 64, "such as shop:setup for shop.py"),
    ("absent.inner:setup", "", 64, "there is no module 'absent.inner'"),
    ("shop:other", "", 64, "shop.py has no function 'other'"),
    ("shop:setup", "def setup(): ...", 64, "must take one argument, the system, not ()"),
    ("shop:setup", "async def setup(system): yield", 64, "must not yield"),
    ("shop:setup", "casty_options = []", 64, "must be a dict, not list"),
    ("shop:setup", "casty_options = {'port': 1}", 64, "has 'port', which is a setting of the node"),
    ("shop:setup", "casty_options = {'colour': 1}", 64, "casty_options: ActorSystem.__init__() got"),
    (
        "shop:setup",
        "import absent",
        70,
        "No module named 'absent'\ncasty node: the import of 'shop' has failed",
    ),
    ("shop:setup", "async def setup(system): open('absent')", 70, "in setup\n"),
    ("shop:setup", "async def setup(system): await system.wait_ready()", 70, "needs a started node"),
    ("shop:setup", "def setup(system): raise SystemExit(0)", 70, "SystemExit: 0\ncasty node: shop:setup has"),
    ("shop:setup", "raise SystemExit('no URL')", 70, "SystemExit: no URL\ncasty node: the import"),
]


@pytest.mark.parametrize(("app", "code", "status", "words"), MISTAKES)
def test_a_wrong_application_is_explained(
    app: str, code: str, status: int, words: str, shop: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    shop.write_text(SHOP + code)
    assert main(["node", app]) == status
    said = capsys.readouterr().err
    assert words in said and "importlib" not in said


@pytest.mark.parametrize(
    "words",
    [
        ["shop"],
        ["shop:setup", "--port", "70000"],
        ["shop:setup", "--run", ""],
        ["shop:setup", "--run", "A=1 env"],
    ],
)
def test_wrong_arguments_of_dev_start_nothing(words: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["dev", *words]) == 64
    assert capsys.readouterr().err.startswith("casty dev: ")


@pytest.fixture
def shop(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", [*sys.path])
    (tmp_path / "shop.py").write_text(SHOP)
    yield tmp_path / "shop.py"
    sys.modules.pop("shop", None)


class Dev:
    def __init__(self, process: subprocess.Popen[str]) -> None:
        self.process = process

    def say(self, line: str, *expected: str) -> None:
        """Types the line, and reads until each of the texts has come."""
        assert self.process.stdin is not None and self.process.stdout is not None
        print(line, file=self.process.stdin, flush=True)
        seen = ""
        while not all(text in seen for text in expected):
            seen += (got := self.process.stdout.readline())
            assert got, seen


@contextmanager
def dev(*options: str) -> Iterator[Dev]:
    command, pipe = (
        [sys.executable, "-m", "casty", "dev", "shop:setup", "--port=0", "--http=0"],
        subprocess.PIPE,
    )
    with marked() as mark:
        with subprocess.Popen(
            [*command, *options], env=mark.environment, stdin=pipe, stdout=pipe, text=True
        ) as run:
            try:
                yield Dev(run)
            finally:
                run.kill()
        until(lambda: not strays_of(mark), "all nodes have ended")


@pytest.mark.slow
@pytest.mark.processes
def test_the_commands_stop_start_and_deploy_nodes(shop: Path) -> None:
    with dev() as run:
        run.say("", "the cluster is ready")
        for wrong, words in {
            "dance": "is no command",
            "kill n9": "no node 'n9'",
            "start": "runs already",
        }.items():
            run.say(wrong, words)
        run.say("kill", "was killed")
        run.say("stop", "has stopped")
        run.say("kill", "no node leads; name one")
        run.say("status", "it accepts no commands")
        shop.write_text(SHOP + "raise ValueError('a typo')")
        run.say("start", "ValueError: a typo", "has not started")
        shop.write_text(SHOP + "import logging; logging.getLogger('shop').info('version two')")
        run.say("start", "is ready")
        run.say("restart", *(f"n{number} has stopped" for number in (1, 2, 3)), "INFO version two")
        run.process.send_signal(signal.SIGINT)
        run.process.communicate()
        assert run.process.returncode == 0


@pytest.mark.slow
@pytest.mark.processes
def test_the_last_command_ends_the_run_with_its_status(shop: Path) -> None:
    shop.with_name("ask.py").write_text(ASK)
    with dev("--run", "sleep 600", "--run", "python ask.py") as run:
        assert "dev | run2 has ended with status 7" in run.process.communicate()[0]
        assert run.process.returncode == 7
    with dev("--port=65533", "--http=65533") as run:
        assert "n1 has not started" in run.process.communicate()[0]
        assert run.process.returncode == 1


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.parametrize("kind", ["def", "async def"])
def test_a_signal_ends_a_node_whose_setup_blocks(kind: str, shop: Path) -> None:
    """LAUNCH-4."""
    shop.write_text(f"import os, time\n{kind} setup(system): os.kill(os.getpid(), 15); time.sleep(600)")
    assert subprocess.run([sys.executable, "-m", "casty", "node", "shop:setup"], timeout=60).returncode == 0


@pytest.mark.slow
@pytest.mark.processes
def test_dev_reports_a_slow_start(shop: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("casty.cli.dev.cluster.SLOW_START_SECONDS", 0)
    shop.write_text("import time\ndef setup(system): time.sleep(600)")

    async def first_line() -> str:
        lines = asyncio.Queue[str]()
        cluster = LocalCluster("shop:setup", shop.parent, lambda _, line: lines.put_nowait(line))
        starting = asyncio.create_task(cluster.start(cluster.nodes))
        try:
            return await asyncio.wait_for(lines.get(), 60)
        finally:
            starting.cancel()
            await cluster.stop()

    assert asyncio.run(first_line()) == "n1 is still starting; check that shop:setup returns"


@pytest.mark.slow
@pytest.mark.processes
def test_a_second_interrupt_kills_a_command_that_does_not_end(shop: Path) -> None:
    shop.with_name("stay.py").write_text(
        "import os, signal, time\n"
        "signal.signal(15, lambda *_: os.write(1, b'not now\\n'))\n"
        "os.write(1, b'working\\n'); time.sleep(600)"
    )
    with dev("--run", "python stay.py") as run:
        for line in ("working", "not now"):
            run.say("", line)
            run.process.send_signal(signal.SIGINT)
        assert run.process.wait(STOP_SECONDS - 1) == 0


@pytest.mark.slow
@pytest.mark.processes
def test_dev_names_the_variables_that_its_nodes_inherit(shop: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CASTY_TLS_CERT", "n1.pem")
    monkeypatch.setenv("CASTY_SEEDS", "10.0.0.1:8001")
    with dev() as run:
        run.say("", "from your environment: CASTY_TLS_CERT\n", "n1 has not started")
