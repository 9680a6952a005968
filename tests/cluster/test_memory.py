"""A process that starts many nodes, as a test suite does, must not keep the stopped ones."""

import gc
import weakref
from dataclasses import dataclass
from pathlib import Path

import pytest

import casty
from tests.support import run


class Refused(casty.ApplicationError):
    pass


@dataclass(frozen=True)
class Keep:
    error: Refused


class Archive(casty.ReplicatedActor[Keep]):
    def __init__(self) -> None:
        self.errors: list[Refused] = []

    async def receive(self, msg: Keep, ctx: casty.ReplicatedContext[Keep]) -> None:
        self.errors.append(msg.error)
        ctx.reply(len(self.errors))


@pytest.mark.extended
@pytest.mark.real_time
def test_a_stopped_node_is_freed(tmp_path: Path) -> None:
    """The codec of an error class refers to its node, so no global cache may hold it."""

    async def use_node() -> weakref.ref[casty.DistributedActorSystem]:
        async with casty.embedded(tmp_path, lambda system: system.replicate("archive", Archive)) as system:
            assert await system.ref("archive/a", Archive).ask(Keep(Refused("no"))) == 1
        return weakref.ref(system)

    node = run(use_node())
    for _ in range(3):  # a finalizer that one pass runs can leave garbage for the next
        gc.collect()
    assert node() is None
