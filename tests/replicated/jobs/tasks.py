"""A job class and its actor, shared by the tests of keys, heartbeats and progress."""

from dataclasses import dataclass
from typing import Any

from casty import (
    DistributedActorSystem,
    Done,
    Failed,
    Job,
    JobHandle,
    Query,
    ReplicatedActor,
    ReplicatedContext,
    ReplicatedRef,
    Table,
)
from casty.replicated.jobs.queue_view import StoredQueue
from casty.testing import Cluster
from tests.replicated.inside import engine_of, store_of


@dataclass(frozen=True)
class Task(Job[Any]):
    name: str
    timeout = 60


@dataclass(frozen=True)
class Start:
    names: str
    """The job names, separated by spaces. Each job's key defaults to the first letter of its name."""
    key: Any = None


@dataclass(frozen=True)
class Cancel:
    name: str
    interrupt: bool = False


@dataclass(frozen=True)
class Step:
    number: int


@dataclass(frozen=True)
class GetStep(Query[Step | None]):
    name: str


@dataclass(frozen=True)
class Outcomes(Query[dict[str, Any]]):
    pass


@dataclass(frozen=True)
class Failure:
    text: str
    may_have_acted: bool
    step: Step | None = None


type Message = Start | Cancel | GetStep | Outcomes | Done[Task] | Failed[Task]


class Board(ReplicatedActor[Message]):
    def __init__(self) -> None:
        self.handles = Table[str, JobHandle]()
        self.outcomes = Table[str, Any]()

    async def receive(self, msg: Message, ctx: ReplicatedContext[Message]) -> None:
        match msg:
            case Start(names, key):
                for name in names.split():
                    self.handles[name] = ctx.enqueue(Task(name), key=name[0] if key is None else key)
            case Cancel(name, interrupt):
                self.handles[name].cancel(interrupt=interrupt)
            case GetStep(name):
                ctx.reply(self.handles[name].progress(Step))
            case Outcomes():
                ctx.reply(dict(self.outcomes))
            case Done(job, result):
                self.outcomes[job.name] = result
            case Failed(job, error, may_have_acted):
                step = self.handles[job.name].progress(Step)
                self.outcomes[job.name] = Failure(str(error), may_have_acted, step)


def setup(system: DistributedActorSystem) -> None:
    system.replicate("board", Board, changes=True)


async def start(
    cluster: Cluster, names: str, **options: Any
) -> tuple[DistributedActorSystem, ReplicatedRef[Message]]:
    """Start a cluster with the single member "n1", and enqueue jobs."""
    system = await cluster.start(1, setup, **options)
    board = system.ref("board", Board)
    await board.ask(Start(names))
    return system, board


def queue_in(cluster: Cluster) -> StoredQueue:
    [queue] = StoredQueue.all_in(store_of(cluster.systems["n1"]).data)
    return queue


def log_time(cluster: Cluster) -> int:
    return engine_of(cluster.systems["n1"]).clock.now()


def wait_reasons(cluster: Cluster) -> list[str | None]:
    queue = queue_in(cluster)
    return [queue.wait_reason(job, log_time(cluster)) for job in queue.jobs()]
