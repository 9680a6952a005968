"""The program of every member, host, client and embedded node in the upgrade test.

It runs on both versions of Casty, so it and its imports may use only the names that they share.

Each line of standard input is a JSON list of a method name and its arguments, and is answered with the result.
The process shuts down gracefully when its input is closed, and exits at once after an unexpected error.
"""

import asyncio
import itertools
import json
import logging
import os
import pickle
import random
import sys
import traceback
from collections.abc import Awaitable, Iterator
from contextlib import contextmanager
from dataclasses import astuple
from functools import partial
from pathlib import Path
from typing import Any, Final

from child import read_line

from casty import TLS, Client, DistributedActorSystem, ReplicatedActor, ReplicatedContext, connect, embedded
from casty.cluster.system import parts_of
from casty.wire import store_formats
from stress.nodes import EXPECTED, POLL_SECONDS, CheckError, retry, until_answered
from stress.transfers.accounts import Audit, Charge, Transfer, account_class, charge
from stress.upgrade import access, features, forwarding, parcels
from stress.upgrade.cards import CARDS, Card, UniqueCard, is_taken
from stress.upgrade.messages import Messenger

ACCOUNTS: Final = 20

LANES: Final = 2
"""The number of transfers that a client has in flight at most."""

PAUSE_SECONDS_MAX: Final = 0.5
"""The longest pause between two transfers of a lane."""

DELAY_SECONDS_MAX: Final = 1.5
"""The longest timer delay. Many timers are pending whenever the leader changes."""

KEPT_ENTRIES: Final = 3000
"""How many log entries survive compaction: enough for a restarted member to catch up without a snapshot."""

FILLER: Final = "x" * 2000
"""A log command. It is large because compaction also keeps as many entries as fit in the snapshot's size."""


class Teller(ReplicatedActor[Transfer]):
    """An actor that runs a transfer in one transaction with its account, and replies with the outcome.

    The reply includes a sequence number, which reveals a transfer that ran twice even if the account refused
    it.
    """

    def __init__(self) -> None:
        self.serial = 0

    async def receive(self, msg: Transfer, ctx: ReplicatedContext[Transfer]) -> None:
        self.serial += 1
        is_covered = await ctx.ref(f"account/{msg.source}").ask(msg)
        ctx.reply([is_covered, self.serial])


class Process:
    """The commands that every process accepts."""

    def __init__(self, connection: DistributedActorSystem | Client) -> None:
        self._connection = connection

    async def serve_commands(self) -> None:
        while line := await read_line():
            method, *arguments = json.loads(line)
            result = await getattr(self, method)(*arguments)
            print(json.dumps(result), flush=True)

    async def ping(self) -> None:
        """Show that the process is still running."""

    async def foreign_modules(self, tree: str) -> list[str]:
        """Return the first few files of Casty that were imported from outside `tree`."""
        package = Path(tree, "casty")
        modules = [module for name, module in sys.modules.copy().items() if name.partition(".")[0] == "casty"]
        files = sorted(str(module.__file__) for module in modules)
        return [file for file in files if not Path(file).is_relative_to(package)][:3]

    async def submit(self, fields: tuple[int, int, int, int, float]) -> object:
        """Send a transfer with its idempotency key until it is answered, and return the reply."""
        transfer = Transfer(*fields)
        teller = self._connection.ref("teller/main")
        while True:
            try:
                return await teller.ask(transfer, idempotency_key=str(transfer.number))
            except EXPECTED as error:
                print(f"retrying transfer {transfer.number}: {error!r}", file=sys.stderr)
                await asyncio.sleep(POLL_SECONDS)

    async def visit(self, address: str) -> tuple[bool, object]:
        """Ask a `features.Room` once, and return the outcome as `attempt` does."""
        return await attempt(self._connection.ref(address, features.Room).ask(None))

    async def save_statements(self, path: str) -> None:
        """Pickle the accounts' statements, which are too long for a reply. A member reads its own replica."""
        accounts = [self._connection.ref(f"account/{number}") for number in range(ACCOUNTS)]
        statements = await asyncio.gather(*(account.ask(Audit(), timeout=None) for account in accounts))
        await asyncio.to_thread(Path(path).write_bytes, pickle.dumps(statements))


