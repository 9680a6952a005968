"""`LeaseTable`, the state machine `$leases`: which node holds which lease. Pure.

It knows no time. A node that takes a lease from another one names the last renewal that it has seen, and gets
the lease only if there was no later one. `casty.replicated.lease_times` says when a node may try.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Any, Final, NamedTuple

from casty.log.requests import RECOVERED, are_counts, decode_request
from casty.replicated.sessions import Response, Status
from casty.values.packing import is_array, pack, unpack

LEASES: Final = "$leases"


class Grant(NamedTuple):
    """A lease that a node holds."""

    holder: str
    """Its node id."""
    store: bytes
    boot: bytes
    """Its store id and boot id, which name its process."""
    token: int
    """The index of the entry that granted the lease. So each holder has a higher one than those before."""
    revision: int
    """The index of the last entry that granted or renewed it."""
    millis: int
    """Its duration."""


class LeaseTable:
    """All leases that are held, by name (spec LEASE-1)."""

    def __init__(self) -> None:
        self.grants: dict[str, Grant] = {}
        self.on_change: Callable[[str], None] = lambda name: None
        """Called with the name of each lease that was taken, renewed, released or restored."""
        self.on_restored: Callable[[], None] = lambda: None
        """Called after a snapshot, in which any lease may have been taken and released unseen."""

    def apply(self, command: Any, index: int) -> int | Response:
        """Returns the index if the command has changed the table, else 0. A malformed command has no effect."""
        match command:
            case ["take", str(name), revision, str(holder), bytes(store), bytes(boot), millis] if are_counts(
                [revision, millis]
            ):
                return self._take(name, revision, Grant(holder, store, boot, index, index, millis))
            case ["renew" | "release" as what, str(name), int(token)]:
                grant = self.grants.get(name)
                if grant is None or grant.token != token:
                    return 0
                if what == "renew":
                    self.grants[name] = grant._replace(revision=index)
                else:
                    del self.grants[name]
                self.on_change(name)
                return index
            case _:
                return Response(Status.FAILED, f"{LEASES} takes no {command!r:.200}".encode(errors="replace"))

    def _take(self, name: str, revision: int, wanted: Grant) -> int:
        grant = self.grants.get(name)
        if revision != (grant.revision if grant is not None else 0):
            return 0
        self.grants[name] = wanted
        self.on_change(name)
        return wanted.token

    def snapshot(self) -> bytes:
        """The state (spec LEASE-2); empty if no lease is held."""
        return pack([[name, *grant] for name, grant in self.grants.items()]) if self.grants else b""

    def restore(self, data: bytes) -> None:
        """Replaces the state by that of a snapshot. Raises ValueError for an invalid one."""
        rows: Any = unpack(data) if data else []  # every other form raises one of these errors
        before, self.grants = self.grants, {}
        try:
            for name, holder, store, boot, *numbers in rows:
                token, revision, millis = map(int, numbers)
                self.grants[str(name)] = Grant(str(holder), bytes(store), bytes(boot), token, revision, millis)
        except (TypeError, ValueError):
            msg = f"the state of {LEASES} is {rows!r:.200}; expected arrays of name, holder and numbers"
            raise ValueError(msg) from None
        for name in before | self.grants:
            self.on_change(name)
        self.on_restored()


class PendingLeases:
    """The commands for `$leases` that are committed, but not applied yet (spec LEASE-4).

    They show that a renewal will succeed, so a holder need not wait for the user's commands before it.
    """

    def __init__(self) -> None:
        self._pending: deque[tuple[int, bool, list[Any]]] = deque()
        """Each with its index, and whether it has a session: such a command may be a copy without effect."""
        self._unknown_until = 0

    def skip_to(self, index: int) -> None:
        """Notes that the entries up to this one were not seen here."""
        self._unknown_until = index

    def note(self, index: int, data: bytes, applied: int) -> None:
        """Notes a committed entry that may be a command for `$leases`. `applied` is the last applied index."""
        self._forget(applied)
        try:
            request = decode_request(data)
            command = unpack(request.command) if request.machine == LEASES else None
        except Exception:  # the applier reports it
            self.skip_to(index)
            return
        if request.machine == RECOVERED:
            self.skip_to(index)
        elif is_array(command):
            self._pending.append((index, request.session != 0, command))

    def will_hold(self, table: LeaseTable, name: str, token: int, applied: int) -> bool:
        """Whether it is certain that the lease still has this token when all noted commands are applied."""
        self._forget(applied)
        grant = table.grants.get(name)
        if applied < self._unknown_until or grant is None or grant.token != token:
            return False
        revisions = [grant.revision]
        for index, has_session, command in self._pending:
            if command[1:2] != [name]:
                continue
            if command == ["renew", name, token] and type(command[2]) is int:
                revisions = [*revisions, index] if has_session else [index]
            elif command[:3] == ["release", name, token] or (
                command[0] == "take" and command[2:3] in [[each] for each in revisions]
            ):
                return False
        return True

    def _forget(self, applied: int) -> None:
        while self._pending and self._pending[0][0] <= applied:
            self._pending.popleft()
