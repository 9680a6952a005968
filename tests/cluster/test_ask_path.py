"""The functions that one remote ask calls. Each takes time, and a reader has to follow all of them."""

from __future__ import annotations

import sys
from pathlib import Path
from types import FrameType
from typing import Any

import casty
from casty import ActorRef
from tests.cluster.actors import Counter, Echo, Total
from tests.cluster.harness import pair

ROOT = f"{Path(casty.__file__).parent}/"
TRIES = 20
"""Something else, such as a ping, may run during an ask. So the shortest path of several asks counts."""


async def path_of(ref: ActorRef[Any], message: object) -> list[str]:
    """The functions of casty that run during one ask, on both nodes, as `file function`."""
    calls: list[str] = []

    def note(frame: FrameType, event: str, _: object) -> None:
        code = frame.f_code
        if event == "call" and code.co_filename.startswith(ROOT):
            calls.append(f"{code.co_filename.removeprefix(ROOT)} {code.co_qualname}")

    before = sys.getprofile()
    sys.setprofile(note)
    try:
        await ref.ask(message)
    finally:
        sys.setprofile(before)
    return calls


async def test_a_remote_ask_takes_few_calls() -> None:
    """spec/architecture.md, How a remote ask is answered. A new step must decide something."""
    async with pair() as (a, b):
        await a.spawn(Echo, name="echo")
        await a.spawn(Counter, name="counter")
        for name, message, files, calls in (("echo", 1, 12, 48), ("counter", Total(), 15, 63)):
            ref = b.ref("a", name)
            path = min([await path_of(ref, message) for _ in range(TRIES)], key=len)
            assert len({call.split()[0] for call in path}) <= files, "\n".join(path)
            assert len(path) <= calls, f"{len(path)} calls:\n" + "\n".join(path)
