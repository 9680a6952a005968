"""Typed actors on one or many machines, with Raft for replicated state. All public names are exported here.

For example: `from casty import Actor, ActorSystem, Context, DistributedActorSystem`.
"""

from __future__ import annotations

TYPE_CHECKING = False  # not from typing, whose import would delay the signal handlers (see cli/node/signals.py)
if TYPE_CHECKING:
    from casty.actor import (
        Actor,
        ActorRef,
        Context,
        Envelope,
        Escalate,
        Group,
        Interceptor,
        Mailbox,
        Request,
        Restart,
        Resume,
        Stop,
        Supervision,
        Terminated,
        Timer,
    )
    from casty.client.blocking import BlockingClient, BlockingRef, connect_blocking
    from casty.client.client import Client, connect
    from casty.cluster.admin import Member
    from casty.cluster.events import (
        ClusterEvent,
        LeaderChanged,
        MembersChanged,
        NodeDown,
        NodeLeaving,
        NodeUp,
        ReadinessChanged,
    )
    from casty.cluster.probe import NodeHealth
    from casty.cluster.system import DistributedActorSystem
    from casty.dead_letters import DeadLetter
    from casty.errors import (
        ActorFailedError,
        ActorNotFoundError,
        ActorStartError,
        ActorStoppedError,
        ActorUnavailableError,
        ApplyError,
        AskTimeoutError,
        CastyError,
        ChangeRefusedError,
        CommitUncertainError,
        DiskFullError,
        HandshakeError,
        LeaseLostError,
        MailboxFullError,
        MessageTooLargeError,
        NameTakenError,
        NodeUnreachableError,
        NotExecutedError,
        NotPermittedError,
        NotSentError,
        OverloadedError,
        ProtocolError,
        ReentrancyError,
        ResultLostError,
        SerializationError,
        StorageError,
        SystemStoppedError,
        UnknownTypeError,
        UnusableStorageError,
    )
    from casty.log.callbacks import LogPosition
    from casty.network.tls import TLS
    from casty.replicated.actor import Query, Recipient, ReplicatedActor, ReplicatedContext, ReplicatedRef
    from casty.replicated.leases import Lease
    from casty.replicated.table import Table
    from casty.system import ActorSystem

__version__: str

__all__ = [
    "TLS",
    "Actor",
    "ActorFailedError",
    "ActorNotFoundError",
    "ActorRef",
    "ActorStartError",
    "ActorStoppedError",
    "ActorSystem",
    "ActorUnavailableError",
    "ApplyError",
    "AskTimeoutError",
    "BlockingClient",
    "BlockingRef",
    "CastyError",
    "ChangeRefusedError",
    "Client",
    "ClusterEvent",
    "CommitUncertainError",
    "Context",
    "DeadLetter",
    "DiskFullError",
    "DistributedActorSystem",
    "Envelope",
    "Escalate",
    "Group",
    "HandshakeError",
    "Interceptor",
    "LeaderChanged",
    "Lease",
    "LeaseLostError",
    "LogPosition",
    "Mailbox",
    "MailboxFullError",
    "Member",
    "MembersChanged",
    "MessageTooLargeError",
    "NameTakenError",
    "NodeDown",
    "NodeHealth",
    "NodeLeaving",
    "NodeUnreachableError",
    "NodeUp",
    "NotExecutedError",
    "NotPermittedError",
    "NotSentError",
    "OverloadedError",
    "ProtocolError",
    "Query",
    "ReadinessChanged",
    "Recipient",
    "ReentrancyError",
    "ReplicatedActor",
    "ReplicatedContext",
    "ReplicatedRef",
    "Request",
    "Restart",
    "ResultLostError",
    "Resume",
    "SerializationError",
    "Stop",
    "StorageError",
    "Supervision",
    "SystemStoppedError",
    "Table",
    "Terminated",
    "Timer",
    "UnknownTypeError",
    "UnusableStorageError",
    "connect",
    "connect_blocking",
]


if not TYPE_CHECKING:  # hidden from type checkers, because `__getattr__` would accept any name
    _MODULES = (
        "errors",
        "actor",
        "dead_letters",
        "system",
        "log.callbacks",
        "replicated.actor",
        "replicated.table",
        "network.tls",
        "cluster.events",
        "cluster.admin",
        "replicated.leases",
        "cluster.system",
        "client.client",
        "client.blocking",
    )
    """The modules that define the public names, those that load fast first."""

    def __getattr__(name):
        """Imports a public name when it is first used, so that `casty node` handles signals early."""
        from importlib import import_module

        if name == "__version__":
            return import_module(f"{__name__}.base.version").__version__
        if name not in __all__:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        modules = (import_module(f"{__name__}.{module}") for module in _MODULES)
        found = globals()[name] = next(vars(module)[name] for module in modules if name in vars(module))
        return found

    def __dir__():
        return sorted({*globals(), *__all__})
