"""`ref(name, Class)` works alike on a node and on a client."""

from dataclasses import dataclass
from typing import Any

import pytest

from casty import ReplicatedActor, ReplicatedContext, ResultLostError
from casty.testing import Cluster
from tests.cluster.actors import Echo


@dataclass(frozen=True)
class Receipt:
    amount: int

    def __post_init__(self) -> None:
        """Keep the class from being plain, in which case it would need no trust."""


class Till(ReplicatedActor[int]):
    async def receive(self, msg: int, ctx: ReplicatedContext[int]) -> None:
        ctx.reply(Receipt(msg))


@pytest.mark.parametrize("kind", ["node", "client"])
async def test_ref_with_an_actor_class_accepts_reply_types_from_its_package(
    cluster: Cluster, kind: str
) -> None:
    """VALUE-2: Passing the actor class to `ref` makes the caller trust its package. By default it
    trusts none.
    """
    node = await cluster.start(1, lambda member: member.replicate("till", Till))
    async with cluster.connect() as client:
        caller: Any = node if kind == "node" else client
        for untrusted in (None, ReplicatedActor[int]):
            with pytest.raises(ResultLostError, match="Receipt"):
                await caller.ref("till/1", untrusted).ask(1)
        assert await caller.ref("till/1", Till).ask(2) == Receipt(2)
        assert caller.ref("till/1", Till) == caller.ref("till/1")
        with pytest.raises(TypeError, match="to reach an ordinary actor from a node, pass node="):
            caller.ref("echo", Echo)
