"""Tests of how `spawn` admits an actor's message classes, that is, allows them to be decoded (VALUE-2).

It analyzes the actor's annotations again only if the result may have changed.
"""

import gc
import sys
import weakref
from types import ModuleType
from typing import Any

import pytest

from casty import Actor, DistributedActorSystem
from casty.runtime.message_types import message_hint
from casty.serialization import registry
from casty.serialization.registry import TypeRegistry
from casty.serialization.type_hints import all_classes_in

USER = """
@dataclass
class User:
    name: str
"""

ROOM = """
@dataclass
class Join:
    user: "User"

class Room(Actor[Join]):
    async def receive(self, msg, ctx): ...
"""


@pytest.fixture
def app(monkeypatch: pytest.MonkeyPatch) -> ModuleType:
    """An empty module, to which a test adds definitions as a notebook would."""
    module = ModuleType("notebook_app")
    monkeypatch.setitem(sys.modules, module.__name__, module)
    define(module, "from dataclasses import dataclass; from casty import Actor")
    return module


def define(module: ModuleType, source: str) -> None:
    exec(compile(source, "<cell>", "exec", dont_inherit=True), vars(module))


def new_types() -> TypeRegistry:
    """Return a type registry that trusts no module, and so decodes only the classes that are added to it."""
    return TypeRegistry(trusted_modules=[])


async def test_repeated_spawns_analyze_the_messages_once(
    app: ModuleType, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Five spawns of one actor class analyze its message types only once.

    This holds even if an annotation cannot be resolved, like a name imported under `TYPE_CHECKING`.
    """
    analyses: list[object] = []

    def analyze(hints: Any) -> set[type]:
        analyses.append(hints)
        return all_classes_in(hints)

    define(app, ROOM)
    system = DistributedActorSystem("127.0.0.1", 0)
    monkeypatch.setattr(registry, "all_classes_in", analyze)
    for _ in range(5):
        await system.spawn(app.Room)
    await system.shutdown()
    assert analyses == [[app.Join]]


def test_class_that_is_defined_or_redefined_later_is_admitted_by_the_next_spawn(app: ModuleType) -> None:
    types = new_types()
    define(app, ROOM)
    types.admit_actor(app.Room, message_hint)
    for _ in range(2):
        define(app, USER)
        types.admit_actor(app.Room, message_hint)
        assert types.class_named("notebook_app:User") is app.User


def test_last_spawned_actor_decides_between_classes_with_one_name(app: ModuleType) -> None:
    types = new_types()
    versions = []
    for _ in range(2):
        define(app, USER + ROOM)
        versions.append((app.Room, app.Join))
    for room, join in versions * 2:
        types.admit_actor(room, message_hint)
        assert types.class_named("notebook_app:Join") is join


def test_spawn_pins_a_class_that_a_ref_has_made_reloadable(app: ModuleType) -> None:
    """After a spawn, messages decode to the class that the actor declared, even if its module redefines it.

    This holds even if the class was also registered as a reply type, which normally follows a redefinition.
    """
    types = new_types()
    define(app, USER + ROOM)
    original = app.Join
    types.admit_actor(app.Room, message_hint)
    types.admit(original, for_replies=True)
    types.admit_actor(app.Room, message_hint)
    define(app, ROOM)
    assert types.codec_named("notebook_app:Join").cls is original


def test_each_alias_of_a_generic_actor_admits_its_own_messages(app: ModuleType) -> None:
    types = new_types()
    define(app, USER + ROOM + "class Box[T](Actor[T]): ...")
    types.admit_actor(app.Box[app.User], message_hint)
    types.admit_actor(app.Box[app.Join], message_hint)
    assert types.class_named("notebook_app:Join") is app.Join


@pytest.mark.extended
def test_registry_does_not_keep_an_actor_class_alive() -> None:
    types = new_types()

    class Temporary(Actor[int]):
        pass

    types.admit_actor(Temporary, message_hint)
    reference = weakref.ref(Temporary)
    del Temporary
    gc.collect()
    assert reference() is None
