"""Every kind of class goes through every carrier, and whatever is stored is read again by new processes."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import aclosing, closing, suppress
from pathlib import Path
from typing import Any, Final

import pytest

import casty
from casty import DistributedActorSystem
from casty.cli.admin.restore import log_of_restore
from casty.raft.types import NodeId
from casty.raft_host.disk.restore import begin_new_cluster
from casty.storage.files import FileStorage
from casty.testing import Cluster, expect_failure, run
from tests.replicated.classes.matrix import PHASES, REPLIES, SENDERS, STORED, Cell, Kind, build, variable

DATA: Final = Path("/data")
WRITTEN_BY_ACTORS: Final = {"command", "state", "row", "timer", "job", "send", "ask"}
DELAYED: Final = {"timer", "context", "job", "result", "job_error"}

# An undeclared class outside the package that runs code is the rule's exception, which `test_warnings` covers.
KINDS: Final = [
    Kind(True, "package", "plain"),
    Kind(True, "package", "code"),
    Kind(True, "outside", "plain"),
    Kind(True, "outside", "enum"),
    Kind(True, "outside", "code"),
    Kind(True, "outside", "colliding"),
    Kind(False, "package", "plain"),
    Kind(False, "package", "code"),
    Kind(False, "outside", "plain"),
    Kind(False, "outside", "enum"),
    Kind(False, "outside", "colliding"),
]


def expected_outcome(kind: Kind, cell: Cell) -> str:
    """Apply the table in `guides/messages.md`."""
    if kind.is_declared:
        return "arrived"
    if cell.carrier in WRITTEN_BY_ACTORS:
        return "arrived" if kind.location == "package" else "refused"
    if cell.sender != "client" or cell.carrier in REPLIES or cell.carrier == "error":
        return "arrived"
    return "dropped" if cell.carrier in ("progress", "job_error") else "refused"


class Scenario:
    """Takes the generated application through the phases, and checks its cells after each."""

    cluster: Cluster
    client: casty.Client
    non_member: DistributedActorSystem

    def __init__(self, kind: Kind, app: Any) -> None:
        self.kind = kind
        self.app = app
        self.cells: list[Cell] = list(app.cells.values())
        self.actor = app.Durable
        self.phase = 0

    async def setup(self, system: DistributedActorSystem) -> None:
        system.replicate("durable", self.actor)
        system.replicate("feed", self.app.Feed, changes=True)
        system.set_apply_callback(self.app.apply)
        system.set_snapshot_callbacks(lambda: b"", lambda data: None)
        self.add_workers(system, system.node_id)
        if system.node_id == "n3" and self.phase == 0:
            system.distribute("sharded", self.app.Sharded)
            await system.spawn(self.app.Plain, name="plain")

    def add_workers(self, sender: Any, node: str | None) -> None:
        for cell in self.cells:
            if cell.job and SENDERS[cell.sender] == node:
                sender.worker(cell.job, self.work)

    async def work(self, job: Any, ctx: casty.JobContext) -> object:
        cell = self.app.cells[job.cell]
        if cell.carrier == "job":
            cell.record_value(job.value)
        elif cell.carrier == "progress":
            if ctx.attempt == 1:
                ctx.report_progress(cell.value)
        elif job.phase == self.phase:
            cell.runs[job.phase] += 1
            if cell.carrier == "job_error":
                raise self.app.Rejected(cell.value)
            return cell.value
        raise casty.Retry(after=3600)

    async def as_sender(self, cell: Cell, action: Callable[[Cell, Any], Awaitable[None]]) -> None:
        async def attempt(sender: Any) -> None:
            try:
                async with asyncio.timeout(20):
                    await action(cell, sender)
            except casty.ApplicationError as error:
                cell.record_value(error.args[0])
            except (casty.CastyError, TimeoutError) as error:
                cell.record_error(error)

        node = SENDERS[cell.sender]
        if node is not None:
            await self.cluster.run_on(node, attempt)
        elif cell.carrier.startswith("remote"):
            await attempt(self.non_member)
        else:
            await attempt(self.client)

    async def send(self, cell: Cell, sender: Any) -> None:
        carrier = cell.carrier
        has_value = carrier in ("remote", "distributed", "message", "keyed_message", "command")
        message = cell.message(cell.id, cell.value if has_value else None, False)
        ref = sender.ref(f"durable/{cell.id}", self.actor)
        if carrier == "context":
            variable.set(cell.value)
        if carrier.startswith("remote"):
            reply = await sender.ref("plain", node="n3").ask(message)
        elif carrier.startswith("distributed"):
            reply = await sender.ref("sharded/1", self.app.Sharded).ask(message, timeout=15)
        elif carrier == "command":
            assert await sender.append_command(message)
        elif carrier == "observe":
            async with aclosing(ref.observe(message)) as replies:
                reply = await anext(replies)
        elif carrier == "feed":
            async with aclosing(sender.changes("feed", message)) as changes:
                reply = (await anext(changes)).value
        else:
            reply = await ref.ask(message, idempotency_key="key" if carrier.startswith("keyed") else None)
        if carrier in REPLIES:
            cell.record_value(reply)
        elif carrier == "keyed_message" and self.phase > 0:
            cell.outcome = "ran twice" if cell.outcome else "arrived"

    async def read(self, cell: Cell, sender: Any) -> None:
        if cell.carrier in ("state", "row", "progress") and cell.outcome is None:
            await sender.ref(f"durable/{cell.id}", self.actor).ask(self.app.Read(cell.id))
        elif cell.carrier.startswith("keyed") and self.phase > 0:
            await self.send(cell, sender)

    async def create_history(self, sender: Any) -> None:
        with suppress(casty.ActorNotFoundError):
            await sender.ref("nobody/1").ask([cell.value for cell in self.cells if cell.was_sent_before])

    async def connect(self, leader: str) -> None:
        current = await self.cluster.leader()
        if current != leader:
            await self.cluster.run_on(current, lambda system: system.transfer_leadership(leader))
        self.client = await self.cluster.connect().__aenter__()
        self.add_workers(self.client, None)

    async def check(self, cells: list[Cell]) -> None:
        for _ in range(8):
            await asyncio.sleep(2)
            if all(cell.outcome for cell in cells if cell.carrier in DELAYED):
                break
        await asyncio.gather(*(self.as_sender(cell, self.read) for cell in cells))
        await self.client.close()
        unexpected = [cell for cell in cells if cell.outcome != expected_outcome(self.kind, cell)]
        assert unexpected == [], PHASES[self.phase]
        assert [cell for cell in cells if cell.runs[self.phase] > 1] == [], "no job runs twice"

    async def check_stored(self, leader: str) -> None:
        await self.connect(leader)
        self.phase += 1
        stored = [cell for cell in self.cells if cell.carrier in STORED]
        cells = [cell for cell in stored if expected_outcome(self.kind, cell) == "arrived"]
        for cell in cells:
            if cell.carrier != "command":  # a restart has replayed it already
                cell.outcome = None
        for host in [*self.cluster.computers.hosts, self.cluster.computers.test]:
            host.wall_clock_offset += 3600  # makes the waiting jobs and timers due
        await self.check(cells)

    async def kill_all(self) -> None:
        for name in list(self.cluster.systems):
            await self.cluster.kill(name)

    async def restart_all(self) -> None:
        await self.kill_all()
        for cell in self.cells:
            cell.outcome = None
        await asyncio.gather(*(self.cluster.restart(name, self.setup) for name in ("n1", "n2", "n3")))

    async def back_up(self, system: DistributedActorSystem) -> None:
        with closing(FileStorage.open(DATA, None)) as storage:
            snapshot = storage.load().snapshot
            assert snapshot is not None
            self.backup = snapshot, storage.read_chunk(snapshot, 0, snapshot.size)
        await self.setup(system)

    async def restore(self, system: DistributedActorSystem) -> None:
        if system.node_id == "n1":
            snapshot, data = self.backup
            _, log = log_of_restore(snapshot, lambda at, size: data[at : at + size], resume=True)
            begin_new_cluster(
                DATA, NodeId("n1"), snapshot.last_included_term, snapshot, [data], [log] if log else ()
            )
        await self.setup(system)

    async def run(self) -> None:
        self.cluster = cluster = Cluster()
        self.non_member = await cluster.start(3, self.setup, context=[variable])
        await self.connect("n1")
        await self.client.ref("feed/1", self.app.Feed).ask("create")
        await asyncio.gather(*(cluster.run_on(name, self.create_history) for name in cluster.systems))
        await asyncio.gather(self.create_history(self.client), self.create_history(self.non_member))
        await asyncio.gather(*(self.as_sender(cell, self.send) for cell in self.cells))
        await self.check(self.cells)

        await cluster.kill("n1")
        await cluster.leader()
        await cluster.restart("n1")
        await self.check_stored("n3")

        await self.restart_all()
        await self.check_stored("n3")

        self.actor = self.app.NextDurable
        await self.restart_all()
        await self.check_stored("n3")

        await cluster.run_on("n3", lambda system: system.create_snapshot())
        await cluster.restart("n3", self.back_up)
        await self.kill_all()
        await self.non_member.shutdown()
        self.cluster = Cluster()
        await self.cluster.start(1, self.restore, context=[variable])
        await self.cluster.add_member()
        await self.check_stored("n1")


@pytest.mark.parametrize(
    ("kind", "histories"),
    [
        pytest.param(Kind(True, "outside", "code"), [False], marks=pytest.mark.extended),
        pytest.param(Kind(False, "outside", "colliding"), [False], marks=pytest.mark.extended),
        *(pytest.param(kind, [False, True], marks=pytest.mark.slow) for kind in KINDS),
    ],
    ids=str,
)
def test_accepted_classes_depend_only_on_the_writer(
    monkeypatch: pytest.MonkeyPatch, kind: Kind, histories: list[bool]
) -> None:
    """[VALUE-2] [CLIENT-7] [ACTOR-108] A value arrives with its own class, or is refused by name.

    What arrived stays readable through a failover, a restart, a harmless deploy and a restore.
    """
    scenario = Scenario(kind, build(monkeypatch, kind, histories))
    with expect_failure(casty.SerializationError, required=False):
        run(scenario.run)
