"""The steps of which scripts are made. A `target` is the name of an actor, and durations are in time units."""

import asyncio
from dataclasses import dataclass
from typing import Any, Final, Literal, cast

from casty import ActorRef, ApplicationError, CastyError, MailboxFullError
from tests.simulation.remote_refs.application import (
    REQUEST_CONTEXT,
    BurstMessage,
    Handler,
    HandlerFailure,
    Interpreter,
    OrderMarker,
    OrderRecorder,
    RunScript,
    Script,
    Step,
)
from tests.simulation.remote_refs.history import Key
from tests.simulation.remote_refs.values import ERRORS, Box, describe

SETTLE_TIME: Final = 0.1
"""Long enough for the messages in flight to arrive."""
BURST_SENDS: Final = 8
BEFORE_REPLY: Final = "sent before the reply"
AFTER_REPLY: Final = "sent after the reply"

# ---------------------------------------------------------------------------------------- calls to other actors


@dataclass(frozen=True)
class Send(Step):
    target: str
    script: Script

    async def run(self, handler: Handler) -> None:
        await handler.refs[self.target].send(handler.message(self.script))


@dataclass(frozen=True)
class Ask(Step):
    target: str
    script: Script
    timeout: float

    async def run(self, handler: Handler) -> object:
        reply = await handler.ask(self.target, self.script, self.timeout)
        for step in self.script.steps:
            if isinstance(step, MarkBeforeReply):
                await handler.refs[step.recorder].send(OrderMarker(self.script.id, AFTER_REPLY))
        return reply


@dataclass(frozen=True)
class AskConcurrently(Step):
    target: str
    scripts: tuple[Script, ...]
    timeout: float

    async def run(self, handler: Handler) -> object:
        asks = [handler.ask(self.target, script, self.timeout) for script in self.scripts]
        return await asyncio.gather(*asks, return_exceptions=True)


@dataclass(frozen=True)
class AskAndCancel(Step):
    """Keep the target busy, ask it without a timeout, and cancel the call if it takes longer than `delay`."""

    target: str
    busy_script: Script
    script: Script
    delay: float

    async def run(self, handler: Handler) -> object:
        await handler.refs[self.target].send(handler.message(self.busy_script))
        try:
            async with asyncio.timeout(handler.seconds(self.delay)):
                return await handler.ask(self.target, self.script, None)
        except TimeoutError:
            handler.actor.history.canceled_scripts.add(self.script.id)
            raise


@dataclass(frozen=True)
class Forward(Step):
    """Ask, and pass the reply or the error on to this handler's own caller."""

    target: str
    script: Script
    timeout: float

    async def run(self, handler: Handler) -> None:
        try:
            reply = await handler.ask(self.target, self.script, self.timeout)
        except (CastyError, ApplicationError) as error:
            raise HandlerFailure(error) from None
        handler.ctx.reply(reply)


@dataclass(frozen=True)
class UseChild(Step):
    """Ask the target to spawn a child, and then watch and ask that child."""

    target: str
    spawning_script: Script
    child_script: Script
    timeout: float

    async def run(self, handler: Handler) -> object:
        spawned = await handler.ask(self.target, self.spawning_script, self.timeout)
        child = cast("ActorRef[RunScript]", spawned)
        handler.ctx.watch(child)
        reply = await child.ask(handler.message(self.child_script))
        await handler.sleep(SETTLE_TIME)
        return child.name, reply


@dataclass(frozen=True)
class AwaitTermination(Step):
    target: str
    timeout: float

    async def run(self, handler: Handler) -> object:
        await handler.sleep(SETTLE_TIME)  # as in `Watch`
        async with asyncio.timeout(handler.seconds(self.timeout)):
            event = await handler.refs[self.target].terminated()
        return event.reason


@dataclass(frozen=True)
class Watch(Step):
    target: str

    async def run(self, handler: Handler) -> None:
        # A remote watch begins only when it reaches its node (ACTOR-47). If an earlier message stopped the
        # target in the meantime, the reason would be "unknown" in one run and "stopped" in the other.
        await handler.sleep(SETTLE_TIME)
        handler.ctx.watch(handler.refs[self.target])


@dataclass(frozen=True)
class Unwatch(Step):
    target: str

    async def run(self, handler: Handler) -> None:
        handler.ctx.unwatch(handler.refs[self.target])


