"""One rule for changed classes: a matrix of the edits of a class, and of the places where its values live.

Casty follows old names, lets `migrate` convert, fills in constant defaults, and refuses what still does not
fit. Constructors and validators judge new messages, and never what is stored or returned. Each exception is
listed with its edit, in `unless`.

For each cell, the old version of a package writes a value, and the new version reads it.
"""

import asyncio
from contextlib import suppress
from importlib import import_module
from pathlib import Path
from typing import NamedTuple

import pytest

from casty import ActorFailedError, ResultLostError, SerializationError, StorageError
from casty.testing import Cluster, Version, run

PLACES = {
    "ordinary": "a message to an ordinary actor",
    "replica": "a non-member's message to a replicated actor",
    "reply": "the reply of a member's ordinary actor",
    "state": "the state of a replicated actor",
    "returned": "the same, returned by a query",
    "nested": "the same, passed to another replicated actor in a query",
    "timer": "a timer",
    "job": "a job",
    "command": "a log command",
    "snapshot": "the result of encode_state",
}
MESSAGES = ("ordinary", "replica")
READ_ONCE = (*MESSAGES, "reply")
REFUSED = "refused"


class Edit(NamedTuple):
    old: str
    new: str
    value: str
    """The expression with which the old version creates the value."""
    result: str
    """The repr that the new version gets, or `REFUSED`."""
    unless: frozendict[str, str] = frozendict()
    new_module: str = "model"
    new_import: str = "from"
    new_setup: str = "pass"


def record(*lines: str, name: str = "Item") -> str:
    return f"@dataclass(frozen=True)\nclass {name}:\n" + "".join(f"    {line}\n" for line in lines)


def model(*lines: str) -> str:
    return "class Item(BaseModel):\n" + "".join(f"    {line}\n" for line in lines)


def enum(*lines: str, base: str = "Enum") -> str:
    return f"class Item({base}):\n" + "".join(f"    {line}\n" for line in lines)


def migrate(statement: str) -> tuple[str, ...]:
    return "@staticmethod", "def migrate(stored):", f"    {statement}", "    return stored"


def hook(statement: str) -> tuple[str, ...]:
    return "def __post_init__(self):", f"    {statement}"


A = record("a: str")
AB = record("a: str", "b: int = 0")
X = "Item('x')"
ONLY_A = "Item(a='x')"
STYLE = record("bold: bool = False", name="Style")
STATUS = enum("OPEN = 1", "PAID = 2")
RIGHTS = enum("READ = 1", "WRITE = 2", base="Flag")
ADD_SEVEN = migrate("stored.setdefault('b', 7)")
NOT_GIVEN = "NOT_GIVEN = sentinel('NOT_GIVEN')\n"

