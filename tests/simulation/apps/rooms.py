"""`Room`, a distributed actor, and the model that checks its instances and calls (ACTOR-109 to ACTOR-116)."""

import asyncio
import math
from collections import defaultdict
from dataclasses import dataclass
from typing import TYPE_CHECKING

from casty import Actor, ActorRef, CastyError, Context, ReplicatedActor, ReplicatedContext, Request
from casty.testing.sim.process import Host
from casty.types import DeadLetter, Lease

if TYPE_CHECKING:
    from tests.simulation.apps.node import Node
    from tests.simulation.apps.world import World

NAME = "room"
CHECKPOINT = "room-checkpoint"
KEYS = ("attic", "cellar", "hall", "kitchen", "library", "porch")
"""The keys that the workload calls all the time."""
FLAKY = "flaky"
"""The key of the room whose `on_start` fails half of the time."""

HOOK_SECONDS = (0.0, 0.0, 0.05, 0.3)
"""The possible durations of `on_start` and `on_stop`."""
STOP_TIMEOUT = 5.0
REMINDER_SECONDS = 0.03
"""The delay of the timer that a room sets during a long visit."""
RESUME_SECONDS = 0.01
"""How long a process that was frozen may keep running handlers before it notices that its lease has ended."""


class RoomError(Exception):
    """The exception with which a room fails on purpose."""


@dataclass(frozen=True)
class Receipt:
    """The reply to a `Visit`."""

    number: int
    ref: ActorRef[Visit | Reminder] | None
    """The ref that the `Visit` carried, which has now been to the room's host and back."""


@dataclass(frozen=True)
class Visit(Request[Receipt]):
    """A message that keeps a `Room` actor busy for `seconds`, after which it replies, stops or raises."""

    number: int
    """The position of the call in `Rooms.calls`."""
    act: str
    """What the room does afterward: "stay", "stop" or "fail"."""
    seconds: float
    ref: ActorRef[Visit | Reminder] | None


@dataclass(frozen=True)
class Reminder:
    """A message that only the numbered instance of a `Room` actor may receive, and not its successor.

    It is sent by that instance's timer, or through its `self_ref`.
    """

    instance: int


@dataclass(eq=False)
class Instance:
    """The model's record of one run of a `Room` actor on a node, from its start until it stops."""

    number: int
    key: str
    node: Node
    lease: Lease
    self_ref: ActorRef[Visit | Reminder] | None = None
    ended_at: float = math.inf
    """When `on_stop` ended, `on_start` failed, or the process was killed."""
    is_saved: bool = False
    """Whether the cluster has committed the write to `Checkpoint` that `on_stop` makes."""

    @property
    def is_running(self) -> bool:
        return self.ended_at == math.inf

    def __str__(self) -> str:
        return f"instance {self.number} of {self.key} on {self.node.name} with token {self.lease.token}"


@dataclass(eq=False)
class Call:
    """The record of one `ask` or `send` to a `Room` actor, and of its outcome."""

    number: int
    kind: str
    key: str
    node: Node
    began: float
    handler: Instance | None = None
    failure: str | None = None
    """The error or dead letter that reported the call, if any."""
    is_refused: bool = False
    """Whether the error or dead letter promised that the message is never handled."""
    is_abandoned: bool = False
    """Whether the outcome may stay unknown, because the caller was cancelled, or it or the host crashed."""

    def __str__(self) -> str:
        return f"{self.kind} {self.number} from {self.node.name} to {self.key} at {self.began:.4f}"


class Checkpoint(ReplicatedActor[int]):
    """A replicated actor that keeps the highest number sent to it. A stopping `Room` sends its lease's token.

    That write shows that `on_stop` can still reach a leader and a quorum.
    """

    def __init__(self) -> None:
        self.token = 0

    async def receive(self, msg: int, ctx: ReplicatedContext[int]) -> None:
        self.token = max(self.token, msg)
        ctx.reply(None)


class Room(Actor[Visit | Reminder]):
    """A distributed actor that reports its life cycle and its messages to the model."""

    stop_timeout = STOP_TIMEOUT

    def __init__(self, node: Node, key: str, lease: Lease) -> None:
        self._rooms = node.world.rooms
        self._random = node.process.random
        self._instance = self._rooms.record_start(node, key, lease)

    async def on_start(self) -> None:
        self._instance.self_ref = self.context.self_ref
        try:
            await self._run_hook()
            if self._instance.key == FLAKY and self._random.random() < 0.5:
                raise RoomError("the room does not open")
        except BaseException:
            self._rooms.record_end(self._instance)
            raise

    async def receive(self, msg: Visit | Reminder, ctx: Context[Visit | Reminder]) -> None:
        if isinstance(msg, Reminder):
            self._rooms.record_reminder(self._instance, msg)
            return
        self._rooms.record_handling(self._instance, self._rooms.calls[msg.number])
        if msg.seconds:
            # The timer fires during a long visit, so that its message is queued when the instance ends.
            ctx.send_after(REMINDER_SECONDS, Reminder(self._instance.number))
            await asyncio.sleep(msg.seconds)
        if msg.act == "fail":
            raise RoomError("the room was told to fail")
        ctx.reply(Receipt(msg.number, msg.ref))
        if msg.act == "stop":
            ctx.stop()

    async def on_stop(self) -> None:
        must_save = self._rooms.is_graceful
        try:
            await self._run_hook()
            if must_save and self._instance.lease.is_held:
                await self.context.system.ref(CHECKPOINT, Checkpoint).ask(self._instance.lease.token)
                self._instance.is_saved = True
        finally:
            self._rooms.record_end(self._instance)
            if must_save:
                self._rooms.check_saved(self._instance)

    async def _run_hook(self) -> None:
        """Spend a random time in `on_start` or `on_stop`."""
        if seconds := self._random.choice(HOOK_SECONDS):
            await asyncio.sleep(seconds)