class Node(Process):
    """The commands that both members and embedded nodes accept."""

    def __init__(self, system: DistributedActorSystem) -> None:
        super().__init__(system)
        self._system = system

    async def issue_cards(self) -> None:
        """Give each card its number."""
        for number in range(CARDS):
            await until_answered(partial(self._system.ref(f"card/{number}").ask, number))

    async def reissue_card(self, number: int) -> None:
        """Change a card's number and change it back, so that the current leader writes its index entry."""
        card = self._system.ref(f"card/{number}", UniqueCard)
        for value in (CARDS, number):
            await until_answered(partial(card.ask, value))

    async def accepted_duplicate(self) -> int | None:
        """Try to reuse each card's number. Return the first that is accepted, or None if all are refused."""
        for number in range(CARDS):
            if not await until_answered(partial(is_taken, self._system, number)):
                return number
        return None

    async def inspect_index(self) -> tuple[bool, object]:
        """Ask `features.Inspector` once, and return the outcome as `attempt` does."""
        return await attempt(self._system.ref("inspector/main").ask(ACCOUNTS))

    async def store_format(self) -> int:
        return store_formats.active_in(parts_of(self._system).engine.store.data)

    async def snapshot(self) -> None:
        await self._system.create_snapshot()


class Member(Node):
    """A member that signs its snapshots, so that the test can see whose snapshots another member restores.

    Its state is the list of the forwarded commands that it has applied.
    """

    def __init__(self, system: DistributedActorSystem, signature: str) -> None:
        super().__init__(system)
        self._signature = signature
        self._restored: list[str] = []
        self._commands: list[int] = []
        self._commands_from_log: list[int] = []
        system.set_apply_callback(self._apply)
        system.set_snapshot_callbacks(self._save, self._restore)

    def _apply(self, command: str | forwarding.Command) -> int:
        if isinstance(command, forwarding.Command):
            self._commands.append(command.number)
            self._commands_from_log.append(command.number)
        return len(self._commands)

    def _save(self) -> bytes:
        return json.dumps([self._signature, self._commands]).encode()

    def _restore(self, snapshot: bytes) -> None:
        signature, self._commands = json.loads(snapshot)
        self._restored.append(signature)

    async def forward(self, numbers: list[int]) -> list[forwarding.Outcome]:
        """Append these commands concurrently with `forward=True`, and return the outcome of each."""
        return await asyncio.gather(*(forwarding.forward(self._system, number) for number in numbers))

    async def execute(self, number: int) -> int:
        """Execute a command with its idempotency key until it is answered, and return the result."""
        command = forwarding.Command(number)
        result: int = await until_answered(partial(self._system.execute, command, idempotency_key=str(number)))
        return result

    async def commands(self) -> list[int]:
        """Return the numbers of all forwarded commands in this member's state."""
        return self._commands

    async def commands_from_log(self) -> list[int]:
        """Return the numbers of the forwarded commands that this process did not get from a snapshot."""
        return self._commands_from_log

    async def restored(self) -> list[str]:
        """Return the signatures of the snapshots that this process has restored."""
        return self._restored

    async def is_ready(self) -> bool:
        return self._system.health().is_ready

    async def is_leader(self) -> bool:
        return self._system.is_leader

    async def archive_status(self) -> dict[str, Any]:
        """Return the fields of the member's `ArchiveStatus`."""
        archiver = parts_of(self._system).archiver
        assert archiver is not None, "the member has an archive"
        return archiver.status()._asdict()

    async def lead(self) -> None:
        await retry(partial(self._system.transfer_leadership, self._system.node_id))

    async def append(self, count: int) -> None:
        """Append at least `count` entries to the log."""
        while count > 0:
            try:
                results = await asyncio.gather(
                    *(self._system.append_command(FILLER) for _ in range(min(count, 500)))
                )
            except EXPECTED:
                results = [False]
            count -= sum(results)
            if not all(results):
                await self.lead()