EDITS = {
    "add a field, constant default": Edit(A, AB, X, "Item(a='x', b=0)"),
    "add a field, factory list": Edit(
        A, record("a: str", "b: list = field(default_factory=list)"), X, "Item(a='x', b=[])"
    ),
    "add a field, factory Style": Edit(
        A,
        STYLE + record("a: str", "b: Style = field(default_factory=Style)"),
        X,
        "Item(a='x', b=Style(bold=False))",
    ),
    "add a field, literal factory": Edit(
        A, record("a: str", "b: list = field(default_factory=lambda: ['en'])"), X, "Item(a='x', b=['en'])"
    ),
    "add a field, factory uuid4": Edit(
        A,
        record("a: str", "b: object = field(default_factory=uuid4, repr=False)"),
        X,
        REFUSED,
        frozendict.fromkeys(READ_ONCE, ONLY_A),
    ),
    "add a field, sentinel default": Edit(
        A, NOT_GIVEN + record("a: str", "b: int = NOT_GIVEN"), X, "Item(a='x', b=NOT_GIVEN)"
    ),
    "add a field, no default": Edit(A, record("a: str", "b: int"), X, REFUSED),
    "add a field, migrate": Edit(A, record("a: str", "b: int", *ADD_SEVEN), X, "Item(a='x', b=7)"),
    "add a field, default and migrate": Edit(
        A, record("a: str", "b: int = 0", *ADD_SEVEN), X, "Item(a='x', b=7)"
    ),
    "remove a field at its default, which has two forms among many records": Edit(
        record("parts: list", "b: float = 0.0"),
        record("parts: list"),
        "Item([Item([], zero) for zero in (0.0, -0.0) * 6 + (-0.0,)])",
        f"Item(parts=[{', '.join(['Item(parts=[])'] * 13)}])",
    ),
    "change a default": Edit(AB, record("a: str", "b: int = 5"), X, "Item(a='x', b=0)"),
    "rename a field, stored_as": Edit(A, "@stored_as(c='a')\n" + record("c: str"), X, "Item(c='x')"),
    "rename a field, migrate": Edit(
        A, record("c: str", *migrate("stored['c'] = stored.pop('a')")), X, "Item(c='x')"
    ),
    "rename a field, nothing else": Edit(A, record("c: str = ''"), X, REFUSED),
    "remove a field at its default": Edit(AB, A, X, ONLY_A),
    "remove a field at its sentinel": Edit(NOT_GIVEN + record("a: str", "b: int = NOT_GIVEN"), A, X, ONLY_A),
    "remove a field, and add another": Edit(
        AB, record("a: str", "c: str = 'en'"), X, REFUSED, frozendict(command="Item(a='x', c='en')")
    ),
    "remove a field in use": Edit(AB, A, "Item('x', 1)", REFUSED, frozendict(reply=ONLY_A)),
    "remove a field, migrate": Edit(
        AB, record("a: str", *migrate("stored.pop('b', None)")), "Item('x', 1)", ONLY_A
    ),
    "retype a field, migrate": Edit(
        A, record("a: int", *migrate("stored['a'] = int(stored['a'])")), "Item('5')", "Item(a=5)"
    ),
    "retype a field, nothing else": Edit(
        A, record("a: int"), "Item('5')", REFUSED, frozendict.fromkeys(("ordinary", "reply"), "Item(a='5')")
    ),
    "retype a model's field": Edit(model("a: str"), model("a: int"), "Item(a='5')", REFUSED),
    "turn a dataclass into a model": Edit(A, model("a: str"), X, ONLY_A),
    "move a class": Edit(A, A, X, ONLY_A, new_module="moved"),
    "rename a class, register_type": Edit(
        A,
        record("a: str", name="Thing") + "Item = Thing\n",
        X,
        "Thing(a='x')",
        new_setup="system.register_type(Item, 'shop.model:Item')",
    ),
    "import a class lazily": Edit(
        A, A, X, ONLY_A, frozendict.fromkeys(MESSAGES, REFUSED), new_import="lazy from"
    ),
    "add a rule in __post_init__": Edit(
        A,
        record("a: str", *hook("if len(self.a) > 2: raise ValueError('too long')")),
        "Item('long')",
        "Item(a='long')",
        frozendict.fromkeys(MESSAGES, REFUSED),
    ),
    "add a rule in pydantic": Edit(
        model("a: str"),
        model("a: str = Field(max_length=2)"),
        "Item(a='long')",
        "Item(a='long')",
        frozendict.fromkeys(MESSAGES, REFUSED),
    ),
    "strip a field in __post_init__": Edit(
        A,
        record("a: str", *hook("object.__setattr__(self, 'a', self.a.strip())")),
        "Item(' x')",
        "Item(a=' x')",
        frozendict(ordinary=ONLY_A),
    ),
    "sort a field in __post_init__": Edit(
        record("a: list"),
        record("a: list", *hook("self.a.sort()")),
        "Item([2, 1])",
        "Item(a=[2, 1])",
        frozendict(ordinary="Item(a=[1, 2])"),
    ),
    "add an enum member, renumber": Edit(
        STATUS, enum("NEW = 1", "OPEN = 2", "PAID = 3"), "Item.PAID", "<Item.PAID: 3>"
    ),
    "rename an enum member, alias": Edit(
        STATUS, enum("OPEN = 1", "SETTLED = 2", "PAID = 2"), "Item.PAID", "<Item.SETTLED: 2>"
    ),
    "remove an enum member": Edit(STATUS, enum("OPEN = 1"), "Item.PAID", REFUSED),
    "move an enum": Edit(STATUS, STATUS, "Item.PAID", "<Item.PAID: 2>", new_module="moved"),
    "move a flag": Edit(RIGHTS, RIGHTS, "Item.READ | Item.WRITE", "<Item.READ|WRITE: 3>", new_module="moved"),
}

IMPORTS = """
from dataclasses import dataclass, field
from enum import Enum, Flag
from uuid import uuid4
from casty import *
"""

APPLICATION = """
{statement} shop.{module} import Item

seen = dict()

def value():
    return {value}

@dataclass(frozen=True)
class Show(Query[str]):
    item: {hint}

@dataclass(frozen=True)
class Get(Query[{hint}]):
    place: str

@dataclass(frozen=True)
class Put:
    item: {hint}

@dataclass(frozen=True)
class Work(Job[None]):
    item: {hint}

class Plain(Actor[Show | Get]):
    async def receive(self, msg, ctx):
        ctx.reply(repr(msg.item) if isinstance(msg, Show) else value())

class Holder(ReplicatedActor[str | Put | Get | Show | Done[Work] | Failed[Work]]):
    def __init__(self):
        self.items = []

    async def receive(self, msg, ctx):
        match msg:
            case "timer":
                ctx.send_after(2, Put(value()))
            case "job":
                ctx.enqueue(Work(value()))
            case str():
                self.items.append(value())
            case Put(item):
                seen["timer"] = repr(item)
            case Get("state"):
                ctx.reply(repr(self.items[0]))
            case Get("returned"):
                ctx.reply(self.items[0])
            case Get("nested"):
                ctx.reply(await ctx.ref("holder/other", Holder).ask(Show(self.items[0])))
            case Show(item):
                ctx.reply(repr(item))

async def work(job: Work, ctx) -> None:
    seen["job"] = repr(job.item)

def apply(command: Put) -> None:
    seen["command"] = repr(command.item)

def caller(system):
    {setup}

async def actors(system):
    {setup}
    system.replicate("holder", Holder)
    await system.spawn(Plain, name="plain")
    if {is_new}:
        system.worker(Work, work)

def log(system):
    {setup}
    system.set_apply_callback(apply)
"""


