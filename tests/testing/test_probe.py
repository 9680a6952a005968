"""Tests of `Probe`, the actor that records messages for users' tests."""

import asyncio

import pytest

from casty.system import ActorSystem
from casty.testing import Probe


async def test_a_probe_compares_what_it_is_sent(virtual_time: None) -> None:
    """`Probe.expect` returns the context of a matching message, and fails on a mismatch or a timeout."""
    async with ActorSystem() as system:
        probe = Probe[str]()
        ref = await system.spawn(lambda: probe)
        question = asyncio.create_task(ref.ask("how much?"))
        (await probe.expect("how much?")).reply(5)
        assert await question == 5
        await ref.send("b")
        with pytest.raises(AssertionError, match="expected 'a', but received 'b'"):
            await probe.expect("a")
        with pytest.raises(AssertionError, match="none arrived in 0 s"):
            await probe.expect("c", timeout=0)
