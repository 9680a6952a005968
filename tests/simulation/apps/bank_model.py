"""A serial reference model of the accounts and their transactions.

`engine` reports which transactions each batch contains, and each `Run` records what `receive` saw and did. When
a batch is applied, the model replays its runs in order, and checks each against the model's own accounts,
outbox, timers, idempotency keys and jobs.
"""

import math
from bisect import bisect_left
from collections import Counter, defaultdict, deque
from collections.abc import Hashable, Mapping, Sequence
from datetime import timedelta
from typing import NamedTuple

from casty.replicated.store.clock import due_after
from casty.replicated.store.keys import LAST_TOKEN, PAUSES, SESSIONS
from casty.replicated.store.state_machine import Writes
from casty.testing.history import History
from tests.simulation.apps.accounts import KEY_SECONDS, Answer, Notice, Order, Run, State, total_funds
from tests.simulation.apps.jobs import Jobs

type AccountStates = dict[str, State]
"""The state of every account between two transactions, by address."""

type CausationId = tuple[Hashable, ...]
"""Everything that a message or job id may depend on (ACTOR-82). The first item is the kind of cause."""

NEW = State()


class ModelTimer(NamedTuple):
    """A pending timer in the model."""

    due: int
    """The deadline, in milliseconds of store time."""
    cause: CausationId
    may_wait: bool
    """Whether the timer may be delayed, because it asks accounts that the leader may be unable to read."""


