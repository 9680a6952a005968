"""`Ahead`: the state of the replicated actors with all runs of this leader, committed or not.

It decides what each message, timer and request of an operator appends, and which stored message is next
(spec REPLICA-14). It waits for nothing and sends nothing; `Runner` does that.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Iterator, Sequence

from casty.base import platform
from casty.base.sorted_map import SortedMap, end_of
from casty.raft.types import Millis
from casty.replicated import layout
from casty.replicated.executor import OVERLOADED, Executor, Result, failure
from casty.replicated.layout import ACTORS, DEAD, DUE, OUTBOX, ROWS, TIMERS, Call, Channel, Letter
from casty.replicated.sessions import Response, Status
from casty.replicated.store import VERSION_BYTES, Batch, Origin, Run, Write, version_of
from casty.replicated.transaction import Transaction, UnreadableError

OUTBOX_MAX = 10_000
"""If so many messages wait for one receiver, a client's message that would add one fails (ACTOR-57)."""

BATCH_BYTES = 1 << 20
"""An entry ends at this size. A larger run has its own."""

_ARRAY_BYTES = 5


class Ahead:
    """Lives from a moment at which all of the leader's log is applied until one of its runs has no effect."""

    def __init__(
        self,
        data: SortedMap,
        stamps: Iterator[bytes],
        executor: Executor,
        bytes_max: int,
        is_replicated: Callable[[Channel], bool],
    ) -> None:
        """`data` is a copy of the committed state. `bytes_max` is the limit of a command."""
        self.data = data
        self.now = Millis(0)
        """The time for the next runs."""
        self.is_paused = False
        """The disks are full. Timers and messages between replicated actors wait, because they add state."""
        self.on_full: Callable[[], None] = lambda: None
        """Must call `take_batch`."""
        self.on_unreadable: Callable[[Call, UnreadableError], object] = lambda call, error: None
        """Called when a stored message cannot run."""
        self.problems: OrderedDict[bytes, str] = OrderedDict()
        """Why a channel or the timers of an actor wait, by their prefix."""
        self.ordinary: list[Channel] = []
        """The channels to ordinary actors that have got a message since the last batch."""
        self._stamps = stamps
        self._executor = executor
        self._bytes_max = bytes_max - _ARRAY_BYTES
        self._is_replicated = is_replicated
        self._runs: list[Run] = []
        self._encoded: list[bytes] = []
        self._size = 0
        self._ready: OrderedDict[Channel, None] = OrderedDict()
        """The channels that may have a message for a replicated actor."""
        self._unseen: bytes | None = OUTBOX
        """The channels from this key on are those of earlier leaders, and not in `_ready` yet."""
        self._postponed: dict[bytes, list[bytes]] = {}
        """The due keys of timers that wait, by the prefix of their actor. `data` lacks them meanwhile."""

    @property
    def size(self) -> int:
        """How many runs the next batch has."""
        return len(self._runs)

    def take_batch(self) -> Batch | None:
        """The runs since the last call; None if there are none."""
        if not self._runs:
            return None
        batch = Batch.of(self._runs, self._encoded)
        self._runs, self._encoded, self._size = [], [], 0
        return batch

    def add(self, run: Run, encoded: bytes | None = None) -> None:
        """Makes the run a part of the next batch, and of this state."""
        encoded = encoded or run.encode()
        if self._runs and self._size + len(encoded) > min(BATCH_BYTES, self._bytes_max):
            self.on_full()
        self._runs.append(run)
        self._encoded.append(encoded)
        self._size += len(encoded)
        run.write_to(self.data)

    def _add_result(self, origin: Origin, result: Result, more: Sequence[Write] = ()) -> Response | None:
        """Adds the run of a message that has succeeded. Otherwise returns its failure."""
        actor, read, response, record, writes, sent = result
        if response.status is not Status.OK:
            return response
        run = Run(origin, actor, read, record, [*more, *writes] if more else writes, *response)
        if len(encoded := run.encode()) > self._bytes_max:
            text = f"its changes and its reply have {len(encoded):,} bytes; the limit is {self._bytes_max:,}"
            return failure("MessageTooLargeError", text)
        self.add(run, encoded)
        for channel in sent:
            self.note(channel)
        return None

    # --------------------------------------------------------------------------------------------- requests

    def run_request(self, origin: Origin, call: Call) -> None:
        """Adds one run for a client's message. Raises UnreadableError, and then adds none."""
        result = self._executor.run(self.data, call, self.now, self._stamps)
        overload = self._overload(result.sent) if result.sent else None
        if failed := overload or self._add_result(origin, result):
            self.fail_request(origin, call.address, failed)

    def fail_request(self, origin: Origin, address: str, response: Response) -> None:
        """Adds a run that only answers."""
        actor = layout.actor_key(address)
        self.add(Run(origin, actor, version_of(self.data.get(actor)), None, (), *response))

    def _overload(self, sent: Sequence[Channel]) -> Response | None:
        for receiver, node in {channel[:2]: None for channel in sent}:
            if (size := self.data.count(layout.prefix_of(OUTBOX, f"{receiver}\0{node}"))) >= OUTBOX_MAX:
                return failure(OVERLOADED, f"{size:,} messages wait for {receiver}; see `casty actors outbox`")
        return None

    # ------------------------------------------------------------------------------------- stored messages

    def note(self, channel: Channel) -> None:
        """Notes that a channel has a message."""
        if not self._is_replicated(channel):
            self.ordinary.append(channel)
        elif not self.problems or channel.prefix() not in self.problems:
            self._ready[channel] = None

    @property
    def next_time(self) -> Millis | None:
        """When `run_stored` has something to do; None if there is nothing."""
        if (self._ready and not self.is_paused) or self._unseen is not None:
            return Millis(0)
        due = None if self.is_paused else self.data.first(DUE)
        return None if due is None else layout.time_of(due[1:])

    def run_stored(self) -> bool:
        """Runs the next timer that is due, and the next message of the outbox. Returns False if there is
        none."""
        due = None if self.is_paused else self.data.first(DUE)
        if is_due := due is not None and layout.time_of(due[1:]) <= self.now:
            self._run_timer(due or b"")
        if self._unseen is not None:
            key = self.data.first(OUTBOX, self._unseen)
            self._unseen = None if key is None else end_of(key[:-VERSION_BYTES])
            if key is not None:
                self.note(Channel.of(key))
        if self._ready and not self.is_paused:
            self._run_message(self._ready.popitem(last=False)[0])
        return is_due or bool(self._ready and not self.is_paused) or self._unseen is not None

    def _run_message(self, channel: Channel) -> None:
        prefix = channel.prefix()
        if (key := self.data.first(prefix)) is None:
            return
        letter = Letter.decode(self.data.get(key) or b"")
        call = Call(channel.receiver, letter.message, letter.context)
        try:
            result = self._executor.run(self.data, call, self.now, self._stamps)
        except UnreadableError as error:
            self.problems[prefix] = str(error)
            self.on_unreadable(call, error)
            return
        if failed := self._add_result([prefix, key], _without_reply(result), [[key]]):
            dead = self._dead_letter(DEAD + key[1:], letter, failed)
            self.add(Run([prefix, key], result.actor, result.read, None, [[key], dead]))
        if self.data.first(prefix) is not None:
            self._ready[channel] = None

    def _run_timer(self, due: bytes) -> None:
        if (timer := layout.timer_at(self.data, due)) is None:  # its actors were retired
            self.add(Run([due, due], writes=[[due]]))
            return
        key, letter = timer
        address = layout.owner_of(key)
        prefix, call = layout.prefix_of(TIMERS, address), Call(address, letter.message, letter.context)
        try:
            if prefix not in self.problems:
                result = self._executor.run(self.data, call, self.now, self._stamps, timer)
                self._end_timer(due, timer, result)
                return
        except UnreadableError as error:
            self.problems[prefix] = str(error)
            self.on_unreadable(call, error)
        self.data.delete(due)
        self._postponed.setdefault(prefix, []).append(due)

    def _end_timer(self, due: bytes, timer: tuple[bytes, Letter], result: Result) -> None:
        (key, letter), failed = timer, None
        if result.record is not None or result.response.status is not Status.OK:  # otherwise it was a query
            failed = self._add_result([due, due], _without_reply(result))
            if failed is None:
                return
        address = layout.owner_of(key)
        transaction = Transaction(self._executor.environment, self.data, address, self.now, None)
        transaction.fire_timer(key, letter)
        writes = list(transaction.timer_writes())
        if failed is not None:  # a timer that repeats has one dead letter, its latest
            dead = Channel(address, "", address).prefix(DEAD) + key[-VERSION_BYTES:]
            writes.append(self._dead_letter(dead, letter, failed))
        self.add(Run([due, due], result.actor, result.read, next(self._stamps), writes))

    def _dead_letter(self, key: bytes, letter: Letter, failed: Response) -> Write:
        """The write that stores a dead letter. Its text is cut if the message almost fills an entry."""
        room = max(0, self._bytes_max - len(letter.encode()) - 8 * len(key) - 256)
        return [key, letter._replace(time=self.now, detail=failed.data[:room].decode(errors="ignore")).encode()]

    def retry(self, count: int) -> None:
        """Tries some of the channels and timers again that wait, those first that were tried longest ago."""
        for prefix in [prefix for prefix, _ in zip(self.problems, range(count), strict=False)]:
            del self.problems[prefix]
            if prefix.startswith(OUTBOX):
                self.note(Channel.of(prefix))
            for due in self._postponed.pop(prefix, ()):
                if layout.timer_at(self.data, due) is not None:
                    self.data.set(due, b"")

    # ------------------------------------------------------------------------------------ without user code

    def remove(self, key: bytes) -> bool:
        """Adds a run that removes a message, a dead letter or a timer. Returns False if it is not there."""
        if (value := self.data.get(key)) is None:
            return False
        if key.startswith(TIMERS):
            actor, writes = (
                layout.actor_key(layout.owner_of(key)),
                [[key], [layout.due_key(key, layout.time_of(value))]],
            )
            self.add(Run([key, key], actor, version_of(self.data.get(actor)), next(self._stamps), writes))
        else:
            self.add(Run([key, key], writes=[[key]]))
        return True

    def send_again(self, key: bytes) -> bool:
        """Adds a run that puts a dead letter at the end of its channel. Returns False if it is not there."""
        if (value := self.data.get(key)) is None:
            return False
        channel, delivery_id = Channel.of(key), platform.current().random.randbytes(16)
        letter = Letter.decode(value)._replace(time=self.now, detail=delivery_id)
        self.add(Run([key, key], writes=[[key], [channel.prefix() + next(self._stamps), letter.encode()]]))
        self.note(channel)
        return True

    def has_actors(self, name: str) -> bool:
        """Whether some actor has this name."""
        return (
            self.data.get(key := layout.actor_key(name)) is not None or self.data.first(key + b"/") is not None
        )

    def retire(self, name: str) -> bool:
        """Adds a run that deletes all actors with this name."""
        prefixes = [space + name.encode() + end for space in (ACTORS, ROWS, TIMERS) for end in (b"/", b"\0")]
        self.add(Run([], writes=[[layout.actor_key(name)], *map(layout.deletion, prefixes)]))
        return True


def _without_reply(result: Result) -> Result:
    """The result of a stored message, which has no asker."""
    return result._replace(response=Response(Status.OK)) if result.response.status is Status.OK else result