class Rooms:
    """The model of all `Room` actors' instances and calls, which reports a violation as soon as it happens."""

    def __init__(self, world: World) -> None:
        self.hosts: list[Host] = []
        """The machines whose nodes call `distribute` when they start."""
        self.calls: list[Call] = []
        self.instances: dict[str, list[Instance]] = defaultdict(list)
        """The instances of each key, in the order in which they started."""
        self.graceful_since = math.inf
        """Since when the cluster has seen nothing but graceful moves, during which no call may fail."""
        self.is_stopping_all = False
        """Whether all nodes are shutting down gracefully. New calls may fail, but accepted work must finish."""
        self._world = world
        self._pending: list[Call] = []
        """The calls that had no outcome when `without_outcome` last looked, and all later ones."""
        self._last_handled: dict[tuple[Node, str], Call] = {}
        self._undone_above = math.inf
        """The highest fencing token that the latest restore from a backup kept."""
        self._undone_until = 0.0
        """The time until which a host may still hold a lease of the cluster that the restore replaced."""
        self._first_comparable: dict[str, int] = {}
        """For each key, the first instance whose token is comparable, after tokens have restarted."""
        self._tokens_have_restarted = False

    @property
    def is_graceful(self) -> bool:
        """Whether nodes only start and stop gracefully at present, so no message or final save may be lost."""
        return self.graceful_since < math.inf or self.is_stopping_all

    def running(self, key: str) -> Instance | None:
        """Return the latest instance of the `Room` actor `key`, or None if it has ended or there is none."""
        return next((each for each in self.instances[key][-1:] if each.is_running), None)

    def running_on(self, host: Host) -> list[Instance]:
        """Return the instances that are running on a machine."""
        instances = (each for of_key in self.instances.values() for each in of_key)
        return [each for each in instances if each.is_running and each.node.host is host]

    # ------------------------------------------------------------------------------------------------ instances

    def record_start(self, node: Node, key: str, lease: Lease) -> Instance:
        """Record and return a new instance of the `Room` actor `key` (ACTOR-109, ACTOR-110).

        Check that it holds the lease that entitles it to run, and that no other running instance does. The
        lease's fencing token must never fall, and must rise when the actor moves to another node.
        """
        world = self._world
        earlier = self.instances[key]
        new = Instance(len(earlier), key, node, lease)
        world.note(f"{new} starts", node.host)
        world.counts["rooms started"] += 1
        if not lease.is_held:
            world.violate("a room starts only under a lease", str(new))
        for old in earlier:
            if old.is_running and old.lease.is_held and not self._spans_restore(old, new):
                world.violate("a room has one instance", f"{new} starts while {old} is running")
        if self._tokens_have_restarted and world.clock.now < self._undone_until:
            self._first_comparable[key] = new.number + 1
        for old in earlier[self._first_comparable.get(key, 0) :]:
            has_moved = old.node is not node
            min_token = old.lease.token + 1 if has_moved else old.lease.token
            if lease.token < min_token and not self._spans_restore(old, new):
                world.violate("a room's token rises when it moves", f"{new} follows {old}")
        if earlier and earlier[-1].node is not node:
            world.counts["rooms moved"] += 1
        earlier.append(new)
        return new

    def record_end(self, instance: Instance) -> None:
        if instance.is_running and not instance.node.process.is_over:
            instance.ended_at = self._world.clock.now
            self._world.note(f"{instance} has ended", instance.node.host)

    def check_saved(self, instance: Instance) -> None:
        """Check that a stopped `Room` instance has saved its state, unless faults are possible (ACTOR-112)."""
        if instance.is_saved:
            self._world.counts["rooms saved"] += 1
        elif self.is_graceful and not instance.node.process.is_over:
            self._world.violate("graceful operations lose no save", str(instance))

    def record_crash(self, node: Node) -> None:
        """Record that a node has crashed (ACTOR-114).

        Its `Room` actors have ended, and pending calls from the node or to those actors may be lost.
        """
        for instance in self.running_on(node.host):
            instance.ended_at = self._world.clock.now
        for call in self._pending:
            hosted = (each for each in self.instances[call.key] if each.node is node)
            if call.node is node or any(each.ended_at >= call.began for each in hosted):
                call.is_abandoned = True

    def record_restore(self, last_token: int, duration: float, *, restarts_tokens: bool) -> None:
        """Relax the checks after a restore from a backup, which makes the cluster forget recent leases.

        Instances whose fencing tokens exceed `last_token` may overlap for the next `duration` seconds. With
        `restarts_tokens`, tokens are counted afresh, so new ones are not compared with earlier ones.
        """
        self._undone_above = last_token
        self._undone_until = self._world.clock.now + duration
        self._tokens_have_restarted = restarts_tokens
        if restarts_tokens:
            self._first_comparable = {key: len(instances) for key, instances in self.instances.items()}

    def _spans_restore(self, one: Instance, other: Instance) -> bool:
        """Return whether two instances of one `Room` actor are excused for running at the same time.

        They are if they run on different nodes, and a recent restore from a backup knew neither one's lease.
        """
        is_recent = self._world.clock.now < self._undone_until
        is_undone = min(one.lease.token, other.lease.token) > self._undone_above
        return is_recent and is_undone and one.node is not other.node

    # ------------------------------------------------------------------------------------------------- messages

    def begin(self, node: Node, kind: str, key: str) -> Call:
        """Record and return a call that a node is about to make to a room. `kind` is "ask" or "send"."""
        call = Call(len(self.calls), kind, key, node, self._world.clock.now)
        self.calls.append(call)
        self._pending.append(call)
        return call

    def record_handling(self, instance: Instance, call: Call) -> None:
        """Record that `instance` handles the message of `call`, and check that it may (ACTOR-111).

        A message must be handled at most once, in its sender's order, by a running instance of the right actor,
        and never after it was reported as refused.
        """
        world = self._world
        world.counts["room messages handled"] += 1
        evidence = f"{instance} handles {call}"
        if call.key != instance.key:
            world.violate("a message reaches its own room", evidence)
        if call.handler is not None:
            world.violate("a room's message is handled at most once", f"{evidence}, as did {call.handler}")
        if call.is_refused:
            world.violate("a refused message is not handled", f"{evidence}, after {call.failure}")
        if not instance.is_running:
            world.violate("an instance that has ended handles nothing", evidence)
        call.handler = instance
        if not instance.lease.is_held:
            if not instance.node.process.paused_since(world.clock.now - RESUME_SECONDS):
                world.violate("only a frozen room outlives its lease", evidence)
            return  # its successor may be far ahead
        last = self._last_handled.get((call.node, call.key))
        if last is not None and last.number > call.number:
            assert last.handler is not None
            if not self._spans_restore(last.handler, instance):
                world.violate("a room handles a node's calls in order", f"{evidence}, after {last}")
        else:
            self._last_handled[call.node, call.key] = call

    def record_reminder(self, instance: Instance, reminder: Reminder) -> None:
        """Check that a message from a timer or `self_ref` reached the instance that it was meant for.

        A later instance of the same room must never get it (ACTOR-113, ACTOR-116).
        """
        if reminder.instance != instance.number:
            self._world.violate("a message for one instance stays with it", f"{instance} got {reminder}")

    def record_error(self, call: Call, error: CastyError, *, is_expected: bool) -> None:
        self._world.counts[f"room {call.kind}: {type(error).__name__}, effect {error.effect}"] += 1
        self._record_failure(call, repr(error), is_refused=error.effect == "no", is_expected=is_expected)

    def record_dead_letter(self, letter: DeadLetter) -> None:
        if isinstance(letter.message, Visit):
            self._world.counts[f"room dead letters, may be handled: {letter.may_be_handled}"] += 1
            call = self.calls[letter.message.number]
            if call.kind != "send":
                self._world.violate("only a send becomes a dead letter", f"{call}: {letter}")
            # Only a host's dead letter names a node. A host has confirmed the send, so it must handle it.
            if self.is_stopping_all and letter.node_id is not None and call.key != FLAKY:
                self._world.violate("graceful operations lose no send", f"{call}: {letter}")
            self._record_failure(call, repr(letter), is_refused=not letter.may_be_handled, is_expected=False)

    def _record_failure(self, call: Call, failure: str, *, is_refused: bool, is_expected: bool) -> None:
        """Record a call's failure, and check that it is allowed (ACTOR-112).

        `is_refused` means that the error promised no effect, so the message must not have been handled. While
        hosts only join and leave gracefully, a call may fail only if `is_expected`, or if its room is `FLAKY`.
        """
        call.failure = failure
        call.is_refused |= is_refused
        if is_refused and call.handler is not None:
            self._world.violate("a refused message is not handled", f"{call.handler} handled {call}: {failure}")
        if call.began >= self.graceful_since and call.key != FLAKY and not is_expected:
            self._world.violate("graceful moves and stops fail no call", f"{call}: {failure}")

    def without_outcome(self, count: int) -> list[Call]:
        """Return those of the first `count` calls to `Room` actors that still have no outcome.

        A call has an outcome once it has been handled, has failed, was cancelled, or may have been lost in a
        crash.
        """
        self._pending = [
            call for call in self._pending if not (call.handler or call.failure or call.is_abandoned)
        ]
        return [call for call in self._pending if call.number < count]
