"""Transactions over several actors, their errors, and idempotency keys."""

import asyncio
from contextlib import aclosing, suppress
from copy import deepcopy
from dataclasses import dataclass
from random import Random
from typing import Any

import pytest

from casty import (
    Actor,
    ActorFailedError,
    ApplicationError,
    Client,
    DistributedActorSystem,
    IdempotencyKeyReusedError,
    Internal,
    NotPermittedError,
    ReentrancyError,
    Table,
)
from casty import Context as ActorContext
from casty.testing import Cluster
from tests.replicated.inside import stored
from tests.replicated.scripts import ADD, COUNT, NOTES, STOP, Context, Do, Scripted, do, note, read
from tests.support import seeds


class SoldOutError(ApplicationError):
    def __init__(self, sku: str, *, left: int) -> None:
        super().__init__(f"{sku} is sold out")
        self.left = left


def sell(self: Scripted, ctx: Context) -> None:
    self.value = 1000
    raise SoldOutError("tea", left=len(self.notes))


type Step = tuple[Any, ...]
type Model = dict[str, dict[int, int]]

NAMES = [f"it/{name}" for name in ("a", "a/b", "ab", "b")]


def draw(random: Random, depth: int = 0) -> list[Step]:
    """Draw the random steps of one call of `receive`."""
    steps: list[Step] = []
    for kind in random.choices(("set", "delete", "ask", "clear", "stop", "raise"), (8, 3, 6, 1, 1, 1), k=4):
        if kind != "ask":
            steps.append((kind, random.randrange(6), random.randrange(1000)))
        elif depth < 3:
            steps.append((kind, random.choice(NAMES), draw(random, depth + 1)))
    return steps


def apply(rows: Any, step: Step) -> None:
    match step:
        case "set", key, value:
            rows[key] = value
        case "delete", key, _:
            rows.pop(key, None)
        case "raise", *_:
            raise SoldOutError("tea", left=0)
        case _:
            pass


def predict(model: Model, running: list[str], steps: list[Step]) -> list[object]:
    """Apply `steps` to the model and return the expected reply. If they raise, the model is unchanged."""
    draft, seen = deepcopy(model), list[object]()
    rows = draft.pop(running[-1], {})
    for step in steps:
        if step[0] == "ask" and step[1] not in running:
            with suppress(SoldOutError):
                seen.append(predict(draft, [*running, step[1]], step[2]))
        rows = {} if step[0] == "clear" else rows
        apply(rows, step)
        seen.append(sorted(rows.items()))
    model.clear()
    model |= draft if any(step[0] == "stop" for step in steps) else draft | {running[-1]: rows}
    return seen


def message_for(steps: list[Step]) -> Do:
    async def run(self: Scripted, ctx: Context) -> list[object]:
        seen: list[object] = []
        for step in steps:
            if step[0] == "ask":
                with suppress(SoldOutError, ReentrancyError):
                    seen.append(await ctx.ref(step[1]).ask(message_for(step[2])))
            elif step[0] == "clear":
                self.rows = Table()
            elif step[0] == "stop":
                ctx.stop()
            apply(self.rows, step)
            seen.append(list(self.rows.items()))
        return seen

    return do(run)


@pytest.mark.extended
@seeds(3)
@pytest.mark.slow_except("0")
async def test_random_transactions_match_a_reference_model(client: Client, seed: int) -> None:
    """[ACTOR-76], REPLICA-16: The random transactions use savepoints, and ask, stop and recreate actors
    repeatedly.
    """
    random, model = Random(seed), dict[str, dict[int, int]]()
    for _ in range(150):
        name, steps = random.choice(NAMES), draw(random)
        expected = seen = None
        with suppress(SoldOutError):
            expected = predict(model, [name], steps)
        with suppress(SoldOutError):
            seen = await client.ref(name).ask(message_for(steps))
        assert seen == expected
    rows = read(lambda self, ctx: dict(self.rows))
    assert {f"it/{key}": await client.ref(f"it/{key}").ask(rows) async for key in client.keys("it")} == model


