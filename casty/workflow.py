"""Write a process of several steps as one function, on top of a replicated actor, its jobs and its timers.

Each instance of a `Workflow` is an actor that stores its steps and their outcomes. Whenever it may be able to
continue, it *replays* the function from the top. Finished steps return their stored outcomes, and the first
step that has to wait suspends the function.

Messages and job results are stored in one transaction, and the function runs in the next. A function that
crashes, or no longer matches the stored steps, therefore loses nothing: only a `Resume` becomes a dead letter.

This API is provisional: a minor release may change it. Stored instances stay readable, so the names of the
classes, fields and actor attributes in this module are part of the data format.
"""

from abc import abstractmethod
from collections.abc import Awaitable, Callable, Generator, Iterable
from contextlib import aclosing, contextmanager, suppress
from copy import deepcopy
from dataclasses import dataclass
from datetime import timedelta
from itertools import batched
from typing import TYPE_CHECKING, Any, ClassVar, Never, cast, overload

from casty.actor import Timer
from casty.base.internal import Internal
from casty.errors import ApplicationError
from casty.replicated.api.actor import Query, ReplicatedActor, ReplicatedContext, ReplicatedRef
from casty.replicated.api.jobs import Done, Failed, Job
from casty.replicated.api.table import Table
from casty.replicated.protocol.handles import running

if TYPE_CHECKING:  # Clients import this module too, and need not load the server.
    from casty.cluster.system import DistributedActorSystem

__all__ = [
    "Flow",
    "GetHistory",
    "GetOutcome",
    "JobFailedError",
    "Outcome",
    "Step",
    "Workflow",
    "WorkflowEndedError",
    "WorkflowNotFoundError",
]

# The number of jobs that one transaction enqueues. It must stay well within `transaction_timeout`.
GROUP_SIZE = 200


class JobFailedError(ApplicationError):
    """A job of a step has failed permanently.

    Attributes:
        step: The name of the step.
        job_id: The id of the step's first failed job, which its handler saw as `ctx.id`.
        error: The error of that job, as in `Failed.error`.
        may_have_acted: Whether any job of the step succeeded or may have had side effects.
    """

    def __init__(self, step: str, job_id: str, error: ApplicationError, may_have_acted: bool) -> None:
        super().__init__(f"the step {step!r} failed: {error}")
        self.step = step
        self.job_id = job_id
        self.error = error
        self.may_have_acted = may_have_acted


class WorkflowEndedError(ApplicationError):
    """A message was rejected because the instance has ended."""


class WorkflowNotFoundError(ApplicationError):
    """The instance has not been started, or has been deleted."""


@dataclass
class Step:
    """An entry in an instance's history. Times are Unix times in seconds.

    Attributes:
        name: The name that the workflow gave the step.
        kind: The method of `Flow` that took the step, such as "job".
        started_at: When the step started.
        ended_at: When the step ended, or `None` if it is unfinished.
        deadline: When its delay or timeout expires, if it has one.
        error: The text of its error, if it failed.
    """

    name: str
    kind: str
    started_at: float
    ended_at: float | None = None
    deadline: float | None = None
    error: str | None = None


@dataclass(frozen=True)
class Outcome:
    """The result or the error of a job, a step or a whole instance.

    Attributes:
        value: The result, or `None` after a failure.
        error: The error, or `None` after a success.
        job_id: If a job has failed, its id.
        may_have_acted: If a job has failed, whether its step may have had side effects.
    """

    value: Any = None
    error: ApplicationError | None = None
    job_id: str = ""
    may_have_acted: bool = False

    def unwrap(self) -> Any:
        """Raise the error or return the value. Either is a copy, so that the stored one cannot change."""
        if self.error is not None:
            raise deepcopy(self.error)
        return deepcopy(self.value)


@dataclass(frozen=True)
class GetHistory(Query[list[Step]]):
    """Reply with the instance's steps, in the order in which they started."""


@dataclass(frozen=True)
class GetOutcome(Query[Outcome | None]):
    """Reply with the instance's outcome, or `None` until it ends. Raises `WorkflowNotFoundError`."""


@dataclass(frozen=True)
class Resume(Internal):
    """Do whatever is due. The stored state says what that is, so a late or repeated `Resume` is harmless."""


class _Suspended(BaseException):
    """Unwinds the workflow's function when a step has to wait."""


