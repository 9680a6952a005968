"""A lazy import counts as an import, but only a member's value can complete one."""

import asyncio
import sys
from collections.abc import Callable
from importlib import import_module
from pathlib import Path
from typing import Any

import msgpack
import pytest

from casty import ActorFailedError, ApplicationError, SerializationError
from casty.serialization.registry import TypeRegistry
from casty.testing import Cluster, Version

APP = """
from dataclasses import dataclass
from casty import Actor, Done, Failed, Job, ReplicatedActor
lazy from shop.errors import OutOfTea
lazy from shop.pdf import Page, RenderError
IMPORT

applied = []

@dataclass(frozen=True)
class Render(Job[None]):
    pass

class Cart(ReplicatedActor[object]):
    def __init__(self):
        self.items = []

    async def receive(self, msg, ctx):
        match msg:
            case "add":
                self.items.append(MAKE)
            case "keep an error":
                self.items.append(OutOfTea("tea"))
            case "raise":
                raise OutOfTea("tea")
            case "render":
                ctx.enqueue(Render())
            case "get":
                return ctx.reply(self.items)
            case Failed():
                self.items.append(msg.error)
            case list():
                self.items += msg
        ctx.reply(sorted({f"{type(item).__module__}.{type(item).__name__}" for item in self.items}))

class Appender(Actor[list]):
    async def receive(self, msg, ctx):
        await ctx.system.append_command(msg, forward=True)
        ctx.reply(None)

def make():
    return MAKE

def apply(command):
    applied.append(command)

async def setup(system):
    system.replicate("cart", Cart)
    system.set_apply_callback(apply)
    await system.spawn(Appender, name="appender")
"""

ITEM = """
from dataclasses import dataclass
from enum import Enum

class Size(Enum):
    SMALL = 1

@dataclass(frozen=True)
class Item:
    size: Size = Size.SMALL
"""

FILES = {
    "__init__": "",
    "errors": "import casty\nclass OutOfTea(casty.ApplicationError): pass",
    "pdf": """
import casty, dataclasses
class RenderError(casty.ApplicationError): pass
@dataclasses.dataclass
class Page: pass
""",
    "models/__init__": "from .items import Item",
    "models/items": ITEM,
}

LAZY = "lazy from shop.models import Item"
EAGER = "from shop.models import Item"
STORED = ["shop.models.items.Item"]

type Release = Callable[..., Version]


@pytest.fixture
def release(tmp_path: Path) -> Release:
    """A function that writes a version of the package `shop`, which imports `Item` with `statement`."""

    def write(statement: str = LAZY, make: str = "Item()", files: dict[str, str] | None = None) -> Version:
        folder = tmp_path / str(len(list(tmp_path.iterdir())))
        app = APP.replace("IMPORT", statement).replace("MAKE", make)
        for module, text in (FILES | {"app": app} | (files or {})).items():
            path = folder / "shop" / f"{module}.py"
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(text, encoding="utf-8")
        return Version(folder, "shop.app:setup")

    return write


async def ask(cluster: Cluster, message: str, node: str = "n1") -> Any:
    return await cluster.run_on(node, lambda system: system.ref("cart/1").ask(message))


async def has_loaded(cluster: Cluster, module: str, node: str = "n1") -> bool:
    async def check(system: object) -> bool:
        return module in sys.modules

    return await cluster.run_on(node, check)


async def append_item(system: Any) -> None:
    await system.append_command(import_module("shop.app").make(), forward=True)


async def applied(system: Any) -> list[str]:
    await system.read_barrier()
    return list(map(repr, import_module("shop.app").applied))


@pytest.mark.extended
@pytest.mark.parametrize(
    ("statement", "make"),
    [
        (LAZY, "Item()"),
        ("lazy import shop.models.items", "shop.models.items.Item()"),
        ("lazy from .models import items", "items.Item()"),
        ("__lazy_modules__ = ['shop.models']\nimport shop.models as models", "models.Item()"),
    ],
    ids=["re-export", "dotted", "relative", "listed"],
)
async def test_stored_classes_and_errors_can_be_imported_lazily(
    cluster: Cluster, release: Release, statement: str, make: str
) -> None:
    """[VALUE-2]"""
    await cluster.start(1, release(EAGER))
    await ask(cluster, "add")
    await ask(cluster, "keep an error")
    await cluster.restart("n1", release(statement, make))
    assert await ask(cluster, "show") == ["shop.errors.OutOfTea", *STORED]
    await ask(cluster, "add")
    assert not await has_loaded(cluster, "shop.pdf")


