"""Draws a random program: where its actors run, and the scripts that they send each other.

A program is a sequence of rounds. In each round the actors form a tree, and the root gets a script whose steps
send scripts down that tree. Each actor therefore has one sender, so latency cannot change what it observes.
"""

from collections.abc import Callable
from random import Random
from typing import Final, NamedTuple

from casty import Restart, Resume
from tests.simulation.remote_refs import steps
from tests.simulation.remote_refs.application import Script, Step
from tests.simulation.remote_refs.values import ERRORS, SCALARS, draw_value

ACTORS: Final = ("a", "b", "c", "d", "e", "f", "g")
ROUNDS: Final = 8
CLUSTER_SIZES: Final = ((3, 3), (2, 3), (1, 3), (1, 2), (2, 2))
"""The number of members, and the number of all nodes."""
STRATEGIES: Final = (None, Restart(times=99, delay=0), Resume())
DELAY_MAX: Final = 1.5
"""The longest delay of a sleep, a timer or a late reply, in time units."""


def recorder_name(node: int) -> str:
    return f"recorder{node}"


def consumer_name(node: int) -> str:
    return f"consumer{node}"


class Round(NamedTuple):
    respawned: list[str]
    """The actors that are spawned before the round, unless they are running."""
    root: str
    script: Script


class Route(NamedTuple):
    """The nodes between which a script or a burst travels."""

    source: int
    destination: int

    @property
    def is_remote(self) -> bool:
        return self.source != self.destination


