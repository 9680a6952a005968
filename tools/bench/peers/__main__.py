"""`python -m bench.peers MODULE ROLE OPTIONS` runs one worker process of a system. See `bench.worker`."""

import asyncio
import json
import os
import sys
from importlib import import_module

from bench.worker import serve

_, name, role, text = sys.argv
given = json.loads(text)
if role == "local" and sys.platform == "linux":
    # A system that switches threads for each message is up to eight times slower if the kernel puts those
    # threads on different cores. One core gives every system its best result, and a repeatable one.
    os.sched_setaffinity(0, {min(os.sched_getaffinity(0))})
function = getattr(import_module(f"bench.peers.{name}"), role)
factory = import_module("uvloop").new_event_loop if given["options"]["uvloop"] else None
with asyncio.Runner(loop_factory=factory) as runner:
    runner.run(serve(function(**given)))
