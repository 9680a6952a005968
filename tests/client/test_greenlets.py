"""An event loop that runs in a greenlet is invisible to the thread's other greenlets."""

import asyncio
import importlib
import sys
from concurrent.futures import ThreadPoolExecutor

from casty.client.greenlets import loop_factory
from casty.runtime.host import running_loop

greenlet = importlib.import_module("greenlet")  # It has no type annotations.


def run_client() -> None:
    """Run an event loop that switches to the hub in mid-task, as a blocking log handler does under gevent."""

    async def serve() -> None:
        loop = asyncio.get_running_loop()
        hooks = sys.get_asyncgen_hooks()
        greenlet.getcurrent().parent.switch("blocked")
        assert running_loop() is loop
        assert sys.get_asyncgen_hooks() == hooks

    with loop_factory() as factory, asyncio.Runner(loop_factory=factory) as runner:
        runner.run(serve())


def test_switching_greenlets_hides_the_loop_and_keeps_an_existing_tracer() -> None:
    def run_hub() -> None:
        events: list[str] = []
        greenlet.settrace(lambda event, _: events.append(event))
        hooks = sys.get_asyncgen_hooks()
        client = greenlet.greenlet(run_client)
        assert client.switch() == "blocked"
        assert running_loop() is None
        assert sys.get_asyncgen_hooks() == hooks
        client.switch()
        assert client.dead
        assert running_loop() is None
        assert events == ["switch"] * 4

    # The trace function stays installed for the life of its thread.
    with ThreadPoolExecutor(1) as pool:
        pool.submit(run_hub).result()
