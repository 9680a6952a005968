"""Tests of `Version`, with which the nodes of a `Cluster` run different versions of one package."""

import asyncio
import sys
from collections.abc import Callable, Iterator
from importlib import import_module
from pathlib import Path
from typing import Any

import pytest

from casty import ApplicationError, DistributedActorSystem
from casty.testing import Cluster, Version, run

APP = """
import asyncio
from dataclasses import dataclass
from casty import Actor, Job, ReplicatedActor, Request
from bakery.MODEL import Cake, NoCakeLeft

starts = []
applied = []

@dataclass(frozen=True)
class Order(Request[list[Cake]]):
    cake: Cake

@dataclass(frozen=True)
class Bake(Job[None]):
    pass

class Counter(ReplicatedActor[Order | str]):
    def __init__(self):
        self.cakes = []

    async def receive(self, msg, ctx):
        if msg == "bake":
            ctx.enqueue(Bake())
        elif msg.cake.name == "none":
            raise NoCakeLeft("none")
        else:
            self.cakes.append(msg.cake)
        ctx.reply(self.cakes)

class Taster(Actor[Cake]):
    async def receive(self, msg, ctx):
        ctx.reply(type(msg).__module__)

def apply(command: Cake) -> None:
    applied.append(command)

async def bake(job, ctx):
    starts.append("oven")

async def setup(system):
    starts.append(system.node_id)
    system.replicate("counter", Counter)
    system.worker(Bake, bake)
    system.set_apply_callback(apply)
    await system.spawn(Taster, name="taster")
"""

MODEL = """
from dataclasses import dataclass
from casty import ApplicationError
from pydantic import BaseModel

class NoCakeLeft(ApplicationError):
    pass

"""

CAKE = "@dataclass(frozen=True)\nclass Cake:\n    name: str\n"
ICED_CAKE = f"{CAKE}    is_iced: bool = False\n"
CAKE_MODEL = "class Cake(BaseModel):\n    name: str\n    is_iced: bool = False\n"
NAME = "from typing import NamedTuple\nclass Name(NamedTuple):\n    text: str\n"

type Release = Callable[..., Version]


@pytest.fixture
def release(tmp_path: Path) -> Release:
    """A function that writes a version of the package `bakery`, with `cake` in the module `model`."""

    def write(name: str, cake: str = CAKE, model: str = "model", **more: str) -> Version:
        package = tmp_path / name / "bakery"
        package.mkdir(parents=True)
        for module, text in {"__init__": APP.replace("MODEL", model), model: MODEL + cake, **more}.items():
            (package / f"{module}.py").write_text(text, encoding="utf-8")
        return Version(package.parent, "bakery:setup")

    return write