def write_version(folder: Path, edit: Edit, *, is_new: bool) -> Path:
    module = edit.new_module if is_new else "model"
    classes = edit.new if is_new else edit.old
    application = APPLICATION.format(
        statement=edit.new_import if is_new else "from",
        module=module,
        value=edit.value,
        hint="Item" if edit.new_import == "from" else "object",  # an annotation would complete a lazy import
        setup=edit.new_setup if is_new else "pass",
        is_new=is_new,
    )
    pydantic = "from pydantic import BaseModel, Field\n" if "BaseModel" in classes else ""
    (folder / "shop").mkdir(parents=True)
    (folder / "shop" / "__init__.py").write_text(IMPORTS + application)
    (folder / "shop" / f"{module}.py").write_text(IMPORTS + pydantic + classes)
    return folder


def shop():
    """Return the package in the version of the node that is running."""
    return import_module("shop")


async def outcome(call) -> str:
    try:
        return await call
    except ActorFailedError, ResultLostError, SerializationError, StorageError:
        return REFUSED


async def read_from_actors(old: Path, new: Path) -> dict[str, str]:
    """Upgrade a member with stored values, after a caller of the new version has asked it for a reply."""
    cluster = Cluster()
    await cluster.start(1, Version(old, "shop:actors"), accept_unreadable=True)
    new_caller = await cluster.add_node(Version(new, "shop:caller"))
    results = {}

    async def get_reply(system):
        return repr(await system.ref("plain", shop().Plain, node="n1").ask(shop().Get("reply")))

    async def write(system):
        for place in ("state", "returned", "nested", "timer", "job"):
            await system.ref(f"holder/{place}").ask(place)

    async def query(system, place):
        reply = await system.ref(f"holder/{place}").ask(shop().Get(place))
        return repr(reply) if place == "returned" else reply

    async def read(system):
        for place in ("state", "returned", "nested"):
            results[place] = await outcome(query(system, place))
        await asyncio.sleep(3)
        # An unreadable timer or job waits for another version.
        results.update({"timer": REFUSED, "job": REFUSED} | shop().seen)

    async def send(system):
        message = shop().Show(shop().value())
        results["ordinary"] = await outcome(system.ref("plain", node="n1").ask(message))
        results["replica"] = await outcome(system.ref("holder/one").ask(message))

    results["reply"] = await outcome(cluster.run_on(new_caller, get_reply))
    await cluster.stop(new_caller)
    await cluster.run_on("n1", write)
    await cluster.restart("n1", Version(new, "shop:actors"))
    await cluster.run_on("n1", read)
    await cluster.run_on(await cluster.add_node(Version(old, "shop:caller")), send)
    return results


async def read_from_log(old: Path, new: Path) -> dict[str, str]:
    cluster = Cluster()
    await cluster.start(1, Version(old, "shop:log"))

    async def write(system):
        await system.append_command(shop().Put(shop().value()))
        return system.encode_state([shop().value()])

    async def replay(system):
        await system.wait_ready()
        return shop().seen["command"]

    async def restore(system):
        return repr(system.decode_state(snapshot)[0])

    snapshot = await cluster.run_on("n1", write)
    with suppress(StorageError):  # the callback has halted
        await cluster.restart("n1", Version(new, "shop:log"))
    return {
        "snapshot": await outcome(cluster.run_on("n1", restore)),
        "command": await outcome(cluster.run_on("n1", replay)),
    }


@pytest.mark.extended
@pytest.mark.parametrize("edit", EDITS.values(), ids=EDITS)
def test_an_edit_of_a_class_has_the_same_result_wherever_its_values_live(edit: Edit, tmp_path: Path) -> None:
    """[VALUE-3] [VALUE-8] [VALUE-11] [VALUE-12] [COMMIT-6] No cell departs from the rule or its exceptions."""
    old = write_version(tmp_path / "old", edit, is_new=False)
    new = write_version(tmp_path / "new", edit, is_new=True)
    results = run(lambda: read_from_actors(old, new)) | run(lambda: read_from_log(old, new))
    assert results == dict.fromkeys(PLACES, edit.result) | edit.unless
