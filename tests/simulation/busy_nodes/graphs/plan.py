"""The graph of actors, the streams of messages, and the graceful restarts of one seed."""

from dataclasses import dataclass
from random import Random
from typing import Final

from casty.testing.sim.network import Quality

HOSTS: Final = ("n2", "n3", "n4")
"""The nodes that may run actors. The cluster's only member, n1, runs none and never stops."""

NETWORKS: Final = (Quality(window=1 << 17), Quality(latency=(0.002, 0.004), window=1 << 18))


@dataclass(frozen=True)
class Vertex:
    """One actor of the graph."""

    node: str | None
    """The node of an ordinary actor, or None for a distributed one."""
    handler_seconds: float


@dataclass(frozen=True)
class Stream:
    """Messages that the first actor of `route` sends from one handler, and that each further one passes on."""

    route: tuple[int, ...]
    """The positions of the actors in `Plan.vertices`. An actor may appear more than once."""
    count: int
    message_bytes: int


@dataclass(frozen=True)
class Restart:
    """A graceful stop of a node, and its next start."""

    node: str
    delay_seconds: float


@dataclass(frozen=True)
class Plan:
    """Everything that a seed decides before the run."""

    network: Quality
    hosts: tuple[str, ...]
    mailbox_size: int
    vertices: list[Vertex]
    streams: list[Stream]
    restarts: list[Restart]


def draw_plan(random: Random) -> Plan:
    hosts = HOSTS[: random.choice([1, 2, 2, 2, 3, 3])]
    vertices = [
        Vertex(
            node=random.choice([None, random.choice(hosts)]),
            handler_seconds=random.choice([0, 0, 0.002, 0.05]),
        )
        for _ in range(random.randint(2, 6))
    ]
    successors = [
        random.sample([other for other in range(len(vertices)) if other != vertex], min(2, len(vertices) - 1))
        for vertex in range(len(vertices))
    ]

    def draw_stream() -> Stream:
        route = [random.randrange(len(vertices))]
        for _ in range(random.randint(1, 4)):
            route.append(random.choice(successors[route[-1]]))
        return Stream(tuple(route), *random.choice([(30, 8), (30, 80_000), (16, 200_000), (16, 200_000)]))

    # The only host would have nobody to take its distributed actors over.
    restart_count = random.choice([0, 1, 2]) if len(hosts) > 1 else 0
    return Plan(
        network=random.choice(NETWORKS),
        hosts=hosts,
        mailbox_size=random.choice([1, 2, 8]),
        vertices=vertices,
        streams=[draw_stream() for _ in range(random.randint(1, 3))],
        restarts=[Restart(random.choice(hosts), random.uniform(0, 1)) for _ in range(restart_count)],
    )
