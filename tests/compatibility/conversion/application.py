"""The application whose data the fixtures hold. It runs on the old commits too, and writes the fixtures there.

To write one again, unpack its commit without `tests` into OLD, and run this in the repository:

    export PYTHONPATH=OLD:OLD/tools:.
    python -P -c 'from tests.compatibility.conversion.application import *; write(FORMAT)'

The commits of formats 1 to 4 are 16954a0, 4df2a574, fee5f93 and cd9c9952.
"""

import asyncio
import json
import shutil
import sys
import tempfile
import zlib
from dataclasses import dataclass
from pathlib import Path

import casty

YEAR = 365 * 86400
PORT = 28391


@dataclass
class Put:
    key: str
    value: object


def fixture_of(number):
    return Path(__file__).with_name(f"format_{number}.zip")


def node(directory, port=0):
    """Return a one-member cluster, and the list to which it applies commands."""
    system = casty.DistributedActorSystem(
        "127.0.0.1", port, [], 1, node_id="n1", persistence_dir=str(directory)
    )
    log = []
    system.register_type(Put)
    system.set_apply_callback(lambda command: log.append([command.key, command.value]))
    # The state begins like the header that formats 3 and 4, and today's snapshots, put before it.
    system.set_snapshot_callbacks(
        lambda: b"\xc1" + json.dumps(log).encode(), lambda data: log.extend(json.loads(data[1:]))
    )
    return system, log


def declare_counter(system, initial="nothing"):
    class Counter(casty.ReplicatedActor[int]):
        def __init__(self):
            self.added = []
            self.last = initial  # it changes its type, which the old releases did not record

        async def receive(self, msg, ctx):
            if msg:
                self.added.append(msg)
                self.last = msg
            ctx.reply(self.added)

    system.replicate("counter", Counter)


def declare_cart(system, *names):
    class Cart(casty.ReplicatedActor[str]):
        def __init__(self):
            self.events = []
            self.timers = {}
            self.rows = casty.Table()

        async def receive(self, msg, ctx):
            match msg.split():
                case ["row", key]:
                    self.rows[key] = len(self.rows)
                case ["delete", key]:
                    del self.rows[key]
                case ["timers"]:
                    self.timers = {"once": (ctx.send_after(25 * YEAR, "late"),)}
                    self.rows["timer"] = ctx.send_every(25 * YEAR, "tick")
                case ["soon"]:
                    ctx.send_after(2, "fired")
                case ["cancel"]:
                    timers = [self.timers["once"][0], self.rows.pop("timer")]
                    before = [timer.is_done for timer in timers]
                    for timer in timers:
                        timer.cancel()
                    return ctx.reply([before, [timer.is_done for timer in timers]])
                case ["send", receiver, text]:
                    await ctx.ref(receiver).send(text)
                case ["fail"]:
                    raise ValueError("no stock")
                case ["stop"]:
                    ctx.stop()
                case ["show"]:
                    return ctx.reply([self.events, {k: v for k, v in self.rows.items() if k != "timer"}])
                case _:
                    self.events.append(msg)
            return ctx.reply(None)

    for name in ("cart", *names):
        system.replicate(name, Cart)


def declare_state_machine(system):
    class Total(casty.StateMachine):
        total = 0

        def apply(self, command, at):
            self.total += command

        def snapshot(self):
            return str(self.total).encode()

        def restore(self, data):
            self.total = int(data)

    system.replicate("total", Total())


def write(number):
    """Write the fixture of a format: `data` of a node that was killed and, from format 3 on, a `backup`."""
    if number == 2:  # at its commit, `create_snapshot` forgets an argument
        module = sys.modules["casty.cluster.snapshot"]
        make = module.Snapshot
        module.Snapshot = lambda *fields: make(*fields, zlib.crc32(fields[-1]))
    with tempfile.TemporaryDirectory() as folder:
        asyncio.run(_write(number, Path(folder, "running"), Path(folder, "fixture")))
        shutil.make_archive(str(fixture_of(number).with_suffix("")), "zip", Path(folder, "fixture"))


async def _write(number, directory, fixture):
    system, _ = node(directory, PORT)
    if number >= 3:
        declare_counter(system)
        declare_state_machine(system)
    if number == 4:
        declare_cart(system)

    async def ask(address, *messages):
        for message in messages:
            await (await system.lookup(address)).ask(message)

    async with system:
        while not await system.append_command(Put("a", 1)):
            await asyncio.sleep(0.1)
        shutil.copytree(directory, fixture / "without_snapshot")
        if number >= 3:
            await system.execute(7, to="total")
            await ask("counter/ann", 1, 2)
        if number == 4:
            await ask("cart/ann", "row x", "row y", "timers", "send cart/bob fail", "send waiting/1 hello")
            await ask("cart/gone", "row x", "timers")
        await system.create_snapshot()
        if number >= 3:
            command = [sys.executable, "-P", "-m", "casty", "backup", str(fixture / "backup")]
            backup = await asyncio.create_subprocess_exec(*command, "--seeds", f"127.0.0.1:{PORT}")
            assert await backup.wait() == 0
        assert await system.append_command(Put("b", 2))
        if number >= 3:
            await system.execute(Put("c", 3))
            shutil.copytree(directory, fixture / "without_messages")
            await ask("counter/ann", 3, 4)
            await ask("counter/" + "b" * 40, 5)
        if number == 4:
            await ask("cart/gone", "stop")
            await ask("cart/ann", "delete x", "row z", "soon")
        shutil.copytree(directory, fixture / "data")
