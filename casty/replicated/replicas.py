"""`Replicas`: the parts of one node that belong to replicated actors."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from typing import Any
from uuid import UUID

from casty.base.exceptions import for_log, line_of
from casty.base.logs import logger_of
from casty.errors import CastyError
from casty.log.host import RaftHost
from casty.network.node import Node
from casty.remote.messaging import RemoteMessaging
from casty.replicated.actor import ReplicatedActor
from casty.replicated.deliveries import Deliveries
from casty.replicated.deploys import Versions
from casty.replicated.executor import Executor
from casty.replicated.leader import Runner
from casty.runtime.delivery import Delivery
from casty.runtime.message_types import class_name

logger = logger_of(__name__)


class Replicas:
    """The classes of this member, and what runs them while it leads."""

    def __init__(self, node: Node, host: RaftHost, remote: RemoteMessaging, executor: Executor) -> None:
        self.executor = executor
        self.versions = Versions(node, host, executor)
        self.runner = Runner(node, host, executor, self.versions)
        self.deliveries = Deliveries(node, host, remote, self.runner, self.versions)
        self._node = node
        self._host = host
        executor.on_error = self._log_error
        remote.lookups.replicated_class = self.class_at
        host.compatibility.classes = lambda types: {
            name: entity_type.describe(types) for name, entity_type in executor.entity_types.items()
        }
        node.on_tick(self._retire)

    def add(self, name: str, kind: type[ReplicatedActor[Any]], arguments: Mapping[str, object]) -> None:
        """Declares the actors with that name on this node. Raises what `EntityType` raises, and ValueError."""
        if "/" in name:
            msg = f"the name of replicated actors contains no slash, because their keys follow one: {name!r}"
            raise ValueError(msg)
        machines = self._host.applier.machines
        machines.require_free(name)
        self.executor.add(name, kind, arguments)
        machines.add_actors(name)

    def class_at(self, address: str) -> str | None:
        """The class of the replicated actor with that address; None if this node has none."""
        entity_type = self.executor.entity_types.get(address.partition("/")[0])
        return None if entity_type is None else class_name(entity_type.kind)

    async def deliver(self, address: str, message: bytes, context: bytes | None, delivery_id: bytes) -> None:
        """Gives a message of the outbox to an actor of this node, and waits until `receive` has returned."""
        delivery = Delivery(UUID(bytes=delivery_id), self._node.loop.create_future())
        envelope = self.executor.environment.messages.decode(message), delivery
        self.executor.in_context(context, self._node.registry.deliver, address, envelope)
        await delivery.outcome

    def end(self, error: CastyError) -> None:
        """Ends the leader's work."""
        self.runner.end(error)
        self.deliveries.cancel()

    def _retire(self) -> None:
        """Deletes the actors of a retired name, when no member may have their class."""
        if (ahead := self.runner.ahead) is not None:
            for name in sorted(self._host.applier.machines.retired):
                if self._host.compatibility.all_lack_class(name) and ahead.has_actors(name):
                    self.runner.change(lambda ahead, name=name: ahead.retire(name))  # type: ignore[misc]

    def _log_error(self, address: str, message: object, error: BaseException) -> None:
        """Logs once for each class and type of error, because an actor may refuse messages by raising."""
        key = ("receive", address.partition("/")[0], type(error))
        suffix = self._node.log_limiter.allow(key, "", self._node.loop.time())
        level = logging.DEBUG if suffix is None else logging.ERROR
        if logger.isEnabledFor(level):
            text = "replicated actor %s failed in receive of %s, so nothing has changed: %s%s"
            kind = type(message).__qualname__
            fields = {"node": self._node.known_as, "actor": address}
            logger.log(
                level, text, address, kind, line_of(error), suffix or "", exc_info=for_log(error), extra=fields
            )
