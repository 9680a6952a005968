"""The table of public calls. To cover a new method or property, add a row to the list of its class."""

import contextlib
import inspect
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from typing import Any

import casty
import casty.types
from tests.cluster.calls.targets import (
    Command,
    Counter,
    Echo,
    Get,
    OtherJob,
    Subscriber,
    Targets,
    Unstartable,
    run_job,
)

NO_ITEM = sentinel("NO_ITEM")
"""The result of a call whose iterator ends without an item."""


@dataclass(frozen=True)
class RefTo:
    """An argument that stands for a ref, or an instance of another class, among the targets."""

    name: str
    kind: type[Any] = casty.ActorRef


@dataclass(frozen=True)
class Row:
    """One way to call a public method, or the reading of a property."""

    member: str
    arguments: tuple[object, ...] | None
    """The positional arguments, or None for a property."""
    keywords: Mapping[str, object]
    is_thread_safe: bool = False
    """Whether the call works in any thread. Otherwise, it must be refused there."""
    needs_started_node: bool = False
    """Whether the call must raise before a member has started, and after it has stopped or failed."""
    is_one_off: bool = False
    """Whether the call starts, stops or configures its target. It is made only where it changes nothing."""

    def __str__(self) -> str:
        if self.arguments is None:
            return self.member
        shown = [getattr(argument, "__name__", repr(argument)) for argument in self.arguments]
        shown += [f"{name}={value!r}" for name, value in self.keywords.items()]
        return f"{self.member}({', '.join(shown)})"


def call(member: str, *arguments: object, **keywords: object) -> Row:
    """Return the row for a call of the method `member`."""
    return Row(member, arguments, keywords)


def properties(*members: str) -> list[Row]:
    """Return the rows for properties that any thread can read."""
    return [Row(member, None, {}, is_thread_safe=True) for member in members]


def thread_safe(*rows: Row) -> list[Row]:
    return [replace(row, is_thread_safe=True) for row in rows]


def needs_started_node(*rows: Row) -> list[Row]:
    return [replace(row, needs_started_node=True) for row in rows]


def one_off(*rows: Row) -> list[Row]:
    return [replace(row, is_one_off=True) for row in rows]


def with_and_without_waiting(*rows: Row) -> list[Row]:
    """Return each row with a timeout of 5 seconds, and with one of 0, which often takes a path of its own."""
    return [replace(row, keywords={**row.keywords, "timeout": seconds}) for row in rows for seconds in (5, 0)]


_REF = [
    *properties("address", "name", "node_id"),
    *thread_safe(call("__hash__"), call("__repr__")),
    call("send", 1),
    *with_and_without_waiting(call("ask", 1)),
    call("ask", "reject", timeout=5),
    call("terminated"),
]

_SYSTEM = [
    *properties("node_id", "dead_letter_count", "late_reply_count"),
    *thread_safe(call("distributed", "127.0.0.1", 0)),
    call("topic", "news", int),
    call("spawn", Echo),
    call("spawn", Echo, name="local"),  # The name is taken.
    call("spawn", Unstartable),
    *with_and_without_waiting(call("lookup", "local"), call("lookup", "remote"), call("lookup", "nobody")),
    call("stop", RefTo("a stopped actor")),
    *one_off(call("stop", RefTo("a local actor")), call("__aenter__"), call("shutdown")),
]

_CLUSTER_HANDLE = [
    *thread_safe(call("ref", "counter/1", Counter)),
    *needs_started_node(
        *with_and_without_waiting(call("keys", "counter"), call("lease", "nightly"), call("execute", 1)),
        call("commands", after=0),
        call("changes", "counter", Get()),
    ),
    *one_off(call("worker", OtherJob, run_job)),
]

_TIMERS = [call("send_after", 999, 1), call("send_every", 999, 1), call("send_when_idle", 999, 1)]

_SUBSCRIBER = RefTo("a running actor's context", Subscriber)