@dataclass(frozen=True)
class Lookup(Step):
    """Look up a name, which may be unknown or invalid, or belong to an actor of another class."""

    name: str
    expected_class: Literal["any", "right", "wrong"]

    async def run(self, handler: Handler) -> object:
        classes: dict[str, Any] = {"any": None, "right": Interpreter, "wrong": OrderRecorder}
        await handler.sleep(SETTLE_TIME)
        async with handler.lasting(SETTLE_TIME):
            try:
                found = await handler.ctx.system.lookup(self.name, classes[self.expected_class], timeout=0.02)
            except (TypeError, ValueError) as error:
                return error
        return found == handler.refs[self.name]


@dataclass(frozen=True)
class Burst(Step):
    """Send more messages than the mailbox of a `SlowConsumer` holds."""

    id: int
    consumer: str
    ends_with_ask: bool

    async def run(self, handler: Handler) -> None:
        consumer = handler.refs[self.consumer]
        async with handler.lasting(3 * SETTLE_TIME):
            for number in range(BURST_SENDS):
                await consumer.send(BurstMessage(self.id, number))
            if self.ends_with_ask:
                try:
                    outcome: object = await consumer.ask(BurstMessage(self.id, BURST_SENDS))
                except MailboxFullError as error:
                    outcome = error
                handler.actor.history.record(Key("burst reply", self.id), describe(outcome))


@dataclass(frozen=True)
class Stop(Step):
    """Stop an actor of the same node."""

    target: str

    async def run(self, handler: Handler) -> None:
        await handler.ctx.system.stop(handler.refs[self.target], timeout=handler.seconds(20))


@dataclass(frozen=True)
class MarkBeforeReply(Step):
    """Send a marker to an `OrderRecorder` on the caller's node. `Ask` sends another once it has the reply."""

    recorder: str

    async def run(self, handler: Handler) -> None:
        await handler.refs[self.recorder].send(OrderMarker(handler.script_id, BEFORE_REPLY))


# --------------------------------------------------------------------------------------- steps within one actor


@dataclass(frozen=True)
class Sleep(Step):
    duration: float

    async def run(self, handler: Handler) -> None:
        await handler.sleep(self.duration)


@dataclass(frozen=True)
class ObserveValue(Step):
    """Record a value as it arrived in the script."""

    value: Any

    async def run(self, handler: Handler) -> object:
        return self.value


@dataclass(frozen=True)
class SetContext(Step):
    value: Any

    async def run(self, handler: Handler) -> None:
        REQUEST_CONTEXT.set(self.value)


@dataclass(frozen=True)
class CompareRefs(Step):
    target: str

    async def run(self, handler: Handler) -> object:
        ref = handler.refs[self.target]
        own_ref = handler.ctx.self_ref
        return ref == own_ref, ref in {own_ref}, ref.name, ref.address


@dataclass(frozen=True)
class StartTimer(Step):
    delay: float
    script: Script

    async def run(self, handler: Handler) -> None:
        handler.ctx.send_after(handler.seconds(self.delay), handler.message(self.script))


@dataclass(frozen=True)
class AnswerDeferred(Step):
    """Reply to the asks that `Defer` has left unanswered."""

    async def run(self, handler: Handler) -> None:
        while handler.actor.unanswered:
            handler.actor.unanswered.pop().reply("deferred")


# -------------------------------------------------------------------------------------- steps that end a script


@dataclass(frozen=True)
class Reply(Step):
    value: Any

    async def run(self, handler: Handler) -> None:
        handler.ctx.reply(self.value)


@dataclass(frozen=True)
class ReplyLater(Step):
    delay: float
    value: Any

    async def run(self, handler: Handler) -> None:
        asyncio.get_running_loop().call_later(handler.seconds(self.delay), handler.ctx.reply, self.value)


@dataclass(frozen=True)
class ReplyWithRefs(Step):
    """Reply with refs in positions where they must be hashed."""

    async def run(self, handler: Handler) -> None:
        names = {ref: name for name, ref in handler.refs.items()}
        handler.ctx.reply([handler.ctx.self_ref, names, {Box(handler.refs["a"])}])


@dataclass(frozen=True)
class ReplyWithChild(Step):
    async def run(self, handler: Handler) -> None:
        actor = handler.actor
        child = await handler.ctx.spawn(Interpreter, actor.environment, f"child of {actor.name}")
        handler.ctx.reply(child)


@dataclass(frozen=True)
class Defer(Step):
    async def run(self, handler: Handler) -> None:
        handler.actor.unanswered.append(handler.ctx)


@dataclass(frozen=True)
class Fail(Step):
    """Raise the exception that has the name `error` in `ERRORS`."""

    error: str
    value: Any

    async def run(self, handler: Handler) -> None:
        raise HandlerFailure(ERRORS[self.error](self.value))


@dataclass(frozen=True)
class StopSelf(Step):
    async def run(self, handler: Handler) -> None:
        handler.ctx.stop()