class Workflow[M, R](ReplicatedActor[M | GetHistory | GetOutcome | Resume | Done[Job[Any]] | Failed[Job[Any]]]):
    """A replicated actor that accepts messages of type `M`, and ends with a result of type `R`.

    Subclass it, define `run`, and call `declare` in your setup function. The first message starts an instance.
    """

    keep_for: ClassVar[timedelta | None] = None
    """How long an instance is kept after it has ended. `None` keeps it forever."""

    def __init__(self) -> None:
        self.history = Table[int, Step]()  # By position. Only the last step can be unfinished.
        # By step position and job index. A row for each job keeps transactions small, however large the step.
        self.outcomes = Table[tuple[int, int], Outcome]()
        self.inbox = Table[int, tuple[float, object]]()  # Arrival times and messages, oldest first.
        self.groups = Table[int, list[Job[Any]]]()  # Jobs yet to be enqueued, by the index of the first.
        self.running = Table[str, int]()  # The index of each enqueued job, by job id.
        self.timer: Timer | None = None
        self.outcome: Outcome | None = None
        self.delete_at: float | None = None

    @staticmethod
    @abstractmethod
    async def run(flow: "Flow") -> R:
        """Take the workflow's steps, and return its result or raise an `ApplicationError`.

        This function is replayed many times. Given the same outcomes, it must take the same steps.

        Args:
            flow: The object whose methods take the steps.
        """

    @classmethod
    def declare(cls, system: "DistributedActorSystem", name: str) -> None:
        """Declare this workflow as an actor type. Call this on every member, instead of `replicate`.

        Args:
            system: The member's actor system, before it starts.
            name: The name of the actor type, such as "trip" for the instance "trip/42".
        """
        system.register_type(Step)
        system.register_type(Outcome)
        system.replicate(name, cls)

    @classmethod
    async def result_of(cls, ref: ReplicatedRef[Any]) -> R:
        """Wait for the instance `ref` to end, and return its result.

        Raises:
            WorkflowNotFoundError: The instance has not been started, or has been deleted.
            ApplicationError: `run` raised this error.
        """
        async with aclosing(ref.observe(GetOutcome())) as outcomes:
            outcome = await anext(outcome async for outcome in outcomes if outcome is not None)
        return cast(R, outcome.unwrap())

    async def receive(self, msg: object, ctx: ReplicatedContext[Any]) -> None:
        match msg:
            case GetHistory():
                ctx.reply(list(self.history.values()), to=msg)
            case GetOutcome():
                if ctx.is_new:
                    raise WorkflowNotFoundError(f"{ctx.key!r} has not been started, or has been deleted")
                ctx.reply(self.outcome, to=msg)
            case Resume() | Done() | Failed() if ctx.is_new:
                ctx.stop()  # A retried dead letter must not bring a deleted instance back.
            case Resume():
                await self._resume(ctx)
            case Done():
                self._finish_job(msg.id, Outcome(msg.result), ctx)
            case Failed():
                failure = Outcome(error=msg.error, job_id=msg.id, may_have_acted=msg.may_have_acted)
                self._finish_job(msg.id, failure, ctx)
            case _:
                self._accept(msg, ctx)

    def _accept(self, msg: object, ctx: ReplicatedContext[Any]) -> None:
        if self.outcome is not None:
            raise WorkflowEndedError(f"{ctx.key!r} has ended, and accepts no {type(msg).__name__}")
        self.inbox[_last_key(self.inbox) + 1] = (ctx.time, msg)
        ctx.send_after(0, Resume())

    def _finish_job(self, job_id: str, outcome: Outcome, ctx: ReplicatedContext[Any]) -> None:
        index = self.running.pop(job_id, None)
        if index is None:
            return  # The job already has an outcome, which must not change: the function may have used it.
        position = _last_key(self.history)
        self.outcomes[position, index] = outcome
        step = self.history[position]
        if outcome.error is not None and step.error is None:
            step.error = str(outcome.error) or repr(outcome.error)
        if not self.running and not self.groups:
            step.ended_at = ctx.time
            ctx.send_after(0, Resume())

    async def _resume(self, ctx: ReplicatedContext[Any]) -> None:
        if self.outcome is not None:
            if self.delete_at is not None and ctx.time >= self.delete_at:
                ctx.stop()
            return
        if not self.running and not self.groups:
            with suppress(_Suspended):
                self.outcome = await Flow(self, ctx)._replay()  # pyright: ignore[reportPrivateUsage] (hidden from applications)
        if self.groups:
            self._enqueue_group(ctx)
        if self.outcome is not None and self.keep_for is not None:
            self.delete_at = ctx.time + self.keep_for.total_seconds()
            ctx.send_after(self.keep_for, Resume())

    def _enqueue_group(self, ctx: ReplicatedContext[Any]) -> None:
        first_index = next(iter(self.groups))
        jobs = self.groups.pop(first_index)
        for index, job in enumerate(jobs, first_index):
            handle = ctx.enqueue(job)
            self.running[handle.id] = index
        if self.groups:
            ctx.send_after(0, Resume())


