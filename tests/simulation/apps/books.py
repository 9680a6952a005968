"""`Books`: the true state of the accounts. It checks each run at the moment at which the run takes effect.

`engine` says which runs each batch has. So the books know what `receive` saw and did, and compare that with
their own accounts, outbox and timers.
"""

from __future__ import annotations

import math
import re
from bisect import bisect_left
from collections import Counter, defaultdict, deque
from uuid import UUID

from casty.replicated.layout import LAST_TOKEN, SESSIONS
from casty.replicated.store import Writes
from casty.testing.history import History
from tests.simulation.apps.accounts import PAYMENTS, Attempt, Order, State, worth

RUN_ID = re.compile(r"run-[0-9a-f]{32}")


class Books:
    def __init__(self, history: History) -> None:
        self.attempts: dict[str, Attempt] = {}
        """All runs, by id."""
        self.effects: dict[tuple[int, int], Attempt] = {}
        """Those that took effect, by the stamp of their batch and their place in it."""
        self.proposed: dict[bytes, list[Attempt]] = {}
        """The runs of each batch that a leader has made, by its stamp."""
        self.stamps: list[bytes] = [b""]
        """Of the batches that took effect, in order."""
        self.sessions: set[bytes] = set()
        """Those that are open in the latest store. After a restore it lacks the older ones."""
        self._tokens: dict[bytes, int] = {}
        """The last token of any lease, by the stamps of the batches that have changed it."""
        self.timers_may_wait = False
        """Whether disks were full. A timer that waits for room holds up no other."""
        self.restores = 0
        self.charged: set[int | str] = set()
        """The charges whose `receive` has returned, by their source."""
        self._history = history
        self._delivery_ids: dict[int | str, UUID | None] = {}
        """The charges that were ever committed, by their source. None until the first delivery."""
        self._clear()

    def _clear(self) -> None:
        self.states: dict[str, list[State]] = defaultdict(lambda: [State()])
        """All states of each account, in order."""
        self.outbox: dict[tuple[str, str], deque[Order]] = defaultdict(deque)
        """By sender and receiver. Charges stay in it."""
        self.timers: dict[str, dict[tuple[str, str], int]] = defaultdict(dict)
        """For each account: when each is due in milliseconds, by its hold and its kind."""
        self.dead_letters: list[Order] = []
        self._visits: Counter[str] = Counter()
        self._time = 0.0

    def note_batch(self, stamp: bytes, writes: Writes, member: str) -> None:
        """Each member reports each batch that takes effect, also again after a restart."""
        if stamp <= self.stamps[-1]:
            if self.stamps[bisect_left(self.stamps, stamp)] != stamp:
                self._history.violate("all members have one log", f"only {member} applies {stamp.hex()}")
            return
        self.stamps.append(stamp)
        for key, value in writes.keys.items():
            if key.startswith(SESSIONS):
                (self.sessions.discard if value is None else self.sessions.add)(key.removeprefix(SESSIONS))
        if (token := writes.keys.get(LAST_TOKEN)) is not None:
            self._tokens[stamp] = int.from_bytes(token)
        index = int.from_bytes(stamp)
        for place, attempt in enumerate(self.proposed[stamp]):
            if isinstance(attempt.order.source, int):
                self._history.apply(self._history.calls[attempt.order.source], index, member, place)
            self.effects[index, place] = attempt
            self._enter(attempt)

    def go_back(self, stamp: bytes) -> None:
        """Takes back the effects after this batch."""
        index = int.from_bytes(stamp)
        self._history.go_back(index)
        self.effects = {at: attempt for at, attempt in self.effects.items() if at[0] <= index}
        self.stamps = [each for each in self.stamps if each <= stamp]
        self._tokens = {at: token for at, token in self._tokens.items() if at <= stamp}
        self.sessions.clear()
        self.restores += 1
        self._clear()
        for attempt in self.effects.values():
            self._enter(attempt)

    @property
    def last_token(self) -> int:
        """The store has granted no lease with a higher one."""
        return max(self._tokens.values(), default=0)

    def _enter(self, attempt: Attempt) -> None:
        account, order, after = attempt.account, attempt.order, attempt.after
        state, visits = self.states[account][-1], self._visits[account]
        if attempt.before != state or attempt.visits not in (None, visits):
            self._history.violate("a run has read the true state", f"{attempt}; expected {state}, {visits=}")
        if attempt.time < self._time:
            self._history.violate("the time of the store never decreases", f"{attempt} follows {self._time}")
        self._time = attempt.time
        if order.kind in ("expire", "tick"):
            self._fire(attempt)
        elif isinstance(order.source, str):
            self._consume(attempt)
        attempt.position = len(self.states[account]) - (after is None or after == state)
        if after is None or after == state:
            self._send(attempt)
            return
        self.states[account].append(after)
        self._visits[account] = visits + (attempt.visits is not None) if after.run else 0
        timers, holds = self.timers[account], {key for key, _, _ in after.holds}
        if order.kind == "hold":
            for kind, seconds in (("expire", order.seconds), ("tick", order.interval)):
                if seconds:
                    timers[attempt.id, kind] = _millis(attempt.time) + math.ceil(seconds * 1000)
        self.timers[account] = {timer: due for timer, due in timers.items() if timer[0] in holds}
        self._send(attempt)

    def _send(self, attempt: Attempt) -> None:
        for receiver, order in attempt.sent if attempt.after is not None else ():
            self.outbox[attempt.account, receiver].append(order)
            if receiver == PAYMENTS:
                self._delivery_ids.setdefault(order.source, None)

    def _consume(self, attempt: Attempt) -> None:
        order = attempt.order
        waiting = self.outbox[self.attempts[str(order.source)].account, attempt.account]
        if order not in waiting:
            self._history.violate("a sent message takes effect once, after its sender", str(attempt))
        elif (first := waiting.popleft()) != order:
            self._history.violate("sent messages keep their order", f"{attempt} overtakes {first}")
        elif attempt.after is None:
            self.dead_letters.append(order)

    def _fire(self, attempt: Attempt) -> None:
        timers, hold = self.timers[attempt.account], str(attempt.order.source)
        due, now = timers.pop((hold, attempt.order.kind), None), _millis(attempt.time)
        if due is None:
            self._history.violate("a timer fires once, and not after its end", str(attempt))
        elif now < due or (due > min(timers.values(), default=due) and not self.timers_may_wait):
            self._history.violate("timers fire at their times, in order", f"{attempt}, {due=}, before {timers}")
        elif attempt.order.kind == "tick":
            interval = math.ceil(self.attempts[hold].order.interval * 1000)
            timers[hold, "tick"] = now + interval - (now - due) % interval

    def note_charge(self, charge: Order, delivery_id: UUID | None, *, has_failed: bool) -> None:
        """The ordinary actor has got a charge."""
        if charge.source not in self._delivery_ids:
            self._history.violate("a message is sent only after the commit", str(charge))
        elif delivery_id is None or self._delivery_ids[charge.source] not in (None, delivery_id):
            self._history.violate("a repetition has the same delivery id", f"{charge} has {delivery_id}")
        self._delivery_ids[charge.source] = delivery_id
        channel = list(self.outbox[self.attempts[str(charge.source)].account, PAYMENTS])
        earlier = channel[: channel.index(charge)] if charge in channel else []
        if missing := [each for each in earlier if each.source not in self.charged]:
            self._history.violate("sent messages keep their order", f"{charge} overtakes {missing[0]}")
        if not has_failed:
            self.charged.add(charge.source)

    @property
    def waiting(self) -> list[object]:
        """The messages and timers that must still be handled."""
        found: list[object] = [timer for timers in self.timers.values() for timer in timers]
        for (_, receiver), orders in self.outbox.items():
            found += [order for order in orders if receiver != PAYMENTS or order.source not in self.charged]
        return found

    @property
    def total(self) -> int:
        """The money in accounts, on its way, charged, and in dead letters. It begins at 0."""
        orders = [*self.dead_letters, *(order for orders in self.outbox.values() for order in orders)]
        return sum(order.amount for order in orders) + sum(worth(states[-1]) for states in self.states.values())

    def position(self, account: str, run: str, least: int, guarantee: str) -> int:
        """Which state of the account an answer shows. It must be that at `least`, or a later one."""
        runs = [state.run for state in self.states[account]]
        if run in runs[least:]:
            return runs.index(run, least)
        self._history.violate(guarantee, f"{account} has answered {run!r}; expected one of {runs[least:]}")
        return least


def _millis(seconds: float) -> int:
    return round(seconds * 1000)
