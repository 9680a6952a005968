"""Tests of the `effect` attribute of errors, which says whether a failed ask took effect (MSG-14).

It is "yes", "no" or "maybe", and may be "no" only if the message certainly had no effect.
"""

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
    """[MSG-14] [ACTOR-9] When an actor stops, the error for an ask that was still queued has `effect == "no"`.

    An ask that it had handled but not answered gets "maybe". This holds for local and remote callers.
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
    """[MSG-14] If a handler fails because its own ask was not handled, its caller is told that it may have run.

    The inner error's `effect` is "no", but the caller's must be "maybe".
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
    """[MSG-14] An error response whose `effect` field is absent or invalid means that the call may have run.

    So does an unknown error code, whereas BAD_REPLY always means that it ran.
    """
    error: CastyError = decode_error(AskResponse(1, code=code, effect=field), NodeId("a"))
    assert error.effect == effect
