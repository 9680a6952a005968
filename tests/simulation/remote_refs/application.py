"""The actors that run a program, and their messages."""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any, Final

from casty import Actor, ActorRef, ApplicationError, CastyError, Context, Mailbox, Request, Terminated
from tests.simulation.remote_refs.history import History, Key
from tests.simulation.remote_refs.values import describe

REQUEST_CONTEXT: Final = ContextVar[object]("request")


@dataclass(frozen=True)
class Environment:
    """What all actors of one run share."""

    history: History
    time_unit: float
    """The seconds in one time unit. Programs give all their durations in time units."""
    propagates_context: bool


class Step(ABC):
    """One action of a script."""

    @abstractmethod
    async def run(self, handler: Handler) -> object:
        """Perform the action, and return what the actor observes."""


class HandlerFailure(Exception):
    """Raised by a step to make `receive` raise `error`. Any other error becomes the step's outcome."""

    def __init__(self, error: BaseException) -> None:
        super().__init__(error)
        self.error = error


@dataclass(frozen=True)
class Script:
    id: int
    steps: tuple[Step, ...]
    is_ordered: bool = True
    """False if the script races with those from the actor's one regular sender, as a timer's does."""


@dataclass(frozen=True)
class RunScript(Request[Any]):
    script: Script
    refs: dict[str, ActorRef[Any]]
    """All named actors. The refs travel in every message, so that each node uses refs that it has decoded."""


@dataclass(frozen=True)
class OrderMarker:
    script_id: int
    text: str


@dataclass(frozen=True)
class BurstMessage:
    burst_id: int
    number: int


class Interpreter(Actor[RunScript]):
    """Runs the steps of each script that it receives, and records their outcomes."""

    def __init__(self, environment: Environment, name: str) -> None:
        self.environment = environment
        self.history = environment.history
        self.name = name
        self.unanswered: list[Context[RunScript]] = []
        self.recent_hooks: list[Key] = []
        """The calls of `on_terminated` since this actor was last idle."""
        self.busy_until = 0.0

    async def on_start(self) -> None:
        self.history.record(Key("hooks", actor=self.name), "on_start")

    async def on_stop(self) -> None:
        self.history.record(Key("hooks", actor=self.name), "on_stop")
        now = asyncio.get_running_loop().time() / self.environment.time_unit
        self.history.stop_times.setdefault(self.name, []).append(now)
        if asyncio.get_running_loop().time() == self.busy_until:
            self.history.last_hooks += self.recent_hooks

    async def on_terminated(self, event: Terminated) -> None:
        key = Key("terminated", actor=self.name, watched=event.ref.name or "a child")
        self.history.record(key, event.reason)
        self.recent_hooks.append(key)

    async def receive(self, msg: RunScript, ctx: Context[RunScript]) -> None:
        if asyncio.get_running_loop().time() > self.busy_until:
            self.recent_hooks.clear()
        try:
            await self._receive(msg, ctx)
        finally:
            self.busy_until = asyncio.get_running_loop().time()

    async def _receive(self, msg: RunScript, ctx: Context[RunScript]) -> None:
        script = msg.script
        if script.is_ordered:
            self.history.record(Key("order", actor=self.name), str(script.id))
        context = REQUEST_CONTEXT.get("unset") if self.environment.propagates_context else "not propagated"
        self.history.record(Key("context", script.id), describe(context))

        handler = Handler(self, ctx, script.id, msg.refs)
        self.history.running_handlers += 1
        try:
            for number, step in enumerate(script.steps, 1):
                outcome = await self._run_step(step, handler)
                self.history.record(Key("outcome", script.id, number), f"{type(step).__name__}: {outcome}")
        finally:
            self.history.running_handlers -= 1

    async def _run_step(self, step: Step, handler: Handler) -> str:
        try:
            return describe(await step.run(handler))
        except HandlerFailure as failure:
            raise failure.error from None
        except (CastyError, ApplicationError, TimeoutError) as error:
            return describe(error)
        except Exception as error:
            # A broken step would fail in the same way in both runs, and so pass the comparison.
            self.history.unexpected_errors.append(f"{type(step).__name__} raised {error!r}")
            return describe(error)


@dataclass(frozen=True)
class Handler:
    """One call of `Interpreter.receive`, as its steps see it. All durations are in time units."""

    actor: Interpreter
    ctx: Context[RunScript]
    script_id: int
    refs: dict[str, ActorRef[Any]]

    def seconds(self, duration: float) -> float:
        return duration * self.actor.environment.time_unit

    def message(self, script: Script) -> RunScript:
        return RunScript(script, self.refs)

    async def ask(self, target: str, script: Script, timeout: float | None) -> object:
        seconds = None if timeout is None else self.seconds(timeout)
        return await self.refs[target].ask(self.message(script), timeout=seconds)

    async def sleep(self, duration: float) -> None:
        await asyncio.sleep(self.seconds(duration))

    @asynccontextmanager
    async def lasting(self, duration: float) -> AsyncGenerator[None]:
        """Pad a block to `duration`. If it were faster in one run, later timeouts could have other outcomes."""
        loop = asyncio.get_running_loop()
        ends_at = loop.time() + self.seconds(duration)
        try:
            yield
        finally:
            await asyncio.sleep(ends_at - loop.time())


class OrderRecorder(Actor[OrderMarker]):
    """Records the order in which markers arrive on its node."""

    def __init__(self, history: History) -> None:
        self._history = history

    async def receive(self, msg: OrderMarker, ctx: Context[OrderMarker]) -> None:
        self._history.record(Key("reply order", msg.script_id), msg.text)


class SlowConsumer(Actor[BurstMessage]):
    """Records the order of a burst, which overflows its mailbox."""

    mailbox = Mailbox(3)

    def __init__(self, history: History) -> None:
        self._history = history

    async def receive(self, msg: BurstMessage, ctx: Context[BurstMessage]) -> None:
        await asyncio.sleep(0.001)
        self._history.record(Key("burst", msg.burst_id), str(msg.number))
        ctx.reply(None)
