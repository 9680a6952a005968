"""`Deliveries`: on the leader, it takes the committed messages of the outbox to ordinary actors (ACTOR-57).

A message leaves the outbox only after its `receive` has returned. Each channel has one message on its way, so
the order stays. Each receiver has its own tasks, so one that is stuck delays no other.
"""

from __future__ import annotations

import asyncio
from collections import deque
from dataclasses import dataclass, field
from functools import partial
from itertools import islice
from typing import Final

from casty.base.containers import OrderedSet
from casty.base.limited_logger import LimitedLogger
from casty.base.logs import logger_of
from casty.errors import ActorNotFoundError, ActorUnavailableError, CastyError
from casty.log.host import RaftHost
from casty.network.node import Node
from casty.raft.types import NodeId
from casty.remote.messaging import RemoteMessaging
from casty.remote.watches import ACTOR
from casty.replicated.deploys import Deploys
from casty.replicated.layout import Channel, OutboxMessage
from casty.replicated.leader import Leader
from casty.replicated.outbox import Outbox
from casty.replicated.pending import PendingState
from casty.replicated.store import Store

logger = logger_of(__name__)

TASKS_MAX: Final = 32
"""So many channels of one receiver deliver at the same time."""

ROUND_SIZE: Final = 64
"""A channel delivers so many messages before it waits until they have left the outbox."""

PAUSE_SECONDS: Final = 0.1
PAUSE_SECONDS_MAX: Final = 10.0
"""The pause after a failure doubles from the first to the second."""

LOOKUP_SECONDS: Final = 1.0


@dataclass(slots=True)
class _Receiver:
    """One ordinary actor."""

    node_id: NodeId | None = None
    """Where it was found last."""
    ready: deque[Channel] = field(default_factory=deque[Channel])
    tasks: int = 0


class Deliveries:
    """The channels to ordinary actors that have messages."""

    def __init__(
        self,
        node: Node,
        host: RaftHost,
        remote: RemoteMessaging,
        store: Store,
        leader: Leader,
        outbox: Outbox,
        deploys: Deploys,
    ) -> None:
        self.problems: dict[Channel, str] = {}
        """Why the last delivery of a channel has failed."""
        self._node = node
        self._host = host
        self._remote = remote
        self._store = store
        self._leader = leader
        self._outbox = outbox
        self._deploys = deploys
        self._log = LimitedLogger(logger, node.log_limiter)
        self._pauses: dict[Channel, float] = {}
        """The channels that are ready, deliver or pause, each with its next pause."""
        self._receivers: dict[tuple[str, str], _Receiver] = {}
        self._work: OrderedSet[asyncio.Task[None] | asyncio.TimerHandle] = OrderedSet()
        outbox.on_ordinary(self.add)
        host.peers.on_leader(self.cancel)

    def add(self, channel: Channel) -> None:
        """Notes that a channel has a committed message."""
        if channel not in self._pauses and self._host.proposals.leads:
            self._pauses[channel] = PAUSE_SECONDS
            self._schedule(channel)

    def cancel(self) -> None:
        """Ends all deliveries. The next leader repeats them."""
        for work in self._work:
            work.cancel()
        self._work = OrderedSet()
        self._pauses = {}
        self._receivers = {}
        self.problems = {}

    def _schedule(self, channel: Channel) -> None:
        receiver = self._receivers.setdefault(channel[:2], _Receiver(NodeId(channel.node) or None))
        receiver.ready.append(channel)
        if receiver.tasks < TASKS_MAX:
            receiver.tasks += 1
            task = self._node.create_task(self._serve(channel[:2], receiver))
            self._work.add(task)
            task.add_done_callback(self._work.discard)

    async def _serve(self, place: tuple[str, str], receiver: _Receiver) -> None:
        while receiver.ready:
            channel = receiver.ready.popleft()
            try:
                has_more = await self._deliver_round(receiver, channel)
            except CastyError as error:
                if isinstance(error, ActorUnavailableError):
                    receiver.node_id = NodeId(channel.node) or None
                self._pause(channel, error)
            else:
                self.problems.pop(channel, None)
                if has_more:
                    receiver.ready.append(channel)
                else:
                    del self._pauses[channel]
        receiver.tasks -= 1
        if not receiver.tasks:
            del self._receivers[place]

    def _pause(self, channel: Channel, error: CastyError) -> None:
        seconds, self.problems[channel] = self._pauses[channel], str(error)
        self._pauses[channel] = min(2 * seconds, PAUSE_SECONDS_MAX)
        text = f"a message of {channel.sender} for {channel.receiver} will be repeated: {error}"
        key = ("delivery", channel.receiver.partition("/")[0], type(error))
        self._log.warning(text, key=key, actor=channel.receiver)

        def resume() -> None:
            self._work.discard(handle)
            self._schedule(channel)

        self._work.add(handle := self._node.loop.call_later(seconds, resume))

    async def _deliver_round(self, receiver: _Receiver, channel: Channel) -> bool:
        """Delivers the first messages of a channel. Returns whether it has more."""
        store, prefix = self._store, channel.prefix()
        if self._deploys.is_replicated(channel):  # a member has declared the name meanwhile
            await self._leader.change(lambda pending: self._outbox.message_sent(channel))
            return False
        removals: list[asyncio.Future[None]] = []
        try:
            for key, value in list(islice(store.data.with_prefix(prefix), ROUND_SIZE)):
                if store.data.get(key) is not None:  # an operator may have dropped it
                    await self._deliver(receiver, channel, OutboxMessage.decode(value))
                    self._pauses[channel] = PAUSE_SECONDS
                    removals.append(self._leader.change(partial(_remove, key)))
        except CastyError:
            await _all_of(removals)
            raise
        await _all_of(removals)
        return store.data.first(prefix) is not None

    async def _deliver(self, receiver: _Receiver, channel: Channel, sent: OutboxMessage) -> None:
        """Returns when `receive` has returned (spec REPLICA-9). A slow one gets no second copy meanwhile."""
        node_id = receiver.node_id
        if node_id is None and self._node.registry.find_live(channel.receiver) is not None:
            node_id = self._node.identity.node_id
        if node_id is None:
            found = await self._remote.lookups.find(channel.receiver, LOOKUP_SECONDS)
            if found.is_replicated:
                raise ActorNotFoundError(f"only {found.node_id}, which is no member, has {channel.receiver}")
            node_id = found.node_id
        receiver.node_id = node_id
        fields = {"message": sent.message, "context": sent.context, "id": sent.delivery_id}
        await self._remote.ask_remote(
            node_id, ACTOR, {"op": "deliver", "actor": channel.receiver, **fields}, None
        )


def _remove(key: bytes, pending: PendingState) -> None:
    pending.set(key, None)


async def _all_of(removals: list[asyncio.Future[None]]) -> None:
    """Waits until the messages have left the outbox. Raises the first error of the log."""
    if removals:
        await asyncio.wait(removals)
    for removal in removals:
        if isinstance(error := removal.exception(), CastyError):
            raise error