class Flow:
    """The steps that a workflow can take. Each step needs a name that is unique within its instance.

    Attributes:
        key: The instance's key, such as "42" for "trip/42".
    """

    def __init__(self, actor: Workflow[Any, Any], ctx: ReplicatedContext[Any]) -> None:
        self.key = ctx.key
        self._actor = actor
        self._ctx = ctx
        self._position = 0  # The position of the current step, or of the next one between steps.
        self._names: set[str] = set()  # The steps that this replay has reached.
        self._interruption: BaseException | None = None

    async def job[R](self, name: str, job: Job[R]) -> R:
        """Run a job, and return its result.

        Args:
            name: The name of the step.
            job: The job to enqueue.

        Raises:
            JobFailedError: The job has failed permanently.
        """
        results: list[R] = self._run_jobs(name, "job", [job])
        return results[0]

    async def jobs[R](self, name: str, jobs: Iterable[Job[R]]) -> list[R]:
        """Run jobs concurrently, wait for all of them, and return their results in the order of `jobs`.

        Args:
            name: The name of the step.
            jobs: The jobs to enqueue.

        Raises:
            JobFailedError: At least one job has failed permanently.
        """
        return self._run_jobs(name, "jobs", list(jobs))

    @overload
    async def receive[T](self, name: str, kind: type[T]) -> T: ...
    @overload
    async def receive[T](self, name: str, kind: type[T], timeout: timedelta) -> T | None: ...
    async def receive[T](self, name: str, kind: type[T], timeout: timedelta | None = None) -> T | None:
        """Take the oldest message of the class `kind`, which may have arrived before this step.

        Args:
            name: The name of the step.
            kind: The class of the message, or one of its base classes.
            timeout: How long to wait from the start of the step. By default, wait indefinitely.

        Returns:
            The message, or `None` if none arrived within `timeout`.
        """
        with self._step(name, "receive", timeout) as step:
            if step.ended_at is None:
                self._end(step, self._take_message(step, kind))
            outcome = self._actor.outcomes[self._position, 0]
        return cast(T | None, outcome.unwrap())

    async def sleep(self, name: str, delay: timedelta) -> None:
        """Wait for some time. Messages that arrive meanwhile are kept for later steps.

        Args:
            name: The name of the step.
            delay: How long to wait from the start of the step.
        """
        with self._step(name, "sleep", delay) as step:
            if step.ended_at is None:
                self._wait_for_deadline(step)
                self._end(step, Outcome())

    async def once[R](self, name: str, action: Callable[[ReplicatedContext[Never]], Awaitable[R]]) -> R:
        """Await `action(ctx)` in the current transaction, and store its result or its `ApplicationError`.

        Use this step to ask other replicated actors, read the clock or draw a random number. The action must
        have no effect outside the transaction, which may be rolled back and run again. Use a job for those.

        Args:
            name: The name of the step.
            action: An async function that takes the context of the instance's actor.

        Raises:
            ApplicationError: The action raised this error. Its asks, messages, timers and jobs are rolled back.
        """

        async def run_atomically(ctx: ReplicatedContext[Never]) -> R:
            with running("a workflow's step").savepoint():
                return await action(ctx)

        with self._step(name, "once") as step:
            if step.ended_at is None:
                self._end(step, await _outcome_of(run_atomically, self._ctx))
            outcome = self._actor.outcomes[self._position, 0]
        return cast(R, outcome.unwrap())

    def has_started(self, name: str) -> bool:
        """Return whether this instance took a step here or earlier. Use it to remove a step in a deploy.

        Args:
            name: The name of the step.
        """
        stored = self._actor.history.get(self._position)
        return name in self._names or (stored is not None and stored.name == name)

    def has_missed(self, name: str) -> bool:
        """Return whether this instance passed this point without a step. Use it to add a step in a deploy.

        Args:
            name: The name of the step.
        """
        return self._position in self._actor.history and not self.has_started(name)

    async def _replay(self) -> Outcome:
        """Run the workflow's function until it ends or is suspended. Only `Workflow` calls this method."""
        try:
            outcome = await _outcome_of(self._actor.run, self)
        finally:
            # The function may have caught the interruption, or replaced it with an error in a `finally` block.
            if self._interruption is not None:
                raise self._interruption
        if self._position in self._actor.history:
            raise self._mismatch("ends")
        return outcome

    @contextmanager
    def _step(self, name: str, kind: str, timeout: timedelta | None = None) -> Generator[Step]:
        """Enter a step. An exception from inside ends the replay, even if the function catches it."""
        if self._interruption is not None:
            raise self._interruption
        try:
            yield self._load_or_start(name, kind, timeout)
        except BaseException as error:
            self._interruption = error
            raise
        self._position += 1

    def _load_or_start(self, name: str, kind: str, timeout: timedelta | None) -> Step:
        if name in self._names:
            raise ValueError(f"the step name {name!r} is used twice; in a loop, name each step after its item")
        if len(self._names) > self._position:
            raise RuntimeError(f"the step {name!r} starts inside another step; take one step at a time")
        if not isinstance(cast(object, timeout), timedelta | None):
            raise TypeError(f"the step {name!r} got the duration {timeout!r}; pass a `datetime.timedelta`")
        self._names.add(name)
        step = self._actor.history.get(self._position)
        if step is None:
            step = Step(name, kind, started_at=self._ctx.time)
            self._actor.history[self._position] = step
            if timeout is not None:
                step.deadline = self._ctx.time + timeout.total_seconds()
                self._actor.timer = self._ctx.send_after(timeout, Resume())
        elif step.name != name or step.kind != kind:
            raise self._mismatch(f"reaches the step {name!r} ({kind})")
        return step

    def _mismatch(self, action: str) -> RuntimeError:
        stored = self._actor.history[self._position]
        return RuntimeError(
            f"the code {action} where the history has the step {stored.name!r} ({stored.kind}). "
            "Deploy code that matches the history, then retry this dead letter. "
            "Guard an added step with `has_missed`, and a removed one with `has_started`"
        )

    def _end(self, step: Step, outcome: Outcome) -> None:
        self._actor.outcomes[self._position, 0] = outcome
        step.ended_at = self._ctx.time
        if outcome.error is not None:
            step.error = str(outcome.error) or repr(outcome.error)
        if self._actor.timer is not None:
            self._actor.timer.cancel()
            self._actor.timer = None

    def _wait_for_deadline(self, step: Step) -> None:
        if step.deadline is None or self._ctx.time < step.deadline:
            raise _Suspended

    def _take_message(self, step: Step, kind: type[object]) -> Outcome:
        for number, (arrived_at, msg) in self._actor.inbox.items():
            # Going by the arrival time gives the same outcome however long the instance was stuck.
            is_in_time = step.deadline is None or arrived_at <= step.deadline
            if is_in_time and isinstance(msg, kind):
                del self._actor.inbox[number]
                return Outcome(msg)
        self._wait_for_deadline(step)
        return Outcome(None)

    def _run_jobs(self, name: str, kind: str, jobs: list[Job[Any]]) -> list[Any]:
        with self._step(name, kind) as step:
            # The function is not replayed while jobs are unfinished, so a step that has not ended is new.
            if step.ended_at is None:
                # Storing every job now keeps a deploy from changing the list between two groups.
                # They are copied because a `finally` block may change them before they are saved.
                for number, group in enumerate(batched(jobs, GROUP_SIZE)):
                    self._actor.groups[number * GROUP_SIZE] = deepcopy(list(group))
                if self._actor.groups:
                    raise _Suspended
                step.ended_at = self._ctx.time
            rows = self._actor.outcomes.range((self._position, 0), (self._position + 1, 0))
            outcomes = [outcome for _, outcome in rows]
        for outcome in outcomes:
            if outcome.error is not None:
                may_have_acted = any(each.error is None or each.may_have_acted for each in outcomes)
                raise JobFailedError(name, outcome.job_id, deepcopy(outcome.error), may_have_acted)
        return [outcome.unwrap() for outcome in outcomes]


async def _outcome_of[T](function: Callable[[T], Awaitable[object]], argument: T) -> Outcome:
    """Await a function and copy its result or error, which the application may still hold and change."""
    try:
        value = await function(argument)
    except JobFailedError as error:
        return Outcome(error=deepcopy(error), job_id=error.job_id, may_have_acted=error.may_have_acted)
    except ApplicationError as error:
        return Outcome(error=deepcopy(error))
    return Outcome(deepcopy(value))


def _last_key(table: Table[int, Any]) -> int:
    """Return the table's highest key, or -1 if it is empty."""
    return next(reversed(table), -1)