@pytest.mark.extended
async def test_failed_nested_ask_rolls_back_its_timers_and_messages(client: Client) -> None:
    """[ACTOR-76] The test also checks that a nested ask overtakes a send, returns a copy, and works while the
    caller iterates over a table.
    """

    async def busy(self: Scripted, ctx: Context) -> None:
        ctx.send_after(1, note("timer"))
        await ctx.ref("it/c").send(note("lost"))
        await ctx.ref("it/c").ask(note("undone"))
        raise KeyError("tea")

    async def main(self: Scripted, ctx: Context) -> None:
        await ctx.ref("it/c").send(note("sent"))
        with pytest.raises(ActorFailedError, match="KeyError: 'tea'"):
            await ctx.ref("it/b").ask(do(busy))
        self.rows.update({1: 1, 2: 2})
        for key in self.rows:
            await ctx.ref("it/c").ask(note(key))
        self.value = await ctx.ref("it/c").ask(NOTES)
        self.value.append("mine")

    await client.ref("it/a").ask(do(main))
    await asyncio.sleep(2)
    assert await client.ref("it/c").ask(NOTES) == [1, 2, "sent"]
    assert [key async for key in client.keys("it")] == ["a", "c"]


@pytest.mark.extended
async def test_cyclic_too_deep_and_read_only_nested_asks_fail_with_clear_errors(client: Client) -> None:
    """[ACTOR-76]."""
    back = do(lambda self, ctx: ctx.ref("it/a").ask(ADD))
    with pytest.raises(ActorFailedError, match="it is running: it/a → it/b → it/a; use send"):
        await client.ref("it/a").ask(do(lambda self, ctx: ctx.ref("it/b").ask(back)))
    deeper: Do = do(lambda self, ctx: ctx.ref(f"it/{int(ctx.key) + 1}").ask(deeper))
    with pytest.raises(ActorFailedError, match="asks are nested 32 deep"):
        await client.ref("it/1").ask(deeper)
    with pytest.raises(ActorFailedError, match="from a read-only query; ask a Query"):
        await client.ref("it/a").ask(read(lambda self, ctx: ctx.ref("it/b").ask(ADD)))


@pytest.mark.extended
async def test_an_observer_follows_each_actor_that_its_query_has_read(client: Client) -> None:
    """[ACTOR-76], [ACTOR-60] The observer follows actors that do not exist yet, and never sees half a
    transaction.
    """

    async def total(self: Scripted, ctx: Context) -> list[int]:
        return [await ctx.ref(name).ask(COUNT) for name in self.notes]

    async def both(self: Scripted, ctx: Context) -> None:
        await ctx.ref("it/b").ask(ADD)
        await ctx.ref("it/c").ask(ADD)

    async with aclosing(client.ref("it/a", Scripted).observe(read(total))) as answers:
        assert await anext(answers) == []
        for name, message, expected in (
            ("it/a", note("it/b"), [0]),
            ("it/b", ADD, [1]),
            ("it/a", note("it/c"), [1, 0]),
            ("it/d", do(both), [2, 1]),
            ("it/c", STOP, [2, 0]),
        ):
            waiting = asyncio.ensure_future(anext(answers))
            await asyncio.sleep(0.1)
            await client.ref(name).ask(message)
            assert await asyncio.wait_for(waiting, 0.1) == expected


class Shop(Actor[str]):
    def __init__(self) -> None:
        self.asked = 0

    async def receive(self, msg: str, ctx: ActorContext[str]) -> None:
        self.asked += 1
        raise SoldOutError(msg, left=self.asked)


@pytest.mark.extended
async def test_application_error_is_delivered_like_a_reply(
    cluster: Cluster, system: DistributedActorSystem, client: Client, caplog: pytest.LogCaptureFixture
) -> None:
    """[ACTOR-77], VALUE-9: The error passes through other actors.

    An ordinary actor can raise one too, and keeps its state.
    """
    await cluster.run_on("n1", lambda member: member.spawn(Shop, name="shop"))
    nested = do(lambda self, ctx: ctx.ref("it/b").ask(do(sell)))
    shop = await system.lookup("shop", timeout=5)
    for ref, message, left in ((client.ref("it/a"), nested, 0), (shop, "tea", 1), (shop, "tea", 2)):
        with pytest.raises(SoldOutError) as caught:
            await ref.ask(message)
        assert (caught.value.args, caught.value.left) == (("tea is sold out",), left)
    assert [key async for key in client.keys("it")] == []
    assert [record for record in caplog.records if "sold out" in record.getMessage()] == []


def refuse_with(attribute: str) -> None:
    error = SoldOutError.__new__(SoldOutError, "no tea")
    vars(error)["detail"] = bytes(17 << 20) if attribute == "huge" else object()
    raise error


class Refuser(Actor[str]):
    async def receive(self, msg: str, ctx: object) -> None:
        refuse_with(msg)


