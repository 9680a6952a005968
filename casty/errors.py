"""All exceptions of Casty. Each says whose fault it is and whether the operation may have happened.

CastyError                    effect
├── NotExecutedError          no     try again later: no leader took the call, or one of these
│   ├── OverloadedError       no     the leader, or an outbox, has too much to do
│   ├── DiskFullError         no     the disks of the cluster are full; it resumes when they have space
│   ├── StoreFullError        no     the store has reached its limit of memory; it resumes when data is deleted
│   ├── MailboxFullError      no     the actor's mailbox is full. Also an ActorUnavailableError
│   └── NotSentError          no     the actor's node, or a leader, was not reached. Also a NodeUnreachableError
├── ActorFailedError          maybe  the actor raised; "no" for a replicated actor
├── ActorUnavailableError     maybe  the actor cannot answer; the subclass says why
│   ├── ActorStoppedError     maybe  the actor has stopped; "no" for a message that was still queued
│   ├── ActorNotFoundError    no     no actor has that name
│   └── NodeUnreachableError  maybe  the connection with the actor's node was lost
├── AskTimeoutError           maybe  no reply came in time
├── ReentrancyError           no     an actor or a callback would wait for itself
├── IdempotencyKeyReusedError no     the key came with another message before
├── CursorExpiredError        no     a reader of changes must begin again
├── ActorStartError           no     `on_start` or the constructor raised; the actor never ran
├── NameTakenError            no     the name is in use on this node
├── SystemStoppedError        no     the system is shut down; "maybe" for a message that was on its way
├── SerializationError        no     a value cannot be sent
│   └── UnknownTypeError      no     the receiver does not accept this type
├── MessageTooLargeError      no     the message is larger than one frame
├── ProtocolError             maybe  the peer broke a rule of the specification
├── HandshakeError            no     the seeds refused this node, or its data is stale
├── NotPermittedError         no     the caller's role does not allow the call, or the message is internal
├── ChangeRefusedError        no     the members or the leader did not change; the text gives the reason
├── CommitUncertainError      maybe  the command may or may not be committed
├── LeaseLostError            maybe  a lease could not be renewed; the block that used it was cancelled
├── ApplyError                yes    the command is committed, but the apply callback raised
├── ResultLostError           yes    the ask has taken effect, but its reply cannot be returned
└── StorageError              maybe  the disk failed; Raft on this node has stopped
    └── UnusableStorageError  no     the data directory cannot be used as it is; nothing was changed

ApplicationError is the base of your own business errors. It is no CastyError.
"""

from __future__ import annotations

from typing import Any, Literal, Self

type Effect = Literal["no", "maybe", "yes"]


class ApplicationError(Exception):
    """The base class of your business errors, such as `SoldOut`. Such an error travels like a reply (ACTOR-77).

    Each asker gets it as its own class, with its arguments and attributes, which must be values that a message
    may contain. The constructor does not run there. An asker without the class gets this one, with the text.

    It is no failure: Casty does not log it, an ordinary actor goes on, and a job is not repeated. The changes
    of a replicated actor are undone. Creating one raises TypeError if its class is a frozen dataclass.
    """

    def __new__(cls, *args: Any, **kwargs: Any) -> Self:
        if getattr(getattr(cls, "__dataclass_params__", None), "frozen", False):
            raise TypeError(f"{cls.__qualname__} must not be frozen, because Python sets its traceback")
        return super().__new__(cls, *args)


class CastyError(Exception):
    """The base class of all exceptions of Casty."""

    effect: Effect = "maybe"
    """Whether the call has taken effect. After "no" it never will, so you may repeat it. After "maybe" it may
    also take effect later."""

    def with_effect(self, effect: Effect) -> Self:
        """This error, when more or less is known of the call than its class says. Not for users."""
        self.effect = effect
        return self


class NotExecutedError(CastyError):
    """The call has no effect, now or later, and may succeed later. It is the base of all such errors.

    This class itself means that no leader took the call or answered the read in time. It is no TimeoutError,
    so `except TimeoutError` catches only calls that may have taken effect.
    """

    effect = "no"


class ActorFailedError(CastyError):
    """The actor raised while it handled the message. Part of the work may be done. The actor's fault.

    `error_type` is the class name of the original exception, `message` its text, `node_id` the actor's node
    (None in a system without a cluster), `actor` its name or number, and `message_type` the class name of the
    message. If the actor runs in this process, `__cause__` is the original exception.
    """

    def __init__(
        self,
        error_type: str,
        message: str,
        node_id: str | None = None,
        actor: str | None = None,
        message_type: str | None = None,
    ) -> None:
        self.error_type = error_type
        self.message = message
        self.node_id = node_id
        self.actor = actor
        self.message_type = message_type
        where = f" on node {node_id}" if node_id is not None else ""
        who = f" (actor {actor}, message {message_type})" if actor is not None else ""
        what = f"{error_type}: {message}" if message else error_type
        super().__init__(f"{what}{where}{who}")

    def __reduce__(self) -> tuple[Any, ...]:
        arguments = self.error_type, self.message, self.node_id, self.actor, self.message_type
        return type(self), arguments, vars(self)


