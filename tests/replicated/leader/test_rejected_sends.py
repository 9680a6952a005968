"""A replicated actor's rejection of a message without a caller shows in a log, whoever sent it."""

import asyncio
import logging

import pytest

from casty import ApplicationError, ReplicatedActor
from casty.testing import Cluster

pytestmark = pytest.mark.usefixtures("virtual_time", "failing_actors")


class Account(ReplicatedActor[str]):
    async def receive(self, msg, ctx):
        if msg == "actor":
            await ctx.ref("account/frozen").send("deposit")
        elif msg == "timer":
            ctx.send_after(0.1, "deposit")
        else:
            raise ApplicationError("the account is frozen")


@pytest.mark.parametrize("sender", ["member", "non-member node", "client", "actor", "timer"])
async def test_rejected_sends_give_one_warning(sender, caplog):
    """[ACTOR-3], [ACTOR-57]"""
    cluster = Cluster()
    system = await cluster.start(1, lambda member: member.replicate("account", Account))

    async def send_five(handle):
        for _ in range(5):
            await handle.ref("account/ann", Account).send(sender)
        await asyncio.sleep(1)

    if sender == "member":
        await cluster.run_on("n1", send_five)
    elif sender == "client":
        async with cluster.connect() as client:
            await send_five(client)
    else:
        await send_five(system)
    (warning,) = [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING]
    assert "the account is frozen" in warning
    assert "dead letter" in warning