@pytest.mark.extended
@pytest.mark.parametrize("attribute", ["unserializable", "huge"])
async def test_unserializable_application_error_arrives_as_the_base_class(
    cluster: Cluster,
    system: DistributedActorSystem,
    client: Client,
    caplog: pytest.LogCaptureFixture,
    attribute: str,
) -> None:
    """[ACTOR-77], VALUE-9: The caller gets a plain `ApplicationError` with the original text, and the member
    logs
    why.
    """
    await cluster.run_on("n1", lambda member: member.spawn(Refuser, name="refuser"))
    refuser = await system.lookup("refuser", timeout=5)
    for ref, message in (
        (refuser, attribute),
        (client.ref("it"), do(lambda self, ctx: refuse_with(attribute))),
    ):
        with pytest.raises(ApplicationError, match=r"^no tea$") as caught:
            await ref.ask(message)
        assert caught.type is ApplicationError
    assert "raised SoldOutError, which cannot be sent" in caplog.text


@pytest.mark.extended
async def test_caller_without_the_error_class_gets_plain_application_error(
    client: Client, caplog: pytest.LogCaptureFixture
) -> None:
    """[ACTOR-77], VALUE-9: The fallback applies if a stored response outlives its error class, and is logged.

    An error class cannot be a frozen dataclass.
    """

    def refuse(self: Scripted, ctx: Context) -> None:
        kinds.append(type("OldError", (ApplicationError,), {}))
        raise kinds[0]("no")

    @dataclass(frozen=True)
    class FrozenError(ApplicationError):
        pass

    kinds, message = list[type[ApplicationError]](), do(refuse)
    for name in ("OldError", "ApplicationError"):
        with pytest.raises(ApplicationError, match=r"^no$") as caught:
            await client.ref("it").ask(message, idempotency_key="k")
        assert caught.typename == name
        kinds[0].__qualname__ = "NewError"
    assert "the class of an ApplicationError was dropped" in caplog.text
    with pytest.raises(TypeError, match="must not be frozen"):
        FrozenError()


@dataclass(frozen=True)
class Secret(Do, Internal):
    pass


@pytest.mark.extended
async def test_only_actors_send_internal_messages(system: DistributedActorSystem, client: Client) -> None:
    """[ACTOR-79]."""
    secret = Secret(ADD.script)

    async def inside(self: Scripted, ctx: Context) -> None:
        ctx.send_after(0, secret)
        await ctx.self_ref.send(secret)
        await ctx.ref("it/b").ask(secret)

    for caller in (system, client):
        with pytest.raises(NotPermittedError, match="only replicated actors may send Secret"):
            await caller.ref("it/a", Scripted).ask(secret)
    await client.ref("it/a").ask(do(inside))
    await asyncio.sleep(1)
    assert [await client.ref(name).ask(COUNT) for name in ("it/a", "it/b")] == [2, 1]


@pytest.mark.extended
async def test_repeated_idempotency_key_returns_the_first_response(
    cluster: Cluster, system: DistributedActorSystem, client: Client
) -> None:
    """[ACTOR-78], SESSION-10: The key works from any client, after a failover and after `stop`, for one day."""
    a, again = client.ref("it/a", Scripted), system.ref("it/a", Scripted)
    refused, divide = do(sell), do(lambda self, ctx: 10 // len(self.notes))
    assert await asyncio.gather(*[ref.ask(ADD, idempotency_key="k") for ref in (a, again)]) == [1, 1]
    await a.send(ADD, idempotency_key="k")
    with pytest.raises(SoldOutError):
        await a.ask(refused, idempotency_key="no")
    with pytest.raises(ActorFailedError, match="ZeroDivisionError"):
        await a.ask(divide, idempotency_key="bug")
    await a.ask(note(1))
    await cluster.kill(await cluster.leader())
    assert await again.ask(divide, idempotency_key="bug") == 10
    with pytest.raises(SoldOutError) as caught:
        await again.ask(refused, idempotency_key="no")
    assert caught.value.left == 0
    with pytest.raises(IdempotencyKeyReusedError) as reused:
        await again.ask(STOP, idempotency_key="k")
    assert reused.value.effect == "no"
    assert await a.ask(ADD) == 2
    await a.ask(STOP)
    await cluster.advance(hours=23)
    assert (await a.ask(ADD, idempotency_key="k"), await a.ask(COUNT)) == (1, 0)
    await client.ref("it/b", Scripted).ask(STOP, idempotency_key="k")
    await cluster.advance(days=1, seconds=2)
    assert [stored(member, b"y") | stored(member, b"e") for member in cluster.systems.values()] == [{}, {}]
    assert (await a.ask(ADD, idempotency_key="k"), await a.ask(COUNT)) == (1, 1)