class ActorUnavailableError(CastyError):
    """The actor cannot answer. The subclasses say why, and whether the message may have been handled."""


class ActorStoppedError(ActorUnavailableError):
    """The actor has stopped. A message that was still queued was not handled; one in progress may be."""


class ActorNotFoundError(ActorUnavailableError, LookupError):
    """No actor with that name was found. The message was not handled."""

    effect = "no"


class NodeUnreachableError(ActorUnavailableError, ConnectionError):
    """The actor's node is not connected. If the message was already sent, it may have been handled."""


class NotSentError(NodeUnreachableError, NotExecutedError):
    """The actor's node, or for a replicated actor a leader, was not reached. The message was not handled."""


class MailboxFullError(ActorUnavailableError, NotExecutedError):
    """The actor's bounded mailbox is full. The message was not handled; try again later."""


class AskTimeoutError(CastyError, TimeoutError):
    """No reply came in time. The message may have been handled, or may be handled later."""


class ReentrancyError(CastyError):
    """An actor asked itself in `receive`, or the apply callback awaits an operation that waits for it.

    They may do so through actors that they have asked. Such a call would never return. A transaction also gets
    this error if its asks nest too deep. The caller's fault; nothing was sent or appended.
    """

    effect = "no"


class IdempotencyKeyReusedError(CastyError, ValueError):
    """The actor has got this idempotency key with another message. The caller's fault; nothing has changed."""

    effect = "no"


class CursorExpiredError(CastyError):
    """`changes` cannot continue from this cursor. Empty your copy, and begin again without one.

    The text gives the reason: a later deletion is forgotten, the cluster was restored, or the query differs.
    """

    effect = "no"


class ActorStartError(CastyError):
    """The actor's constructor or `on_start` raised (see `__cause__`). The actor's fault; its name is free."""

    effect = "no"


class NameTakenError(CastyError, ValueError):
    """Another actor on this node has that name. The caller's fault."""

    effect = "no"


class SystemStoppedError(CastyError):
    """The actor system has been shut down. Nothing was done."""

    effect = "no"


class SerializationError(CastyError, TypeError):
    """A value cannot be sent; the text names the path to it. The sender's fault; nothing was sent."""

    effect = "no"


class UnknownTypeError(SerializationError):
    """The receiving node does not accept the type of the message; the text says how to register it."""


class MessageTooLargeError(CastyError, ValueError):
    """The encoded message does not fit into one frame. The sender's fault; nothing was sent."""

    effect = "no"


class ProtocolError(CastyError, ValueError):
    """A peer broke a rule of the specification. `code` and `rule` are those of the ERROR frame sent to it.

    The peer's fault. Its connection may be closed; the node continues.
    """

    def __init__(self, code: str, rule: str, text: str) -> None:
        self.code = code
        self.rule = rule
        self.text = text
        super().__init__(f"{text} [{code}, {rule}]")

    def __reduce__(self) -> tuple[type[ProtocolError], tuple[str, str, str]]:
        return type(self), (self.code, self.rule, self.text)


class HandshakeError(CastyError, ConnectionError):
    """No seed and this node accept each other: version, cluster or size differ, or the node id is in use.

    Also raised if one member says that this node's data directory is an older copy (STALE_DATA); the text then
    says what to do. `wait_ready()` raises it, and the text gives the reason for each peer. A wrong option on
    one of the nodes is the usual cause. The node keeps dialling, and `wait_ready()` may be called again.
    """

    effect = "no"


class NotPermittedError(CastyError):
    """The role in the caller's certificate does not allow the call, or the message is `Internal`. Nothing was
    done."""

    effect = "no"


class OverloadedError(NotExecutedError):
    """The cluster is too busy for this call. The call had no effect; retry it with backoff.

    A message or query could not start in time to meet its timeout, an outbox is full, or too many commands are
    waiting to be committed or applied.
    """


class ChangeRefusedError(CastyError):
    """The cluster did not change its members or its leader; the text gives the reason. Nothing has happened."""

    effect = "no"


class DiskFullError(NotExecutedError):
    """No majority of the voters has disk space beyond its reserve. The command has no effect."""


class StoreFullError(NotExecutedError):
    """The store has reached `max_store_size` on a member, and the message would add data. It has no effect."""


class CommitUncertainError(CastyError, TimeoutError):
    """The command was appended, but this node does not know whether it is or will be committed."""


class LeaseLostError(CastyError):
    """A lease could not be renewed in time, so the block that used it was cancelled. Another node gets it."""


class ApplyError(CastyError):
    """The command is committed, but the apply callback raised (see `__cause__`) or `skip_entries` names it."""

    effect = "yes"


class ResultLostError(CastyError):
    """The actor has handled the message, but its reply cannot be returned. Do not repeat the call.

    The text says why: the reply cannot be encoded or decoded, or it is too large.
    """

    effect = "yes"


class StorageError(CastyError, OSError):
    """A write or an fsync failed. Raft on this node has stopped; nothing is retried before a restart."""


class UnusableStorageError(StorageError):
    """The data directory is corrupt, of another format, in use, or another node's. Nothing was changed."""

    effect = "no"
