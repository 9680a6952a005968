"""Delivers the messages that replicated actors send to each other, on the leader (spec REPLICA-14).

A channel is the ordered queue from one sender to one receiver. Channels are served round-robin, and a message
that cannot run blocks only its own channel. Job outcomes are unordered, so they never block other messages.
"""

from collections import OrderedDict

from casty.base.sorted_map import end_of
from casty.node.node import Node
from casty.raft_host.members.poison_messages import PoisonDetector
from casty.replicated.execution.executor import Executor
from casty.replicated.execution.telemetry import Telemetry
from casty.replicated.leader.admission import priority_of
from casty.replicated.leader.delivery import Delivery, LateActors, Problem, TimerCheck, TimersDueError
from casty.replicated.leader.mixed_versions import MixedVersions
from casty.replicated.leader.pipeline import Pipeline
from casty.replicated.leader.timers import Timers
from casty.replicated.protocol.job_messages import PREFIX as QUEUES
from casty.replicated.scheduling.scheduler import Kind, Scheduler
from casty.replicated.store import keys as store_keys
from casty.replicated.store.keys import DEAD, OUTBOX, Channel, OutboxMessage
from casty.replicated.store.state_machine import REVISION_BYTES, Writes


class Outbox(Delivery):
    """Delivers outbox messages, taking one from each non-empty channel in turn."""

    def __init__(
        self,
        node: Node,
        pipeline: Pipeline,
        scheduler: Scheduler,
        executor: Executor,
        telemetry: Telemetry,
        poison_detector: PoisonDetector,
        versions: MixedVersions,
        timers: Timers,
    ) -> None:
        super().__init__(node, pipeline, scheduler, executor, telemetry, poison_detector, versions)
        self._timers = timers
        self._late_actors: dict[Channel, LateActors] = {}
        """For each channel whose first message must wait for timers, the actors that have them."""
        self._ready: OrderedDict[Channel, None] = OrderedDict()
        """The channels that may have a message."""
        self._unseen = OUTBOX
        """The store key at which to continue scanning for messages that earlier leaders did not deliver."""
        self._starts: dict[Channel, bytes] = {}
        """Where each channel of job outcomes resumes. Earlier keys are blocked and listed in `problems`."""

    def pending_state_begins(self) -> None:
        super().pending_state_begins()
        self._ready.clear()
        self._late_actors.clear()
        self._starts.clear()
        self._unseen = OUTBOX
        self._scheduler.add(Kind.BACKGROUND, self._find_next)

    def _find_next(self) -> bool:
        key = self._pipeline.pending.data.first(OUTBOX, self._unseen)
        if key is None:
            return False
        self._unseen = end_of(key[:-REVISION_BYTES])
        channel = Channel.of(key)
        if self._pipeline.pending.pauses.is_paused(channel.receiver):  # its name may have a million channels
            name, slash, _ = channel.receiver.partition("/")
            if slash:
                self._unseen = end_of(OUTBOX + f"{name}/".encode())
            else:
                self._unseen = end_of(store_keys.prefix_of(OUTBOX, name))
        self.message_sent(channel)
        return True

    def message_sent(self, channel: Channel) -> None:
        pauses = self._pipeline.pending.pauses
        if pauses and pauses.is_paused(channel.receiver):
            return
        if not self.problems or channel.prefix() not in self.problems:
            self._schedule(channel)

    def _schedule(self, channel: Channel) -> None:
        self._ready[channel] = None
        self._scheduler.add(Kind.OUTBOX, self._run_next)

    def _run_next(self) -> bool:
        if self._ready:
            self._run_first(self._ready.popitem(last=False)[0])
        return bool(self._ready)

    def _tick(self) -> None:
        super()._tick()
        if not self.problems:
            self._starts.clear()

    def _retry(self, waiting: bytes) -> None:
        channel = Channel.of(waiting)
        if waiting == channel.prefix():
            self._run_first(channel)
            return
        value = self._pipeline.pending.data.get(waiting)
        if value:
            problem = self._deliver(channel, waiting, OutboxMessage.decode(value), None)
            if problem:
                self._wait(waiting, problem)

    def _run_first(self, channel: Channel) -> None:
        if channel in self._late_actors:
            if self._timers.catch_up(self._late_actors[channel]):
                self._schedule(channel)
                return
            del self._late_actors[channel]
        data = self._pipeline.pending.data
        prefix = channel.prefix()
        key = data.first(prefix, self._starts.get(channel, b""))
        if key is None:
            return
        sent = OutboxMessage.decode(data.get(key) or b"")
        try:
            problem = self._deliver(channel, key, sent, self._timers.require_fired)
        except TimersDueError as error:
            self._late_actors[channel] = error.late_actors
            self._schedule(channel)
            return
        if problem is not None:
            if not channel.sender.startswith(QUEUES):
                self._wait(prefix, problem)
                return
            self._wait(key, problem)
            self._starts[channel] = key + b"\0"
        if data.first(prefix, key + b"\0") is not None:
            self._schedule(channel)

    def _deliver(
        self, channel: Channel, key: bytes, sent: OutboxMessage, require_fired: TimerCheck | None
    ) -> Problem | None:
        """Deliver one outbox message. Return None if it was consumed, or else the reason it is blocked."""
        consume = Writes()
        dead_key = DEAD + key[len(OUTBOX) :]
        consume.keys[key] = None
        if sent.job is None:
            return self._run(channel.receiver, sent, consume, dead_key, None, require_fired)
        pending = self._pipeline.pending
        store_keys.delete_progress(consume, sent.job.revision, pending.data)
        job_key = store_keys.job_key(channel.receiver, sent.job.revision)
        is_awaited = pending.data.get(job_key) is not None
        is_taken = is_awaited and bool(sent.message)
        if not is_taken and sent.job.enqueue is not None:  # the key stays, for the result of a second try
            dead_key = Channel(channel.sender, channel.receiver).prefix(DEAD) + sent.job.revision
            return self._move_to_dead_letters(
                sent._replace(message=sent.job.enqueue), consume, dead_key, sent.job.error
            )
        if is_awaited:
            consume.keys[job_key] = None
            record = pending.data.get(store_keys.actor_key(channel.receiver))
            store_keys.bump_revision(consume, channel.receiver, record, pending.new_revision())
        if is_taken:
            return self._run(channel.receiver, sent, consume, dead_key, consume, require_fired)
        return self._try_commit(consume, priority_of(channel.receiver))