class BankModel:
    """The expected state of the accounts, built from the committed runs."""

    def __init__(self, history: History) -> None:
        self.runs: dict[str, Run] = {}
        """Every run that began a transaction, committed or not, by id."""
        self.effects: dict[tuple[int, int], Run] = {}
        """The committed runs, by the revision of their batch and their position in it."""
        self.keyed: dict[tuple[str, int | str], list[Run]] = defaultdict(list)
        """The committed runs that had an idempotency key, by account and key. A restore removes none."""
        self.jobs = Jobs(history)
        self.proposed: dict[bytes, list[Run]] = {}
        """The runs in each batch that a leader proposed, by revision."""
        self.revisions: list[bytes] = [b""]
        """The revisions of the applied batches, in order."""
        self.sessions: set[bytes] = set()
        """The ids of the open sessions, except those opened before the last restore."""
        self._tokens: dict[bytes, int] = {}
        """The highest fencing token granted so far, at each revision that changed it."""
        self.timers_may_wait = False
        """Whether timers may fire out of order, because one that waits for free space blocks no others."""
        self._is_paused = False
        """Whether all actors are paused, as of the latest batch."""
        self.restores = 0
        self.counts: Counter[str] = Counter()
        self._history = history
        self._clear()

    def _clear(self) -> None:
        self.states: list[AccountStates] = [{}]
        """The history of the accounts' states, oldest first."""
        self.outbox: dict[tuple[str, str], deque[tuple[Order, CausationId]]] = defaultdict(deque)
        """The undelivered messages, by sender and receiver."""
        self.timers: dict[str, dict[tuple[str, str], ModelTimer]] = defaultdict(dict)
        """The pending timers of each account, by hold key and timer kind."""
        self.dead_letters: list[Order] = []
        self.time = 0.0
        """The store time of the last transaction, in seconds."""
        self._kept: dict[str, Run] = {}
        """The committed runs that did not raise and were not rolled back, by id."""
        self._job_causes: dict[str, CausationId] = {}
        self._answers: dict[tuple[str, int | str], Run] = {}
        """The runs whose replies are stored for retries, by account and idempotency key."""
        self.jobs.clear()

    def record_batch(self, revision: bytes, writes: Writes, member: str) -> None:
        """Check and replay a batch the first time any member applies it.

        Every member reports every batch, and reports it again when it replays its log after a restart.
        """
        if revision <= self.revisions[-1]:
            if self.revisions[bisect_left(self.revisions, revision)] != revision:
                self._history.violate(
                    "all members apply the same batches", f"only {member} applies {revision.hex()}"
                )
            return
        self.revisions.append(revision)
        for key, value in writes.keys.items():
            if key.startswith(SESSIONS):
                (self.sessions.discard if value is None else self.sessions.add)(key.removeprefix(SESSIONS))
        if (token := writes.keys.get(LAST_TOKEN)) is not None:
            self._tokens[revision] = int.from_bytes(token)
        index = int.from_bytes(revision)
        if PAUSES in writes.keys:
            self._is_paused = writes.keys[PAUSES] is not None
        for place, run in enumerate(self.proposed[revision]):
            if self._is_paused and (run.result is not None or isinstance(run.order, Notice)):
                self._history.violate("a pause blocks timers, sent messages and results", str(run))
            if isinstance(source := run.order.source, int):
                self._history.apply(self._history.calls[source], index, member, place)
            elif source.startswith("key"):
                self.keyed[run.account, source].append(run)
            self.effects[index, place] = run
            self._apply_transaction(run)

    def go_back(self, revision: bytes) -> None:
        """Discard everything after `revision`, as a restore does."""
        index = int.from_bytes(revision)
        self._history.go_back(index)
        self.effects = {at: run for at, run in self.effects.items() if at[0] <= index}
        self.revisions = [each for each in self.revisions if each <= revision]
        self._tokens = {at: token for at, token in self._tokens.items() if at <= revision}
        self.sessions.clear()
        self.restores += 1
        self._clear()
        for run in self.effects.values():
            self._apply_transaction(run)

    @property
    def last_token(self) -> int:
        """The highest fencing token that the store has granted."""
        return max(self._tokens.values(), default=0)

    # --------------------------------------------------------------------------------------------- transactions

    def _apply_transaction(self, first: Run) -> None:
        """Check the transaction that began with the run `first`, and apply it to the model."""
        if first.time < self.time:
            self._history.violate("store time never decreases", f"{first} follows {self.time}")
        self.time = first.time
        cause = self._consume(first)
        numbers = Counter[Hashable]()
        states, kept = self._replay(first, self.states[-1], ())
        if states != self.states[-1]:
            self.states.append(states)
        first.position = len(self.states) - 1
        for run in kept:
            self._record_effects(run, cause, numbers)

    def _replay(
        self, run: Run, before: AccountStates, chain: tuple[str, ...]
    ) -> tuple[AccountStates, list[Run]]:
        """Check a run and its nested asks, and return the resulting states and the runs not rolled back.

        `chain` lists the accounts that are waiting for this run's reply.
        """
        state = before.get(run.account, NEW)
        states = before
        kept = list[Run]()
        if run.before not in (state, state._replace(visits=None)):
            self._history.violate("a run reads the committed state", f"{run}; expected {state}")
        chain = (*chain, run.account)
        for ask, (other, answer) in zip(run.order.asks, run.asked, strict=False):  # an error skips the rest
            expected: Answer | None = None
            if ask.account in chain:
                expected = Answer("ReentrancyError", "")
            elif ask.order is None:
                expected = Answer("", states.get(ask.account, NEW).run)
            elif other is not None and (other.account, other.order) == (ask.account, ask.order):
                expected = Answer(other.error, other.id)
                states, runs = self._replay(other, states, chain)
                kept += runs
            if answer != expected:
                self._history.violate("an ask gets its answer", f"{ask} got {answer}; expected {expected}")
            self.counts[f"ask in receive: {answer.error or 'done'}"] += 1
        if run.after is None:
            self.counts["asks undone"] += len(kept)
            return before, []
        after = run.after._replace(visits=state.visits) if run.after.visits is None else run.after
        return states | {run.account: after}, [*kept, run]

    def _record_effects(self, run: Run, cause: CausationId, numbers: Counter[Hashable]) -> None:
        """Add the messages, timers and jobs that a committed run created to the model.

        `numbers` counts these within the transaction, so that each gets a distinct causation id.
        """

        def derive(kind: str, detail: Hashable) -> CausationId:
            numbers[run.account, kind, detail] += 1
            return kind, cause, run.account, detail, numbers[run.account, kind, detail]

        assert run.after is not None, "only runs that did not raise have effects"
        self._kept[run.id] = run
        order = run.order
        timers = self.timers[run.account]
        now = _millis(run.time)
        for receiver, notice in run.sent:
            self.outbox[run.account, receiver].append((notice, derive("send", receiver)))
        if order.kind == "hold":
            delay = math.ceil(timedelta(seconds=order.seconds).total_seconds() * 1000)
            due = now + delay if order.is_dated else due_after(now, max(0, delay))
            timer = derive("timer", due if order.is_dated else None)
            timers[run.id, "expire"] = ModelTimer(max(now, due), timer, may_wait=bool(order.asks))
            if order.interval:
                due = due_after(now, math.ceil(order.interval * 1000))
                timers[run.id, "tick"] = ModelTimer(due, derive("timer", None), may_wait=False)
        holds = {key for key, _, _ in run.after.holds}
        self.timers[run.account] = {key: timer for key, timer in timers.items() if key[0] in holds}
        if run.cancelled:
            self.jobs.cancel(run.cancelled)
        if run.job is not None:
            self._job_causes[run.id] = derive("job", type(run.job[0]).__name__)
            self.jobs.enqueue(run, *run.job, self._job_causes[run.id])
        if order.kind == "close":
            self.jobs.close(run.account)

    # ---------------------------------------------------------------------------------------- incoming messages

    def _consume(self, run: Run) -> CausationId:
        """Check that the run's message was deliverable, mark it as delivered, and return its causation id."""
        order = run.order
        if run.result is not None:
            self.jobs.end(run.account, run.result)
            return self._job_causes.get(run.result.job.run, ())
        if not isinstance(order, Notice):
            return ("call", run.id) if isinstance(order.source, int) else self._use_key(run)
        if isinstance(order.source, int):
            self._history.violate("clients send no internal messages", str(run))
            return ()
        return self._fire(run) if order.kind in ("expire", "tick") else self._deliver(run)

    def _use_key(self, run: Run) -> CausationId:
        place = run.account, run.order.source
        if (first := self._answers.get(place)) is not None and not has_expired(first, run.time):
            self._history.violate("an idempotency key takes effect once", f"{run} follows {first}")
        if run.error != "ActorFailedError":
            self._answers[place] = run
        return "key", run.account, run.order

    def _deliver(self, run: Run) -> CausationId:
        sender = self._kept.get(str(run.order.source))
        waiting = self.outbox[sender.account if sender else "", run.account]
        if not any(order == run.order for order, _ in waiting):
            self._history.violate("a sent message takes effect once, after its sender", str(run))
            return ()
        first, cause = waiting.popleft()
        if first != run.order:
            self._history.violate("sent messages keep their order", f"{run} overtakes {first}")
        elif run.after is None:
            self.dead_letters.append(first)
        return cause

    def _fire(self, run: Run) -> CausationId:
        timers = self.timers[run.account]
        hold = str(run.order.source)
        now = _millis(run.time)
        if (timer := timers.pop((hold, run.order.kind), None)) is None:
            self._history.violate("a timer fires once, and never after cancellation", str(run))
            return ()
        overtakes = any(other.due < timer.due and not other.may_wait for other in timers.values())
        if now < timer.due or (overtakes and not self.timers_may_wait):
            self._history.violate("timers fire in order, and never early", f"{run}, {timer}, before {timers}")
        if run.order.kind == "expire":
            return timer.cause
        interval = math.ceil(self._kept[hold].order.interval * 1000)
        timers[hold, "tick"] = timer._replace(due=now + interval - (now - timer.due) % interval)
        return *timer.cause, timer.due

    # -------------------------------------------------------------------------------------------------- queries

    @property
    def waiting(self) -> list[object]:
        """The messages, timers and jobs that must still be handled."""
        timers = [timer for timers in self.timers.values() for timer in timers]
        return [*timers, *self._undelivered] or [*self.jobs.waiting]

    @property
    def _undelivered(self) -> list[Order]:
        return [order for orders in self.outbox.values() for order, _ in orders]

    @property
    def total(self) -> int:
        """The sum of the money in accounts, undelivered messages and dead letters, which must stay 0."""
        orders = [*self.dead_letters, *self._undelivered]
        return sum(order.amount for order in orders) + sum(map(total_funds, self.states[-1].values()))

    def runs_of(self, accounts: Sequence[str], position: int = -1) -> list[str]:
        """Return the correct reply to a `Statement` about `accounts`, at an index in `states`."""
        return [self.states[position].get(account, NEW).run for account in accounts]

    def position(self, accounts: Sequence[str], runs: list[str], least: int, guarantee: str) -> int:
        """Return the first index in `states`, from `least` on, at which `runs` is the correct reply.

        If there is none, report a violation of `guarantee`.
        """
        for position in range(least, len(self.states)):
            if self.runs_of(accounts, position) == runs:
                return position
        true = [self.runs_of(accounts, position) for position in range(least, len(self.states))]
        self._history.violate(guarantee, f"{accounts} replied {runs}; expected one of {true}")
        return least

    def position_of_all(self, runs: Mapping[str, str | None], least: int) -> int:
        """Return the first index in `states`, from `least` on, that matches a copy of all accounts.

        A value of None in `runs` matches any state of that account.
        """
        copy = {account: runs.get(account, "") for account in self.states[-1] | dict(runs)}
        known = {account: run for account, run in copy.items() if run is not None}
        return self.position(list(known), list(known.values()), least, "UpToDate shows one committed state")


def has_expired(first: Run, time: float) -> bool:
    """Return whether the idempotency key of the run `first` has expired at the store time `time`."""
    return _millis(time) >= _millis(first.time) + _millis(KEY_SECONDS)


def _millis(seconds: float) -> int:
    return round(seconds * 1000)
