"""The cluster's layout, the kinds of traffic, and the choices that stay the same throughout a run."""

from dataclasses import dataclass
from random import Random
from typing import Final, Literal, NamedTuple

from casty import Mailbox
from casty.testing.sim.network import Quality

MEMBERS: Final = ("n1", "n2", "n3")
NON_MEMBERS: Final = ("n4", "n5")
NODES: Final = MEMBERS + NON_MEMBERS
CLIENTS: Final = ("c1", "c2")
PROCESSES: Final = NODES + CLIENTS

LOCAL_NETWORK: Final = Quality(window=1 << 20)
DISTANT_NETWORK: Final = Quality(latency=(0.02, 0.03), window=1 << 20)
SLOW_NETWORK: Final = Quality(latency=(0.002, 0.004), window=1 << 18, bytes_per_second=1.25e6)

MAILBOXES: Final = (
    Mailbox(),
    Mailbox(),
    Mailbox(8, when_full="wait"),
    Mailbox(8, when_full="refuse"),
    Mailbox(8, when_full="drop_oldest"),
)


class Traffic(NamedTuple):
    """A kind of call. An `echo` is a `send` that the receiver's handler answers with another `send`."""

    target: Literal["local", "remote", "singleton", "distributed", "replicated", "job", "log"]
    verb: Literal["send", "ask", "echo", "watch", "append"]

    def __str__(self) -> str:
        return f"{self.target} {self.verb}"

    @property
    def is_one_way(self) -> bool:
        return self.verb in ("send", "echo")

    @property
    def is_for_ordinary_actor(self) -> bool:
        return self.target in ("local", "remote", "singleton")

    @property
    def is_durable(self) -> bool:
        return self.target in ("replicated", "job", "log")

    def is_possible_from(self, process: str) -> bool:
        """Return whether the named node or client can make this kind of call."""
        if process in CLIENTS:
            return self.target in ("distributed", "replicated", "job")
        return process in MEMBERS or self.target not in ("singleton", "log")


REMOTE_SEND: Final = Traffic("remote", "send")
REMOTE_ASK: Final = Traffic("remote", "ask")
DISTRIBUTED_SEND: Final = Traffic("distributed", "send")
ALL_TRAFFIC: Final = (
    Traffic("local", "send"),
    Traffic("local", "ask"),
    REMOTE_SEND,
    REMOTE_ASK,
    Traffic("remote", "echo"),
    Traffic("remote", "watch"),
    Traffic("singleton", "send"),
    Traffic("singleton", "ask"),
    DISTRIBUTED_SEND,
    Traffic("distributed", "ask"),
    Traffic("replicated", "send"),
    Traffic("replicated", "ask"),
    Traffic("job", "ask"),
    Traffic("log", "append"),
)


@dataclass(frozen=True)
class Plan:
    """The choices that stay the same throughout a run."""

    network: Quality
    traffic: list[Traffic]
    mailbox: Mailbox
    """The mailbox of each node's named actor, which receives the local and remote traffic.

    The distributed actors have it too if its policy is "wait".
    """
    handlers: Literal["return", "compute", "sleep"]
    """How the handlers of ordinary and distributed actors spend their time."""
    payload_bytes: tuple[int, ...]
    """The sizes of messages."""
    batch_size: int
    """The number of messages that a process may send right before it stops."""
    hosts: tuple[str, ...]
    """The nodes that host distributed actors."""
    workers: list[str]
    stopped_together: int
    """The number of processes that stop at about the same time."""


def draw_plan(random: Random) -> Plan:
    return Plan(
        network=random.choice([LOCAL_NETWORK, DISTANT_NETWORK, SLOW_NETWORK]),
        traffic=random.sample(ALL_TRAFFIC, 6),
        mailbox=random.choice(MAILBOXES),
        handlers=random.choice(("return", "compute", "sleep")),
        payload_bytes=random.choice([(10,), (10, 10, 5000)]),
        batch_size=random.choice([3, 150]),
        hosts=random.choice([NODES, MEMBERS, NON_MEMBERS]),
        workers=random.sample(PROCESSES, 2),
        stopped_together=random.choice([1, 1, 2, len(PROCESSES)]),
    )