class Customer(Process):
    """A client that makes transfers, starts and ends workflows, and runs job workers.

    It logs each transfer twice: before sending it, and again with the reply.
    """

    def __init__(self, client: Client, files: str, first_number: int) -> None:
        super().__init__(client)
        self._log = Path(f"{files}.transfers")
        self._numbers = itertools.count(first_number)
        self._is_stopping = False
        client.worker(Charge, partial(charge, Path(f"{files}.charges")), concurrency=2)
        self._lanes = [asyncio.create_task(self._run_lane()) for _ in range(LANES)]
        client.worker(parcels.Weigh, parcels.weigh)
        self._parcels = asyncio.create_task(self._send_parcels(client, Path(f"{files}.parcels")))

    async def start_duplicates(self) -> None:
        """Keep trying to reuse a card's number, and exit with an error if that ever succeeds."""
        self._lanes.append(asyncio.create_task(self._try_duplicates()))

    async def probe(self, member: str, options: dict[str, Any]) -> str | None:
        """Run `access.probe` with a separate client."""
        return await access.probe(member, **decode_options(options))

    async def finish(self) -> None:
        """Stop making transfers, and wait for those in flight. The worker keeps running."""
        self._is_stopping = True
        self._parcels.cancel()
        await asyncio.gather(*self._lanes)

    async def _send_parcels(self, client: Client, log: Path) -> None:
        with exit_on_error():
            await parcels.send_parcels(client, log)

    async def _try_duplicates(self) -> None:
        with exit_on_error():
            while not self._is_stopping:
                if not await until_answered(partial(is_taken, self._connection, CARDS - 1)):
                    raise CheckError(f"a second card got the number {CARDS - 1}")
                await asyncio.sleep(POLL_SECONDS)

    async def _run_lane(self) -> None:
        with exit_on_error(), self._log.open("a", buffering=1, encoding="ascii") as log:
            while not self._is_stopping:
                source, target = random.sample(range(ACCOUNTS), 2)
                delay = random.uniform(0, DELAY_SECONDS_MAX)
                fields = astuple(Transfer(next(self._numbers), source, target, random.randint(1, 40), delay))
                log.write(json.dumps([fields, None]) + "\n")
                reply = await self.submit(fields)
                log.write(json.dumps([fields, reply]) + "\n")
                await asyncio.sleep(random.uniform(0, PAUSE_SECONDS_MAX))


async def attempt(call: Awaitable[object]) -> tuple[bool, object]:
    """Return True and a call's reply, or False and its error if a retry may succeed."""
    try:
        return True, await call
    except EXPECTED as error:
        return False, repr(error)


@contextmanager
def exit_on_error() -> Iterator[None]:
    """Exit if the block raises. A normal exit would wait for the thread that reads standard input."""
    try:
        yield
    except Exception:
        traceback.print_exc()
        os._exit(1)


def decode_options(options: dict[str, Any]) -> dict[str, Any]:
    """Return options that arrived as JSON, with a `TLS` object in place of the three paths in `tls`."""
    if "tls" not in options:
        return options
    return options | {"tls": TLS(*options["tls"])}


def declare(system: DistributedActorSystem, *, has_features: bool) -> None:
    """Declare the application's actors, with or without indexes and distributed actors."""
    system.replicate("teller", Teller)
    if has_features:
        features.declare(system)
    else:
        system.replicate("account", account_class(0))
        system.replicate("card", Card)


def create_member(signature: str, **options: Any) -> tuple[DistributedActorSystem, Member]:
    # The handler time limit is off, because a busy machine can exceed it.
    system = DistributedActorSystem("127.0.0.1", 0, kept_entries=KEPT_ENTRIES, transaction_timeout=0, **options)
    declare(system, has_features=True)
    return system, Member(system, signature)


async def run_embedded(directory: str, *, has_features: bool = False, **options: Any) -> None:
    setup = partial(declare, has_features=has_features)
    async with embedded(directory, setup, port=0, transaction_timeout=0, **options) as system:
        print(system.listen, flush=True)
        await Node(system).serve_commands()


async def run_member(folder: str, nodes: list[str], **settings: Any) -> None:
    messenger = Messenger(folder, settings["node_id"], nodes)
    system, member = create_member(on_dead_letter=messenger.on_dead_letter, **settings)
    async with messenger.running(system):
        print(system.listen, flush=True)
        await member.serve_commands()


async def run_host(folder: str, nodes: list[str], **options: Any) -> None:
    messenger = Messenger(folder, options["node_id"], nodes)
    system = DistributedActorSystem(
        "127.0.0.1", 0, member=False, on_dead_letter=messenger.on_dead_letter, **options
    )
    features.declare_halls(system)
    async with messenger.running(system):
        print(system.listen, flush=True)
        await Process(system).serve_commands()


async def run_client(files: str, first_number: int, **options: Any) -> None:
    async with connect(**options) as client:
        customer = Customer(client, files, first_number)
        print("started", flush=True)
        await customer.serve_commands()


def main() -> None:
    logging.basicConfig(level="INFO", format="%(created).3f %(levelname)s %(message)s")
    role, settings = json.loads(sys.argv[1])
    settings = decode_options(settings)
    match role:
        case "member":
            asyncio.run(run_member(**settings))
        case "host":
            asyncio.run(run_host(**settings))
        case "embedded":
            asyncio.run(run_embedded(**settings))
        case _:
            asyncio.run(run_client(**settings))


if __name__ == "__main__":
    main()
