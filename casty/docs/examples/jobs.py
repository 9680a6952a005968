"""The members of a job queue. A job that is not finished in time goes to the next worker."""

from dataclasses import dataclass

from casty import DistributedActorSystem, Query, ReplicatedActor, ReplicatedContext, Request, Table, Timer

WORK_SECONDS = 5
"""A worker has this time for a job. Choose more than the longest job and a failover take."""


@dataclass(frozen=True)
class Job:
    id: int
    text: str


@dataclass(frozen=True)
class Submit(Request[int]):
    """The reply is the id of the job."""

    text: str


@dataclass(frozen=True)
class Take(Request[Job | None]):
    """The reply is the oldest job that waits, if there is one."""


@dataclass(frozen=True)
class Finish:
    id: int
    result: str


@dataclass(frozen=True)
class Expire:
    job: Job


@dataclass(frozen=True)
class HasWork(Query[bool]):
    pass


@dataclass(frozen=True)
class Result(Query[str | None]):
    id: int


type Message = Submit | Take | Finish | Expire | HasWork | Result


class Queue(ReplicatedActor[Message]):
    """Each job is in one of the three tables."""

    def __init__(self) -> None:
        self.last_id = 0
        self.waiting = Table[int, Job]()
        self.running = Table[int, Timer]()
        self.results = Table[int, str]()

    async def receive(self, msg: Message, ctx: ReplicatedContext[Message]) -> None:
        match msg:
            case Submit(text):
                self.last_id += 1
                self.waiting[self.last_id] = Job(self.last_id, text)
                ctx.reply(self.last_id)
            case Take() if self.waiting:
                job = self.waiting.pop(next(iter(self.waiting)))
                self.running[job.id] = ctx.send_after(WORK_SECONDS, Expire(job))
                ctx.reply(job)
            case Take():
                ctx.reply(None)
            case Expire(job):
                del self.running[job.id]
                self.waiting[job.id] = job
            case Finish(job_id, result):
                self.results.setdefault(job_id, result)  # the first result counts
                self.waiting.pop(job_id, None)  # the worker was slow, and the job has expired
                if job_id in self.running:
                    self.running.pop(job_id).cancel()
            case HasWork():
                ctx.reply(bool(self.waiting))
            case Result(job_id):
                ctx.reply(self.results.get(job_id))


def setup(system: DistributedActorSystem) -> None:
    system.replicate("queue", Queue)