@pytest.mark.extended
async def test_a_class_can_move_into_a_lazy_module(cluster: Cluster, release: Release) -> None:
    """[VALUE-11]"""
    await cluster.start(1, release(EAGER))
    await ask(cluster, "add")
    await ask(cluster, "keep an error")
    moved = {
        "models/items": "",
        "models/__init__": ITEM,
        "errors": "from shop.problems import OutOfTea",
        "problems": FILES["errors"],
    }
    await cluster.restart("n1", release(files=moved))
    assert await ask(cluster, "show") == ["shop.models.Item", "shop.problems.OutOfTea"]


@pytest.mark.extended
async def test_a_lazy_class_is_not_taken_for_another_of_its_name(cluster: Cluster, release: Release) -> None:
    """[VALUE-11] The version that stores `Item` never loads the class that shares its name."""
    await cluster.start(1, release(f"{LAZY}\nlazy import shop.other", files={"other": ITEM}))
    await ask(cluster, "add")
    assert not await has_loaded(cluster, "shop.other")
    removed = release("from shop.other import Item", files={"other": ITEM})
    with pytest.raises(TimeoutError, match="may be another class"):
        await cluster.restart("n1", removed)


@pytest.mark.extended
async def test_the_compatibility_check_notices_a_change_in_a_lazy_class(
    cluster: Cluster, release: Release
) -> None:
    """[ACTOR-94]"""
    await cluster.start(1, release())
    await ask(cluster, "add")
    changed = release(files={"models/items": ITEM.replace("size: Size =", "name: str\n    size: Size =")})
    with pytest.raises(TimeoutError, match=r"cannot read .* 'cart'.* 'name' is missing"):
        await cluster.restart("n1", changed)


@pytest.mark.extended
async def test_a_lazy_class_in_a_command_is_refused_only_while_its_source_differs(
    cluster: Cluster, release: Release
) -> None:
    """[PEER-16] [REQUEST-6]"""
    await cluster.start(3, release())
    await cluster.run_on("n1", append_item)

    await cluster.restart("n2", release(f"{LAZY}\n@dataclass\nclass Unrelated: pass"))
    await cluster.run_on("n2", append_item)

    changed = release(make="Item(name='tea')", files={"models/items": f"{ITEM}    name: str = ''"})
    await cluster.restart("n1", changed)
    with pytest.raises(SerializationError):
        await cluster.run_on("n1", append_item)
    await cluster.restart("n2", changed)
    await cluster.restart("n3", changed)
    await cluster.run_on("n1", append_item)
    for node in ("n1", "n2", "n3"):
        assert len(await cluster.run_on(node, applied)) == 3


@pytest.mark.extended
async def test_the_advertised_types_do_not_depend_on_completed_imports(
    cluster: Cluster, release: Release
) -> None:
    """[PEER-16]"""

    async def describe(system: object) -> list[dict[str, type]]:
        app = import_module("shop.app")
        described = []
        for _ in range(2):
            types = TypeRegistry()
            types.admit_commands(app.apply)
            described.append(types.common_types())
            app.make()
        return described

    await cluster.start(1, release("lazy import shop.models", "shop.models.Item()"))
    before, after = await cluster.run_on("n1", describe)
    assert before == after
    assert "shop.models.items:Item" in before


@pytest.mark.extended
async def test_a_failed_import_is_named_and_not_retried(cluster: Cluster, release: Release) -> None:
    """[VALUE-2]"""

    async def decode_twice(system: Any) -> list[str]:
        for _ in range(2):
            with pytest.raises(SerializationError, match=r"shop\.models\.items.*No module named 'paper'"):
                system.decode_state(state)
        return import_module("shop.app").applied

    async def encode(system: Any) -> bytes:
        return system.encode_state(import_module("shop.app").make())

    await cluster.start(1, release())
    state = await cluster.run_on("n1", encode)
    broken = f"import shop.app\nshop.app.applied.append('run')\nimport paper\n{ITEM}"
    files = {"models/items": broken, "other": ITEM}
    await cluster.restart("n1", release(f"{LAZY}\nimport shop.other", files=files))
    assert await cluster.run_on("n1", decode_twice) == ["run"]