TABLE: dict[type[Any], list[Row]] = {
    casty.ActorRef: _REF,
    casty.ReplicatedRef: [*_REF, *with_and_without_waiting(call("ask", Get())), call("observe", Get())],
    casty.ActorSystem: [*_SYSTEM, call("ref", "counter/1")],
    casty.DistributedActorSystem: [
        *_SYSTEM,
        *_CLUSTER_HANDLE,
        *properties("listen", "peers", "members", "persistence_dir"),
        *properties("is_leader", "leader_id", "commit_index", "last_applied"),
        *thread_safe(
            call("health"), call("encode_state", 1), call("decode_state", b"\xc1\x01\0\0\0\x01\x90\x01")
        ),
        call("events"),
        call("lookup", "counter/1"),
        *needs_started_node(
            call("create_snapshot"),
            call("append_command", Command(), timeout=5),
            *with_and_without_waiting(
                call("wait_ready"),
                call("append_command", 1),
                call("append_command", 1, forward=True),
                call("read_barrier"),
                call("resume_actors"),
                call("change_members", remove=["nowhere"]),
                call("transfer_leadership", "n1"),  # It already leads.
                call("transfer_leadership", "nowhere"),
            ),
        ),
        *one_off(
            call("serve"),
            call("register_type", OtherJob),
            call("serve_http", 0),
            call("set_apply_callback", print),
            call("set_snapshot_callbacks", bytes, print),
            call("replicate", "more counters", Counter),
            call("distribute", "more rooms", Echo),
            call("singleton", "another singleton", Echo),
            call("retire", "old counters"),
        ),
    ],
    casty.Client: [
        *_CLUSTER_HANDLE,
        *properties("leader_id", "follower_id", "dead_letter_count"),
        *with_and_without_waiting(call("wait_ready")),
        *thread_safe(call("register_type", OtherJob)),
        *one_off(call("__aenter__"), call("close")),
    ],
    casty.Context: [
        *properties("self_ref", "system"),
        call("spawn", Echo),
        call("enter", contextlib.nullcontext()),
        call("watch", RefTo("a stopped actor")),
        call("unwatch", RefTo("a stopped actor")),
        *thread_safe(call("reply", "the answer"), *_TIMERS, *one_off(call("stop"))),
    ],
    casty.Topic: [
        *properties("name"),
        call("publish", 1),
        call("subscribe"),
        call("subscribe", present_as="ann"),
        call("subscribe_actor", _SUBSCRIBER),
        call("unsubscribe_actor", _SUBSCRIBER),
        call("present"),
    ],
    casty.Timer: [*properties("is_done"), *thread_safe(call("cancel"))],
    casty.ReplicatedContext: [
        *properties("key", "time", "is_new", "self_ref"),
        *thread_safe(call("ref", "counter/2")),
        *_TIMERS,
        call("send_at", datetime(2100, 1, 1, tzinfo=UTC), 1),
        call("reply", 1),
        call("enqueue", OtherJob()),
        call("index", "counter", None),
        call("stop"),
    ],
    casty.JobHandle: [*properties("id"), Row("is_done", None, {}), call("progress", int), call("cancel")],
    casty.JobContext: [
        *properties("id", "attempt", "actor", "is_cancelled"),
        *thread_safe(call("report_progress", 1), call("last_progress", int)),
    ],
    casty.types.Lease: properties("name", "token", "is_held", "seconds_left"),
}


@dataclass(frozen=True)
class Call:
    """A row of the table, applied to one target."""

    row: Row
    target_name: str
    target: object
    arguments: tuple[object, ...]
    """The row's positional arguments, with each `RefTo` replaced by its ref."""

    def __str__(self) -> str:
        return f"{self.row} on {self.target_name}"

    def begin(self) -> Any:
        """Read the property or call the method, without awaiting the result."""
        member = getattr(self.target, self.row.member)
        if self.row.arguments is None:
            return member
        return member(*self.arguments, **self.row.keywords)


def calls_on(targets: Targets) -> Iterator[Call]:
    """Yield every row of the table for every target of the row's class."""
    for kind, named in targets.items():
        for row in () if kind is Subscriber else TABLE[kind]:
            arguments = tuple(
                targets[argument.kind][argument.name] if isinstance(argument, RefTo) else argument
                for argument in row.arguments or ()
            )
            for name, target in named.items():
                yield Call(row, name, target, arguments)


def is_async(begun: object) -> bool:
    """Return whether a result of `Call.begin` needs an event loop to finish."""
    if isinstance(begun, (casty.ActorSystem, casty.Client)):
        return False  # The call only returned a system, which the test must not start.
    return inspect.isawaitable(begun) or hasattr(begun, "__anext__") or hasattr(begun, "__aenter__")


async def finish(begun: Any) -> object:
    """Finish a call: await a coroutine, read an iterator's first item, or enter and leave a context manager."""
    if not is_async(begun):
        return begun
    if inspect.isawaitable(begun):
        return await begun
    if hasattr(begun, "__anext__"):
        async with contextlib.aclosing(begun):
            return await anext(begun, NO_ITEM)
    async with begun as entered:
        return entered