class Program:
    """The program of one seed. Nodes are numbered from 0, and the members come first."""

    def __init__(self, seed: int) -> None:
        random = Random(seed)
        self._random = random
        self._targets: dict[str, list[str]] = {}
        """Each actor's children in the tree of the round that is being drawn."""
        self.members, self.nodes = random.choice(CLUSTER_SIZES)
        self.propagates_context = random.random() < 0.5
        self.node_of = {name: random.randrange(self.nodes) for name in ACTORS}
        self.strategy_of = {name: random.choice(STRATEGIES) for name in ACTORS}
        self.routes: dict[int, Route] = {}
        """The route of each script and burst, by its id."""
        self.rounds = [self._draw_round(is_first=number == 0) for number in range(ROUNDS)]

    def _draw_round(self, *, is_first: bool) -> Round:
        random = self._random
        names = random.sample(ACTORS, len(ACTORS))
        root = names[0]
        self._targets = {name: [] for name in names}
        for number, name in enumerate(names[1:]):
            sender = names[random.randint(0, number // 2)]
            self._targets[sender].append(name)
        respawned = [name for name in ACTORS if is_first or name == root or random.random() < 0.5]
        return Round(respawned, root, self._draw_script(root, root))

    def _add_route(self, source: int, destination: int) -> int:
        """Record the route of a new script or burst, and return its id."""
        new_id = len(self.routes) + 1
        self.routes[new_id] = Route(source, destination)
        return new_id

    def _script(self, sender: str, receiver: str, *script_steps: Step, is_ordered: bool = True) -> Script:
        script_id = self._add_route(self.node_of[sender], self.node_of[receiver])
        return Script(script_id, script_steps, is_ordered)

    def _draw_script(self, sender: str, receiver: str) -> Script:
        random = self._random
        targets = self._targets[receiver]
        length = random.randint(1, 5) if targets else random.randint(0, 2)
        drawn: list[Step] = []
        for _ in range(length):
            if targets and random.random() < 0.75:
                drawn.append(self._draw_call(receiver, random.choice(targets)))
            else:
                drawn.append(self._draw_own_step(receiver))
        if any(isinstance(step, steps.Watch) for step in drawn):
            # Without this pause, the notification would race with the actor's next message.
            drawn.append(steps.Sleep(steps.SETTLE_TIME))
        ending = self._draw_ending()
        ends_with_reply = bool(ending) and isinstance(ending[-1], steps.Reply)
        # `Forward` replies too. A marker that is sent after the reply would race with the caller's marker.
        has_replied = any(isinstance(step, steps.Forward) for step in drawn)
        if ends_with_reply and random.random() < 0.3 and not has_replied:
            drawn.append(steps.MarkBeforeReply(recorder_name(self.node_of[sender])))
        return self._script(sender, receiver, *drawn, *ending)

    def _draw_call(self, caller: str, target: str) -> Step:
        random = self._random
        timeout = random.choice([random.uniform(0.2, 2), random.uniform(3, 5)])

        def script(*script_steps: Step) -> Script:
            return self._script(caller, target, *script_steps)

        def ask_concurrently() -> Step:
            scripts = tuple(script(*self._draw_ending()) for _ in range(3))
            return steps.AskConcurrently(target, scripts, timeout)

        def ask_and_cancel() -> Step:
            busy_script = script(steps.Sleep(self._draw_delay()))
            return steps.AskAndCancel(target, busy_script, script(steps.Reply(1)), self._draw_delay())

        def ask_in_a_cycle() -> Step:
            ask_back = steps.Ask(caller, self._script(target, caller, is_ordered=False), timeout=1)
            return steps.Ask(
                target, script(ask_back, steps.Sleep(steps.SETTLE_TIME), steps.Reply(2)), timeout=9
            )

        def use_child() -> Step:
            child_script = script(steps.Reply(3), steps.StopSelf())
            return steps.UseChild(target, script(steps.ReplyWithChild()), child_script, timeout)

        def look_up() -> Step:
            name = random.choice([target, target, "nobody", ""])
            return steps.Lookup(name, random.choice(("any", "right", "wrong")))

        def burst() -> Step:
            node = random.randrange(self.nodes)
            burst_id = self._add_route(self.node_of[caller], node)
            return steps.Burst(burst_id, consumer_name(node), ends_with_ask=random.random() < 0.5)

        can_stop = self.node_of[caller] == self.node_of[target]
        weights: dict[Callable[[], Step], float] = {
            lambda: steps.Send(target, self._draw_script(caller, target)): 6,
            lambda: steps.Ask(target, self._draw_script(caller, target), timeout): 8,
            lambda: steps.Forward(target, script(*self._draw_ending()), timeout): 1,
            lambda: steps.AwaitTermination(target, timeout): 1,
            lambda: steps.Watch(target): 1.5,
            lambda: steps.Unwatch(target): 0.5,
            lambda: steps.Stop(target): 3 if can_stop else 0,
            ask_concurrently: 1,
            ask_and_cancel: 1,
            ask_in_a_cycle: 1,
            use_child: 1,
            look_up: 1,
            burst: 1,
        }
        [draw] = random.choices(list(weights), list(weights.values()))
        return draw()

    def _draw_delay(self) -> float:
        return self._random.uniform(0.2, DELAY_MAX)

    def _draw_own_step(self, actor: str) -> Step:
        random = self._random
        empty_script = self._script(actor, actor, is_ordered=False)
        candidates: list[Step] = [
            steps.Sleep(self._draw_delay()),
            steps.Sleep(self._draw_delay()),
            steps.ObserveValue(draw_value(random)),
            steps.SetContext(random.choice(SCALARS)),
            steps.CompareRefs(random.choice(ACTORS)),
            steps.StartTimer(self._draw_delay(), empty_script),
            steps.Ask(actor, empty_script, timeout=1),
            steps.AnswerDeferred(),
        ]
        return random.choice(candidates)

    def _draw_ending(self) -> list[Step]:
        random = self._random
        value = draw_value(random)
        reply = steps.Reply(value)
        fail = steps.Fail(random.choice(list(ERRORS)), value)
        unusual: list[list[Step]] = [
            [],
            [reply, steps.Reply(2)],
            [reply, fail],
            [reply, steps.StopSelf()],
            [steps.ReplyWithRefs()],
            [steps.ReplyLater(self._draw_delay(), value)],
            [steps.Defer()],
            [steps.StopSelf()],
        ]
        endings: list[list[Step]] = [[reply], [fail], random.choice(unusual)]
        [ending] = random.choices(endings, weights=[8, 3, 8])
        return ending
