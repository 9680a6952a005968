"""Replicated actors apply the same rules as other actors to what arrives, and keep what they hold."""

from contextvars import ContextVar
from dataclasses import dataclass, make_dataclass

import pytest
from pydantic import BaseModel, Field

from casty import ActorFailedError, ReplicatedActor

caller = ContextVar("caller", default=None)


class Withdraw(BaseModel):
    amount: int = Field(gt=0)


@dataclass(frozen=True, eq=False)
class Token:
    number: int


class Account(ReplicatedActor[Withdraw | str]):
    def __init__(self):
        self.token = Token(1)
        self.tokens = [self.token]

    async def receive(self, msg, ctx):
        ctx.reply(self.token in self.tokens)


def setup(system):
    system.replicate("account", Account)


async def test_a_model_that_has_become_invalid_is_refused(cluster):
    account = (await cluster.start(1, setup)).ref("account/a", Account)
    message = Withdraw(amount=1)
    await account.ask(message)
    message.amount = -5
    with pytest.raises(ActorFailedError, match="greater than 0"):
        await account.ask(message)


async def test_a_frozen_object_that_compares_by_identity_stays_one_object(cluster):
    """[ACTOR-41]."""
    account = (await cluster.start(1, setup)).ref("account/a", Account)
    assert [await account.ask("look") for _ in range(2)] == [True, True]


@pytest.mark.extended
async def test_context_with_a_field_that_the_member_lacks_is_refused(cluster):
    """[ACTOR-48] The actor would otherwise act as if `read_only` were false."""
    old = make_dataclass("Caller", ["user"])
    new = make_dataclass("Caller", ["user", ("read_only", bool, False)])

    def member(system):
        system.register_type(old, "app:Caller")
        setup(system)

    await cluster.start(1, member, context=[caller])
    async with cluster.connect(context=[caller]) as client:
        client.register_type(new, "app:Caller")
        account = client.ref("account/a", Account)
        caller.set(new("ann"))
        assert await account.ask("look")
        caller.set(new("ann", read_only=True))
        with pytest.raises(ActorFailedError, match="read_only"):
            await account.ask("look")
