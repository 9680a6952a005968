"""A replicated actor must reply to a request whose reply type excludes None (ACTOR-41)."""

import types
from collections.abc import Hashable
from dataclasses import dataclass
from typing import Annotated, Any, Literal

import pytest

from casty import ActorFailedError, Query, ReplicatedActor, ReplicatedContext, ReplicatedRef, Request
from casty.runtime.message_types import requires_reply
from casty.testing import Cluster

type Maybe[T] = T | None


@dataclass(frozen=True)
class Required(Request[int]):
    pass


@dataclass(frozen=True)
class Nullable(Request[int | None]):
    pass


@dataclass(frozen=True)
class Unanswered(Query[bool]):
    pass


@dataclass(frozen=True)
class Count(Query[int]):
    pass


class Forgetful(ReplicatedActor[Required | Nullable | Unanswered | Count | str]):
    def __init__(self) -> None:
        self.count = 0

    async def receive(self, msg: Any, ctx: ReplicatedContext[Any]) -> None:
        match msg:
            case Count():
                ctx.reply(self.count)
            case "ask":
                await ctx.ref("forgetful/other").ask(Required())
            case "send":
                await ctx.self_ref.send(Required())
                ctx.send_after(1, Required())
            case _:
                self.count += 1


@pytest.fixture
async def actor(cluster: Cluster) -> ReplicatedRef[Any]:
    system = await cluster.start(1, lambda system: system.replicate("forgetful", Forgetful))
    return system.ref("forgetful/1", Forgetful)


@pytest.mark.parametrize("message", [Required(), Unanswered(), "ask"], ids=str)
async def test_a_missing_reply_rolls_the_transaction_back(actor: ReplicatedRef[Any], message: object) -> None:
    with pytest.raises(ActorFailedError, match=r"without a reply to (Required|Unanswered)") as raised:
        await actor.ask(message)
    assert raised.value.effect == "no"
    assert await actor.ask(Count()) == 0


async def test_an_optional_reply_defaults_to_none(actor: ReplicatedRef[Any]) -> None:
    assert await actor.ask(Nullable()) is None
    assert await actor.ask("untyped") is None
    assert await actor.ask(Count()) == 2


async def test_timers_and_outbox_messages_need_no_reply(cluster: Cluster, actor: ReplicatedRef[Any]) -> None:
    await actor.ask("send")
    await cluster.advance(seconds=2)
    assert await actor.ask(Count()) == 2


def indirect_query(reply_type: object) -> type:
    generic: Any = Query
    base = types.new_class("Base", (generic[reply_type],))
    return type("Derived", (base,), {"__module__": __name__})


@pytest.mark.parametrize(
    "reply_type", [int | str, list[None], Literal[0], Annotated[int, ""], "Count"], ids=str
)
def test_types_that_exclude_none_require_a_reply(reply_type: object) -> None:
    assert requires_reply(indirect_query(reply_type))


@pytest.mark.parametrize(
    "reply_type", [None, Any, object, Hashable, Maybe[int], "int | None", "Unknown"], ids=str
)
def test_types_that_may_include_none_require_no_reply(reply_type: object) -> None:
    assert not requires_reply(indirect_query(reply_type))
