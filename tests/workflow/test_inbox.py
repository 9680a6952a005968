"""The messages that wait for a later step of a workflow: their order, and what they cost."""

import asyncio
from datetime import timedelta

import pytest

from casty.testing import Cluster
from casty.workflow import Flow, Workflow
from tests.support.growth import assert_linear, work_of
from tests.workflow.application import HOUR, Application, Work

pytestmark = pytest.mark.extended


@pytest.mark.parametrize("step", ["receive", "cancelable job"])
async def test_waiting_messages_do_not_make_the_next_one_cost_more(app: Application, step: str) -> None:
    async def run(flow: Flow) -> None:
        if step == "receive":
            await flow.receive("approval", list)
        else:
            await flow.job("work", Work("slow"), cancel_on=list)

    async def send(count: int) -> None:
        for _ in range(count):
            await app.system.ref(f"process/of-{count}").ask("reading")
            await asyncio.sleep(0.01)

    await app.start(run)
    await assert_linear(lambda count: work_of(send(count)), 15)
    app.may_finish.set()


async def test_messages_of_several_classes_are_received_in_their_order(app: Application) -> None:
    async def run(flow: Flow) -> object:
        await flow.sleep("wait", HOUR)
        first = await flow.receive("first", list)
        return [first] + [await flow.receive(f"next {number}", (str, list)) for number in range(4)]

    await app.start(run)
    for message in ("a", ["b"], ["c"], "d", ["e"]):
        await app.ref.ask(message)
    assert await app.result() == [["b"], "a", ["c"], "d", ["e"]]


async def test_a_step_takes_a_waiting_message_once_a_deploy_has_changed_its_class(app: Application) -> None:
    await app.start(lambda flow: flow.receive("next", list))
    await app.ref.ask("first")
    await app.deploy(lambda flow: flow.receive("next", str))
    await app.ref.ask(None)
    assert await app.result() == "first"


async def test_an_inbox_without_its_index_keeps_its_order(cluster: Cluster) -> None:
    """Casty 1 stored the messages without the table that sorts them by class."""

    class Collect(Workflow[int | str, list[object]]):
        @staticmethod
        async def run(flow: Flow) -> list[object]:
            await flow.sleep("wait", timedelta(seconds=5))
            return [await flow.receive(f"next {number}", (int, str)) for number in range(4)]

        async def receive(self, msg, ctx):
            await super().receive(msg, ctx)
            if msg == 3:
                self.inbox_by_class.clear()

    system = await cluster.start(1, lambda system: Collect.declare(system, "collect"))
    ref = system.ref("collect/1", Collect)
    for message in (1, "b", 3, "d"):
        await ref.ask(message)
    assert await Collect.result_of(ref) == [1, "b", 3, "d"]
