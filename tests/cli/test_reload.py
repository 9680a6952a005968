"""Tests `casty dev --reload`, mostly by editing an application's source while real nodes run it."""

import asyncio
import os
import re
import signal
import sys
from pathlib import Path

import pytest

import casty
from casty.cli.dev.watcher import SourceWatcher
from casty.cli.main import main
from tests.cli.test_dev import dev

SHOP = """
from dataclasses import dataclass
from casty import ReplicatedActor

@dataclass
class Item:
    name: str

class Cart(ReplicatedActor[str]):
    def __init__(self) -> None:
        self.items: list[Item] = []

    async def receive(self, msg, ctx):
        self.items.append(Item(msg[0]))
        ctx.reply(f"old {len(self.items)}")

def setup(system):
    system.replicate("cart", Cart)
"""
INCOMPATIBLE = SHOP.replace("name: str", "name: str\n    price: int")
HANGING = "import time\nprint('hanging')\ntime.sleep(600)"
WAITING = "waiting for the next edit"


@pytest.fixture(autouse=True)
def working_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def save(code: str) -> None:
    """Replace `shop.py` with `code` atomically, as editors do, so that one edit causes exactly one reload."""
    Path("shop.tmp").write_text(code)
    os.replace("shop.tmp", "shop.py")


def add_item(seeds: str, name: str) -> object:
    with casty.connect_blocking(seeds.split(",")) as client:
        return client.ref("cart/ann").ask(name, timeout=60)


@pytest.mark.slow
@pytest.mark.processes
def test_reload_keeps_data_and_ports_and_explains_each_mistake_once() -> None:
    save("import absent")
    with dev("--reload", "--persistence-dir=data", "--run=sh -c 'echo $CASTY_SEEDS; sleep 600'") as run:
        assert run.expect(WAITING).count("No module named 'absent'") == 1
        save(SHOP)
        run.expect("run1 | ")
        seeds = run.screen.readline().strip()
        assert add_item(seeds, "tea") == "old 1"

        with pytest.raises(casty.ActorFailedError):
            add_item(seeds, "")
        assert re.search(r'Traceback .*\n.* File ".*shop\.py"', run.expect("| IndexError"))

        save(SHOP + "def (")
        assert run.expect("the previous code still runs", WAITING).count("SyntaxError") == 1
        save(INCOMPATIBLE)
        assert run.expect("has refused this code", WAITING).count("'price' is missing") == 1
        assert add_item(seeds, "tea") == "old 2"

        save(HANGING)
        run.expect("hanging")
        save(SHOP.replace("old", "new"))
        assert "run1 |" not in run.expect("all nodes run the new code")
        assert add_item(seeds, "tea") == "new 3"
        run.process.send_signal(signal.SIGINT)
        assert run.process.wait(60) == 130

    save(INCOMPATIBLE)
    with dev("--reload", "--persistence-dir=data") as run:
        assert run.expect("has refused this code", WAITING).count("'price' is missing") == 1
        save(SHOP)
        run.expect("CASTY_SEEDS=")
        assert add_item(run.screen.readline().strip(), "tea") == "old 4"


LOG = """
from casty import Actor

class Appender(Actor[str]):
    async def receive(self, msg, ctx):
        ctx.reply(await ctx.system.append_command(msg, forward=True))

async def setup(system):
    system.set_apply_callback(lambda command: print("applied", int(command)))
    await system.spawn(Appender, name="appender")
"""


@pytest.mark.slow
@pytest.mark.processes
def test_an_edit_heals_a_cluster_whose_members_have_all_halted() -> None:
    async def append(seeds: str, command: str) -> None:
        async with casty.DistributedActorSystem("127.0.0.1", 0, seeds.split(","), member=False) as system:
            await (await system.lookup("appender", timeout=60)).ask(command, timeout=60)

    save(LOG)
    with dev("--reload") as run:
        run.expect("CASTY_SEEDS=")
        with pytest.raises(casty.CastyError, match="invalid literal"):
            asyncio.run(append(run.screen.readline().strip(), "1.5"))
        save(LOG.replace("int(command", "abs(command"))
        assert "TypeError" in run.expect("n1 is not ready: it cannot apply the log", WAITING)
        save(LOG.replace("int(command", "float(command"))
        assert run.expect("all nodes run the new code").count("| applied 1.5") == 3


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.parametrize(("code", "state"), [(HANGING, "hanging"), ("def (", WAITING)], ids=["hung", "broken"])
def test_ctrl_c_stops_a_session_whose_cluster_has_not_started(code: str, state: str) -> None:
    save(code)
    with dev("--reload") as run:
        run.expect(state)
        run.process.send_signal(signal.SIGINT)
        assert run.process.wait(60) == 0


def test_only_the_applications_sources_trigger_a_reload(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    project = tmp_path.resolve() / ".hidden" / "project"
    (project / "env").mkdir(parents=True)
    (project / "env" / "pyvenv.cfg").touch()
    (project.parent / "installed_shop").mkdir()
    monkeypatch.syspath_prepend(project.parent)
    monkeypatch.chdir(project)
    watcher = SourceWatcher("installed_shop.app:setup", project / "data")
    sources = ["shop.py", "shop/data/models.py", "../installed_shop/app.py"]
    others = ["data/n1/a.py", ".venv/a.py", "env/a.py", "__pycache__/a.py", ".#shop.py", "shop.db", "../a.py"]
    assert [name for name in sources + others if watcher.is_source((project / name).resolve())] == sources


def test_reload_is_refused_where_it_cannot_work(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["dev", "shop:setup", "--reload", "--nodes=1"]) == 64
    assert "omit one of the two" in capsys.readouterr().err
    monkeypatch.setitem(sys.modules, "watchfiles", None)
    assert main(["dev", "shop:setup", "--reload"]) == 64
    assert "pip install watchfiles" in capsys.readouterr().err
