"""A failed remote ask reports the effect "no" only if its message had no effect (MSG-14)."""

from __future__ import annotations

import asyncio

import pytest

from casty import Actor, ActorFailedError, ActorStoppedError, CastyError, Context
from casty.raft.types import NodeId
from casty.remote.ask_errors import decode_error
from casty.wire.messages import AskResponse
from tests.cluster.harness import pair


class Leaver(Actor[str]):
    """An actor that never replies to "defer", and stops after a second on any other message."""

    async def receive(self, msg: str, ctx: Context[str]) -> None:
        if msg == "defer":
            return
        await asyncio.sleep(1)
        ctx.stop()


class Relay(Actor[str]):
    """An actor that fails because its own ask to a `Leaver` was never handled."""

    async def receive(self, msg: str, ctx: Context[str]) -> None:
        leaver = await ctx.spawn(Leaver)
        await leaver.send("stop")
        await leaver.ask("queued")


@pytest.mark.parametrize("caller", ["a", "b"])
async def test_only_an_ask_that_was_still_queued_has_no_effect(caller: str) -> None:
    """[MSG-14] [ACTOR-9] When an actor stops, a queued ask fails with the effect "no", and a handled but
    unanswered one with "maybe".

    Local and remote callers get the same effects.
    """
    async with pair() as (a, b):
        await a.spawn(Leaver, name="leaver")
        ref = {"a": a, "b": b}[caller].ref("leaver", Leaver, node="a")
        asks = [ref.ask("defer"), ref.ask("stop"), ref.ask("queued")]
        handled, _, queued = await asyncio.gather(*asks, return_exceptions=True)
        assert isinstance(handled, ActorStoppedError)
        assert handled.effect == "maybe"
        assert isinstance(queued, ActorStoppedError)
        assert queued.effect == "no"


@pytest.mark.usefixtures("failing_actors")
async def test_effect_of_a_nested_ask_does_not_reach_the_outer_caller() -> None:
    """[MSG-14] If a handler fails because its own ask had no effect, its caller still gets the
    effect "maybe".
    """
    async with pair() as (a, b):
        await a.spawn(Relay, name="relay")
        with pytest.raises(ActorFailedError, match="ActorStoppedError") as failed:
            await b.ref("relay", Relay, node="a").ask("go")
        assert failed.value.effect == "maybe"


@pytest.mark.parametrize(
    ("code", "field", "effect"),
    [
        ("ACTOR_STOPPED", "no", "no"),
        ("ACTOR_STOPPED", None, "maybe"),
        ("ACTOR_STOPPED", "partly", "maybe"),
        ("ACTOR_FAILED", "no", "no"),
        ("ACTOR_FAILED", None, "maybe"),
        ("BAD_REPLY", "no", "yes"),
        ("UNKNOWN_CODE", "no", "maybe"),
    ],
)
def test_absent_or_unknown_effect_means_maybe(code: str, field: str | None, effect: str) -> None:
    """[MSG-14] An error response whose `effect` field is absent or unrecognized decodes with the effect
    "maybe".
    """
    error: CastyError = decode_error(AskResponse(1, code=code, effect=field), NodeId("a"))
    assert error.effect == effect
