"""The debugging guide, with a real pdb in a real `casty dev`."""

import asyncio
import signal
from pathlib import Path

import pytest

import casty
from tests.cli.test_dev import dev

pytestmark = pytest.mark.processes

COUNTER = """\
from casty import DistributedActorSystem, ReplicatedActor, ReplicatedContext


class Counter(ReplicatedActor[int]):
    def __init__(self) -> None:
        self.total = 0

    async def receive(self, msg: int, ctx: ReplicatedContext[int]) -> None:
        breakpoint()
        self.total += msg
        ctx.reply(self.total)


def setup(system: DistributedActorSystem) -> None:
    system.replicate("counter", Counter)
"""
ASK = """
import casty, os, shop
with casty.connect_blocking(os.environ["CASTY_SEEDS"].split(",")) as client:
    print("total", client.ref("counter/a", shop.Counter).ask(21, timeout=None))
"""
OPTIONS = ("--persistence-dir=data", "--run=python ask.py")


@pytest.fixture(autouse=True)
def application(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("PYTHONBREAKPOINT", raising=False)
    Path("shop.py").write_text(COUNTER)
    Path("ask.py").write_text(ASK)


@pytest.mark.extended
def test_pdb_steps_through_receive(capfd: pytest.CaptureFixture[str]) -> None:
    """[ACTOR-85] A pause in the debugger that exceeds the default time limit is neither interrupted
    nor logged.
    """
    with dev("--nodes=1", *OPTIONS, "--run=sleep 600") as run:
        run.expect("receive()", "(Pdb)")
        run.say("next", "(Pdb)")  # pdb stops on the breakpoint itself
        run.say("import time; time.sleep(0.7)", "(Pdb)")
        run.say("next", "-> ctx.reply(self.total)", "(Pdb)")
        run.say("import signal; signal.raise_signal(signal.SIGINT)", "KeyboardInterrupt", "(Pdb)")
        run.say("print(self.total * 2)", "42\n")
        run.say("continue", "total 21")
        run.process.send_signal(signal.SIGINT)
        assert run.process.wait(60) == 130
    assert capfd.readouterr().err == ""


@pytest.mark.slow
def test_exiting_at_a_breakpoint_neither_commits_nor_quarantines(capfd: pytest.CaptureFixture[str]) -> None:
    """[ACTOR-86] With a time limit in force, two exits during the same message would quarantine it."""
    with dev("--nodes=1", *OPTIONS) as run:
        run.say("next\nquit", "(Pdb)")
        assert run.process.wait(60) == 130
    with dev("--nodes=1", *OPTIONS) as run:
        run.say("import signal; signal.raise_signal(signal.SIGTERM)", "(Pdb)")
        assert run.process.wait(60) == 143
    for total in (21, 42):
        with dev("--nodes=1", *OPTIONS) as run:
            run.say("continue", f"total {total}")
            assert run.process.wait(60) == 0
    assert capfd.readouterr().err == ""
    with dev(*OPTIONS) as run:
        run.expect("holds a 1-node cluster")
        assert run.process.wait(60) == 1
    assert not Path("data/n2").exists()


@pytest.mark.slow
def test_ctrl_c_ends_an_endless_loop_and_shows_where(capfd: pytest.CaptureFixture[str]) -> None:
    Path("shop.py").write_text(COUNTER.replace("breakpoint()", "print('looping')\n        while True: pass"))
    with dev("--nodes=1", *OPTIONS) as run:
        run.expect("looping")
        run.process.send_signal(signal.SIGINT)
        assert run.process.wait(60) == 130
    assert "in receive" in capfd.readouterr().err


@pytest.mark.slow
@pytest.mark.parametrize("code", ["1 / 0", "def setup(system): 1 / 0"])
def test_a_broken_application_shows_its_traceback(code: str, capfd: pytest.CaptureFixture[str]) -> None:
    Path("shop.py").write_text(code)
    with dev("--nodes=1") as run:
        assert run.process.wait(60) == 1
    assert "ZeroDivisionError: division by zero\ncasty dev: " in capfd.readouterr().err


@pytest.mark.slow
def test_three_nodes_skip_a_breakpoint_and_recommend_one(capfd: pytest.CaptureFixture[str]) -> None:
    with dev(*OPTIONS) as run:
        run.expect("shop.py:9", "--nodes 1", "total 21")
        assert run.process.wait(60) == 0
    with dev("--nodes=1", *OPTIONS) as run:
        assert run.process.wait(60) == 1
    assert "holds a 3-node cluster" in capfd.readouterr().err


@pytest.mark.slow
def test_embedded_directory_is_not_mistaken_for_an_empty_one(capfd: pytest.CaptureFixture[str]) -> None:
    async def create_directory() -> None:
        async with casty.embedded("data", lambda _: None):
            pass

    asyncio.run(create_directory())
    with dev("--nodes=1", *OPTIONS) as run:
        assert run.process.wait(60) == 64
    assert "DIR/n1" in capfd.readouterr().err
    assert not Path("data/n1").exists()