@pytest.fixture
def bakery(release: Release, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    """The test's own copy of the package, whose cakes can be iced."""
    release("own", ICED_CAKE)
    (tmp_path / "own" / "bakery_extras.py").touch()
    monkeypatch.syspath_prepend(tmp_path / "own")
    import_module("bakery_extras")
    yield import_module("bakery")
    for name in modules_of_bakery():
        del sys.modules[name]


def modules_of_bakery() -> dict[str, object]:
    return {name: module for name, module in sys.modules.items() if name.startswith("bakery")}


async def order(system: Any, name: object = "pie") -> str:
    from bakery import Cake, NoCakeLeft, Order

    try:
        return repr(await system.ref("counter/1").ask(Order(Cake(name=name))))
    except NoCakeLeft:
        return "sold out"


async def starts(system: DistributedActorSystem) -> list[str]:
    import bakery

    return bakery.starts


@pytest.mark.extended
@pytest.mark.parametrize("cake", [ICED_CAKE, CAKE_MODEL], ids=["dataclass", "pydantic"])
@pytest.mark.slow_except("dataclass")
async def test_old_client_works_through_a_deploy_and_its_rollback(
    cluster: Cluster, release: Release, cake: str, tmp_path: Path
) -> None:
    old = release("old")
    new = release("new", cake, model="cakes")
    await cluster.start(3, old)
    web = await cluster.add_node(Version(tmp_path / "old", "bakery"))

    async def connect(system: DistributedActorSystem) -> Any:
        return cluster.connect()

    client = await cluster.run_on(web, connect)
    cakes: list[str] = []
    for version, text in ((new, "is_iced=False"), (old, "name='pie')")):
        for node in ("n1", "n2", "n3"):
            await cluster.restart(node, version)
            assert await cluster.run_on(node, lambda system: order(system, "none")) == "sold out"
            assert await cluster.run_on(web, lambda _: order(client, "none")) == "sold out"
            cakes.append("Cake(name='pie')")
            assert await cluster.run_on(web, lambda _: order(client)) == f"[{', '.join(cakes)}]"
        cakes.append("Cake(name='pie')")
        assert text in await cluster.run_on("n1", order)


@pytest.mark.extended
async def test_messages_and_commands_arrive_as_the_receivers_classes(
    cluster: Cluster, release: Release
) -> None:
    await cluster.start(2, release("old"))
    await cluster.restart("n2", release("new", ICED_CAKE))
    await cluster.add_node(release("moved", model="cakes"))

    async def taste(system: DistributedActorSystem) -> object:
        from bakery import Cake

        return await system.ref("taster", node="n3").ask(Cake("pie"))

    async def append(system: DistributedActorSystem) -> None:
        from bakery import Cake

        await system.append_command(Cake("pie"), forward=True)

    async def applied(system: DistributedActorSystem) -> str:
        import bakery

        await system.read_barrier()
        return repr(bakery.applied)

    assert await cluster.run_on("n1", taste) == "bakery.cakes"
    await cluster.run_on("n1", append)
    assert await cluster.run_on("n1", applied) == "[Cake(name='pie')]"
    assert await cluster.run_on("n2", applied) == "[Cake(name='pie', is_iced=False)]"


@pytest.mark.extended
async def test_version_that_cannot_read_the_data_is_refused_until_the_rollback(
    cluster: Cluster, release: Release
) -> None:
    old = release("old")
    await cluster.start(1, old)
    await cluster.run_on("n1", order)
    with pytest.raises(TimeoutError, match="price"):
        await cluster.restart("n1", release("new", f"{CAKE}    price: int\n"))
    await cluster.restart("n1", old)
    assert await cluster.run_on("n1", order) == "[Cake(name='pie'), Cake(name='pie')]"


@pytest.mark.extended
async def test_each_start_has_fresh_module_state(cluster: Cluster, release: Release) -> None:
    await cluster.start(2, release("old"))
    await cluster.restart("n1")
    await cluster.add_member(release("new", ICED_CAKE))
    assert [await cluster.run_on(node, starts) for node in cluster.systems] == [["n2"], ["n1"], ["n3"]]


@pytest.mark.extended
async def test_tests_own_copy_is_a_version_too(cluster: Cluster, release: Release, bakery: Any) -> None:
    before = modules_of_bakery(), list(sys.path)
    system = await cluster.start(1, release("old", model="pastry"))
    assert await cluster.run_on("n1", order) == "[Cake(name='pie')]"
    assert await order(system, "none") == "sold out"
    assert bakery.starts == []
    await cluster.restart("n1", bakery.setup)
    assert await system.ref("counter/1").ask(bakery.Order(bakery.Cake("tart"))) == [
        bakery.Cake("pie"),
        bakery.Cake("tart"),
    ]
    assert (modules_of_bakery(), sys.path) == before


@pytest.mark.extended
@pytest.mark.usefixtures("bakery")
@pytest.mark.parametrize("module", ["bakery.model", "bakery_extras"])
async def test_node_cannot_import_what_only_the_tests_copy_has(
    cluster: Cluster, release: Release, module: str
) -> None:
    await cluster.start(1, release("old", model="pastry"))
    with pytest.raises(ModuleNotFoundError, match=module):
        await cluster.run_on("n1", lambda system: asyncio.to_thread(import_module, module))


@pytest.mark.extended
async def test_lazy_imports_resolve_in_each_nodes_version(cluster: Cluster, release: Release) -> None:
    late = "lazy import bakery.one\nlazy import bakery.two\nlazy from bakery.three import NAME\n"
    late += "def names(): return [bakery.one.NAME, bakery.two.NAME, NAME]"
    old, new = (
        release(name, f"{CAKE}import bakery.late", late=late, **dict.fromkeys(("one", "two", "three"), text))
        for name, text in (("old", "NAME = 'old'"), ("new", "NAME = 'new'"))
    )
    await cluster.start(2, old)
    await cluster.restart("n2", new)

    async def names(system: DistributedActorSystem) -> list[str]:
        from bakery.late import names

        return names()

    assert await cluster.run_on("n1", names) == ["old"] * 3
    assert not [name for name in sys.lazy_modules if name.startswith("bakery")]
    assert await cluster.run_on("n2", names) == ["new"] * 3


@pytest.mark.extended
async def test_restarted_node_reads_a_class_that_it_imports_lazily(cluster: Cluster, release: Release) -> None:
    version = release("old", f"{CAKE.replace('str', 'object')}lazy from bakery.names import Name", names=NAME)
    await cluster.start(1, version)

    async def order_by_name(system: DistributedActorSystem) -> None:
        from bakery.model import Name

        await order(system, Name("tart"))

    await cluster.run_on("n1", order_by_name)
    await cluster.restart("n1", version)
    assert await cluster.run_on("n1", order) == "[Cake(name=Name(text='tart')), Cake(name='pie')]"


@pytest.mark.extended
async def test_error_that_a_node_lacks_arrives_as_the_base_class(cluster: Cluster, release: Release) -> None:
    burnt = "class Burnt(ApplicationError): pass\nNoCakeLeft = Burnt\n"
    await cluster.start(1, release("new", CAKE + burnt))
    web = await cluster.add_node(release("old"))
    with pytest.raises(ApplicationError) as caught:
        await cluster.run_on(web, lambda system: order(system, "none"))
    assert type(caught.value) is ApplicationError


@pytest.mark.extended
async def test_moved_actor_class_is_no_name_collision(cluster: Cluster, release: Release) -> None:
    oven = "from casty import Actor\nclass Oven(Actor[str]):\n"
    oven += "    async def receive(self, msg, ctx): ctx.reply(msg)"
    await cluster.start(1, release("new", f"{CAKE}from bakery.kitchen import Oven", kitchen=oven))
    web = await cluster.add_node(release("old", CAKE + oven))

    async def spawn(system: DistributedActorSystem) -> None:
        from bakery.model import Oven

        await system.spawn(Oven, name="oven")

    async def look_up(system: DistributedActorSystem) -> object:
        from bakery.model import Oven

        return await (await system.lookup("oven", Oven)).ask("hot")

    await cluster.run_on("n1", spawn)
    assert await cluster.run_on(web, look_up) == "hot"


@pytest.mark.extended
def test_later_test_finds_its_own_error_classes(release: Release, bakery: Any) -> None:
    async def order_nothing(setup: Any) -> str:
        return await order(await Cluster().start(1, setup), "none")

    old = release("old")
    assert run(lambda: order_nothing(old)) == "sold out"
    assert run(lambda: order_nothing(bakery.setup)) == "sold out"


@pytest.mark.extended
async def test_fake_worker_replaces_that_of_a_version(cluster: Cluster, release: Release, bakery: Any) -> None:
    jobs: list[object] = []
    cluster.worker(bakery.Bake, lambda job, ctx: jobs.append(job))
    system = await cluster.start(1, release("old"))
    for _ in range(5):
        await system.ref("counter/1").ask("bake")
    await cluster.advance(seconds=5)
    assert jobs == [bakery.Bake()] * 5


@pytest.mark.extended
async def test_run_on_refuses_the_tests_classes(cluster: Cluster, release: Release, bakery: Any) -> None:
    await cluster.start(1, release("old"))
    for foreign in (bakery, bakery.NoCakeLeft, bakery.Cake("pie")):
        with pytest.raises(TypeError, match=r"uses 'foreign', .* import it inside the function"):
            await cluster.run_on("n1", lambda system: asyncio.sleep(0, foreign))  # noqa: B023


def test_wrong_arguments_are_reported(release: Release, tmp_path: Path) -> None:
    release("old")
    with pytest.raises(ValueError, match="there is no folder"):
        Version(tmp_path / "older", "bakery:setup")
    with pytest.raises(ValueError, match="has no package or module 'bakery'"):
        Version(tmp_path / "old" / "bakery", "bakery:setup")
    with pytest.raises(ValueError, match="such as 'shop:setup'"):
        Version(tmp_path / "old", "bakery.py:")
    with pytest.raises(TypeError, match="such as 'shop:setup'"):
        Version(tmp_path / "old", print)


@pytest.mark.extended
def test_failed_start_is_reported_and_leaves_no_modules(release: Release, tmp_path: Path) -> None:
    old = release("old")
    path = list(sys.path)
    with pytest.raises(ValueError, match="has no function 'set_up'"):
        run(lambda: Cluster().start(1, Version(tmp_path / "old", "bakery:set_up")))
    with pytest.raises(ZeroDivisionError):
        run(lambda: Cluster().start(1, release("broken", "1 / 0")))
    assert (modules_of_bakery(), sys.path) == ({}, path)

    async def set_up_again() -> None:
        cluster = Cluster()
        system = await cluster.start(1, old)
        with pytest.raises(RuntimeError, match="can set up only a node of a Cluster"):
            old(system)
        with pytest.raises(RuntimeError, match="n1 already runs a version"):
            await cluster.run_on("n1", old)

    run(set_up_again)
