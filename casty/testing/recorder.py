"""`Recorder`: reports the messages of any program to a `History`, without the program's help.

Each batch stores the replies of the messages that it has run. So the store shows which have taken effect.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from typing import Any, cast

from casty.cluster.system import DistributedActorSystem, parts_of
from casty.errors import CastyError
from casty.replicated import session_client
from casty.replicated.layout import REPLIES
from casty.replicated.requests import SESSION_BYTES, Done, Response
from casty.replicated.store import Store, Writes
from casty.testing.history import Call, History
from casty.values.packing import unpack


class Recorder:
    """Equal messages are told apart by their sessions and serials. Those of Casty itself are left out."""

    def __init__(self) -> None:
        self.history = History()
        self._sent: dict[session_client.Call, Call] = {}
        """The calls that may still get a serial, or another one."""
        self._calls: dict[tuple[bytes, int], Call] = {}
        """By session and serial. A call has several if its session ends."""

    def attach(self, system: DistributedActorSystem, *, is_member: bool) -> None:
        """Records what this node does from now on."""
        parts, name = parts_of(system), str(system.node_id)
        session: Any = parts.replica_client.session
        begin = session.begin

        def recorded(address: str, message: bytes, context: bytes | None, seconds: float, done: Done) -> object:
            if not address or address.startswith("$"):
                return begin(address, message, context, seconds, done)
            call = self.history.begin(session, f"{message!r:.100} from {name} to {address}")
            sent = begin(address, message, context, seconds, partial(self._end, call, done))
            self._sent[sent] = call
            return sent

        session.begin = recorded
        if is_member:
            parts.replicas.store.subscribe(partial(self._note_batch, parts.replicas.store, name))

    def _end(self, call: Call, done: Done, outcome: Response | CastyError) -> None:
        self.history.end(call, None if isinstance(outcome, Response) else outcome)
        done(outcome)

    def _note_batch(self, store: Store, member: str, writes: Writes | None) -> None:
        for sent, call in list(self._sent.items()):
            if sent.session is not None:
                self._calls[sent.session.id, sent.serial] = call
            if sent.done is None:
                del self._sent[sent]
        for place, request in enumerate(_requests_in(writes)):
            if (found := self._calls.get(request)) is not None:
                self.history.apply(found, int.from_bytes(store.stamp), member, place)


def _requests_in(writes: Writes | None) -> Iterator[tuple[bytes, int]]:
    """The session and the serial of each message that a batch has run."""
    for key, value in writes.keys.items() if writes is not None else ():
        if key.startswith(REPLIES) and value is not None:
            for serial, _, _ in cast("list[Any]", unpack(value)):
                yield key[len(REPLIES) :][:SESSION_BYTES], serial
