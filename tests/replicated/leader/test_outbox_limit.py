"""The limit on the messages that wait for one receiver counts those that a transaction is about to add."""

import asyncio

import pytest

from casty import ActorFailedError, OverloadedError, ReplicatedActor
from casty.replicated.leader.client_writes import OUTBOX_MAX
from casty.testing import Cluster

pytestmark = [pytest.mark.extended, pytest.mark.usefixtures("virtual_time", "failing_actors")]


class Sender(ReplicatedActor[list[int]]):
    """Sends as many messages to each receiver as the list says, and replies with its own total."""

    def __init__(self):
        self.total = 0

    async def receive(self, msg, ctx):
        for key, count in enumerate(msg):
            for _ in range(count):
                await ctx.ref(f"receiver/{key}").send(None)
        self.total += sum(msg)
        ctx.reply(self.total)


class Scheduler(ReplicatedActor[str]):
    async def receive(self, msg, ctx):
        if msg == "start":
            ctx.send_after(1, "fire")
        else:
            await ctx.ref("sender").ask([OUTBOX_MAX + 1])


class Receiver(ReplicatedActor[None]):
    async def receive(self, msg, ctx):
        pass


def setup(system):
    system.replicate("sender", Sender)
    system.replicate("scheduler", Scheduler)
    system.replicate("receiver", Receiver)


@pytest.fixture
async def system():
    """A node whose receivers are paused, so that their messages stay in the outbox."""
    system = await Cluster().start(1, setup)
    await system.ref("$replicas", node="n1").ask({"op": "pause", "name": "receiver"})
    return system


async def test_transaction_that_can_never_fit_is_told_to_split_its_work(system):
    """[ACTOR-57] It does not get `OverloadedError`, which invites a retry."""
    sender = system.ref("sender", Sender)
    with pytest.raises(
        ActorFailedError, match=r"sends 10,001 messages to receiver/1; .* split the work"
    ) as failed:
        await sender.ask([1, OUTBOX_MAX + 1])
    assert failed.value.effect == "no"
    assert (await system.ref("$replicas", node="n1").ask({"op": "outbox"}))["waiting"] == 0
    assert await sender.ask([OUTBOX_MAX, 1]) == OUTBOX_MAX + 1


async def test_transaction_that_would_overfill_a_backlog_has_no_effect(system):
    """[ACTOR-57]"""
    sender = system.ref("sender", Sender)
    await sender.ask([OUTBOX_MAX - 2])
    with pytest.raises(OverloadedError, match="9,998 messages queued for receiver/0, and 3 more would exceed"):
        await sender.ask([3])
    assert await sender.ask([2, 5]) == OUTBOX_MAX + 5


async def test_timer_may_exceed_the_limit(system):
    """[ACTOR-57] It has no caller who could retry."""
    await system.ref("scheduler", Scheduler).ask("start")
    await asyncio.sleep(2)
    assert await system.ref("sender", Sender).ask([]) == OUTBOX_MAX + 1