async def start_with_outsider(cluster: Cluster, version: Version) -> str:
    """Start a member and a non-member, and return the id of the latter."""
    await cluster.start(1, version)
    return await cluster.add_node(version)


@pytest.mark.extended
async def test_a_caller_completes_its_own_lazy_imports(cluster: Cluster, release: Release) -> None:
    """[VALUE-2] [VALUE-9]"""

    async def call(system: Any) -> str:
        try:
            await system.ref("cart/1").ask("raise")
        except import_module("shop.app").OutOfTea:
            return type((await system.ref("cart/1").ask("get"))[0]).__name__
        return "not raised"

    outsider = await start_with_outsider(cluster, release())
    await ask(cluster, "add")
    assert await cluster.run_on(outsider, call) == "Item"


@pytest.mark.extended
async def test_a_clients_error_that_was_stored_without_a_mark_runs_no_lazy_module(
    cluster: Cluster, release: Release
) -> None:
    """[VALUE-2] Casty 2.0 stores the error of a client like this, if it lacks the class."""
    fields = {"value": ["shop.pdf:RenderError", "no paper", [], {}], "$loose": ["$original"]}
    stored = msgpack.packb(msgpack.ExtType(1, msgpack.packb(["casty:Error", fields])))

    async def read(system: Any) -> type:
        return type(system.decode_state(system.encode_state(None)[:-1] + stored))

    await cluster.start(1, release())
    assert await cluster.run_on("n1", read) is ApplicationError
    assert not await has_loaded(cluster, "shop.pdf")


@pytest.mark.extended
@pytest.mark.parametrize("count", [1, 100])
async def test_nothing_that_a_non_member_sends_runs_a_lazy_module(
    cluster: Cluster, release: Release, count: int
) -> None:
    """[VALUE-2] [CLIENT-7] Neither when it arrives, nor when a later version reads it from storage."""

    async def send(system: Any) -> None:
        app = import_module("shop.app")
        cart = system.ref("cart/1")
        with pytest.raises(ActorFailedError, match="imported lazily"):
            await cart.ask([app.Page()] * count)
        errors = [app.RenderError(str(number)) for number in range(count)]
        await cart.ask(errors, idempotency_key="errors")
        await system.ref("appender", node="n1").ask(errors)

        async def render(job: object, ctx: object) -> None:
            raise errors[0] if count == 1 else ApplicationError("no paper", errors)

        system.worker(app.Render, render)
        await cart.ask("render")
        while len(await cart.ask("get")) == count:
            await asyncio.sleep(1)

    outsider = await start_with_outsider(cluster, release())
    await cluster.run_on(outsider, send)
    assert not await has_loaded(cluster, "shop.pdf")
    await cluster.restart("n1", release(files={"pdf": FILES["pdf"] + "# edited"}))
    assert await ask(cluster, "show") == ["casty.errors.ApplicationError"]
    assert len(await cluster.run_on("n1", applied)) == 1
    assert not await has_loaded(cluster, "shop.pdf")


@pytest.mark.extended
async def test_a_client_may_send_a_lazy_class_that_an_annotation_declares(
    cluster: Cluster, release: Release
) -> None:
    """[CLIENT-7] The registration completes the import, so that the message need not."""

    async def send(system: Any) -> list[str]:
        app = import_module("shop.app")
        return await system.ref("cart/1").ask([app.Order(app.make())])

    order = f"{LAZY}\n@dataclass\nclass Order:\n    item: Item"
    app = APP.replace("IMPORT", order).replace("MAKE", "Item()") + "    system.register_type(Order)"
    outsider = await start_with_outsider(cluster, release(files={"app": app}))
    assert await cluster.run_on(outsider, send) == ["shop.app.Order"]
