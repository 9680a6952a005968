"""The rest of the cluster: leaders that Raft could have elected, with their logs.

Each term has at most one leader, and its log only grows. Each new leader has all committed entries. After them
it may have any part of any earlier log, so logs fork.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Final

from conformance.model.basics import Log, configuration
from conformance.model.machine import SESSIONS, Machine
from conformance.model.plan import Dice, Plan
from conformance.wire.header import with_header
from conformance.wire.message import Entry, Server, encode_configuration
from conformance.wire.value import pack

WITNESS: Final = "n9"
"""A learner in every configuration. It acknowledges everything at once, so the suite sees a leader's log."""
AGES: Final = 2**50
"""Milliseconds that no session is idle for."""
KEYS: Final = ("a", "b", "text")


@dataclass(slots=True)
class Reign:
    """The leader of one term."""

    term: int
    leader: str
    log: Log
    commit: int
    sent: int = 0
    """The end of its last AppendEntries."""
    snapshot: int = 0
    """The last index of the snapshot that it is sending; 0 for none."""
    offset: int = 0


class World:
    """All leaders so far, and what they have committed."""

    def __init__(self, plan: Plan, me: Server, witness: Server, first: Entry, *, has_sessions: bool) -> None:
        self.committed: Log = (first,)
        self.reigns = [Reign(1, "n2", self.committed, 1)]
        self._plan, self._me, self._witness = plan, me, witness
        self._has_sessions = has_sessions
        self._operations = 0

    def some_log(self, dice: Dice, own: Log) -> Log:
        """The log of a server that could be elected. `own` is that of the node."""
        logs = [own, *(reign.log for reign in reversed(self.reigns[-4:]))]
        fitting = [log for log in logs if self.is_complete(log)]
        log, least = dice.pick("log", *fitting or [self.committed]), len(self.committed)
        return log[: dice.number("length", least, len(log))] if dice.chance("shorter", 0.5) else log

    def is_complete(self, log: Log) -> bool:
        """Whether the log has all committed entries."""
        return log[: len(self.committed)] == self.committed

    def elect(self, dice: Dice, term: int, leader: str, log: Log) -> Reign:
        """A new leader. It may not know all that is committed."""
        commit = max(1, len(self.committed) - dice.pick("unaware", 0, 0, 2))
        self.reigns.append(Reign(term, leader, (*log, Entry(term, "noop", b"")), commit, len(log)))
        return self.reigns[-1]

    def commit(self, reign: Reign, index: int) -> None:
        """The latest leader commits up to there."""
        reign.commit = max(reign.commit, index)
        self.committed = max(self.committed, reign.log[:index], key=len)

    def note_leadership(self, term: int, log: Log, commit: int) -> None:
        """The node leads this term."""
        if self.reigns[-1].term != term:
            self.reigns.append(Reign(term, self._me.node_id, log, 0))
        self.reigns[-1].log = log
        self.commit(self.reigns[-1], commit)

    def members(self, dice: Dice, term: int, peers: Sequence[Server], *, votes: bool | None = None) -> Entry:
        """Any configuration of these peers. `votes` says whether the node is a voter."""

        def voters(dice: Dice, *, has_me: bool) -> list[Server]:
            least = 0 if has_me and self._plan.may_be_alone else 1
            count = dice.pick("all", len(peers), dice.number("count", least, len(peers)), least)
            return sorted(dice.shuffled("voters", peers)[:count] + [self._me] * has_me)

        new = voters(dice, has_me=not dice.chance("no vote", 0.15) if votes is None else votes)
        is_joint = dice.chance("joint", 0.3)
        old = voters(dice.part("old"), has_me=dice.fraction("was voter") < 0.7) if is_joint else []
        rest = dice.shuffled("rest", [each for each in (*peers, self._me) if each not in new])
        learners = sorted([*rest[: dice.number("learners", 0, 2)], self._witness])
        is_growing = not old and dice.chance("newcomers", 0.2)
        newcomers = [each for each in rest if each not in learners][:is_growing]
        cluster_id = configuration(self.committed).cluster_id
        data = encode_configuration(cluster_id, new, outgoing=old, learners=learners, newcomers=newcomers)
        return Entry(term, "members", data)

    def operation(self, dice: Dice, *, is_unique: bool = False) -> dict[str, Any]:
        """A request to `$kv` that every state allows. Most of them show if they are applied twice."""
        self._operations += 1
        key = dice.pick("key", *KEYS)
        op = dice.pick("op", *["append" if key == "text" else "incr"] * 6, "put", *["delete"] * (not is_unique))
        value = f"{self._operations} " if key == "text" else self._operations * 7
        return {"op": op, "key": key} | ({} if op == "delete" else {"value": value})

    def request(self, dice: Dice, state: Machine) -> tuple[int, int, int, int]:
        """Session, serial, first_open and after: the next command of a session, a copy, or an early one."""
        number = dice.pick("session", *state.sessions or [1])
        last = state.sessions[number].last if number in state.sessions else 0
        serial = max(1, last + dice.pick("serial", 1, 1, 1, 1, 2, 0, 0, -1, -2))
        after = min(serial - 1, dice.pick("after", serial, serial, last, 0))
        first_open = max(1, dice.pick("first_open", 1, 1, 1, serial - 2, serial - 1, serial))
        return number - dice.chance("no session", 0.05) or 1, serial, first_open, after

    def entry(self, dice: Dice, reign: Reign, peers: Sequence[Server], *, sessions: float) -> Entry:
        """The next entry of a leader. `sessions` is the weight of commands with a header."""
        sessions *= self._has_sessions
        kind = dice.weighted("entry", members=1.5, plain=3, opening=sessions / 5, session=sessions)
        if kind == "members":
            return self.members(dice, reign.term, peers)
        if kind == "plain":
            return Entry(reign.term, "command", pack(self.operation(dice)))
        state = Machine(reign.log)
        play = Dice(self._plan.seed, str(self._plan.seed))
        start = play.pick("epoch", 1_000, 2**42)  # before and after the clock of the node
        time = max(start, state.time) + dice.pick("time", 0, 0, 1, 5, 5, 10, 11, -4, -30)
        if kind == "opening" or not state.sessions:
            limits = [dice.pick("sessions", 1, 2, 3, 3), dice.pick("idle", 10, 20, AGES, AGES)]
            limits += [dice.pick("responses", 1, 2, 9), dice.pick("size", 3, 6, 999, 999)]
            return Entry(reign.term, "command", with_header([time, SESSIONS, 0, 0, 0, 0], pack(limits)))
        request = (0, 0, 0, 0) if dice.chance("only a time", 0.15) else self.request(dice, state)
        return Entry(reign.term, "command", with_header([time, "", *request], pack(self.operation(dice))))
