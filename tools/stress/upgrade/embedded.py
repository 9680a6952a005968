"""Checks that the new version opens an embedded node's directory and backup from the old version."""

from dataclasses import astuple
from typing import Final

from stress.nodes import CheckError
from stress.transfers.accounts import OPENING_BALANCE, Statement, Transfer
from stress.upgrade.ledger import Reply
from stress.upgrade.process import ACCOUNTS
from stress.upgrade.processes import Processes

NAME: Final = "embedded"

DELAY_SECONDS: Final = 3600.0
"""The delay of each transfer's timer. None fires during a run, so only transfers change the accounts."""


class Embedded(Processes):
    """The upgrade drill for a single embedded node, which it restarts alternately on both versions."""

    async def run(self) -> None:
        """Upgrade, roll back, deploy indexes, and restore the old version's backup."""
        replies: dict[Transfer, Reply] = {}
        await self._open("old", "data")
        await self._call(NAME, "issue_cards")
        await self._check_format(NAME)
        await self._transfer(replies)
        await self._call(NAME, "snapshot")
        statements = await self._transfer(replies)
        backup = str(self._nodes.folder / "embedded.casty")
        await self._casty("old", "backup", "create", backup, "--seeds", self._nodes.running[NAME].listen)
        backed_up_replies = replies.copy()
        backed_up_statements = statements
        await self._stop(NAME)

        for version in ("new", "old"):
            await self._open(version, "data")
            statements = await self._verify(replies, statements)
            await self._check_format(NAME)
            await self._stop(NAME)

        await self._open("new", "data", has_features=True)
        await self._check_features([NAME])  # before the transfers, which would supply missing entries
        await self._verify(replies, statements)
        await self._check_features([NAME])
        await self._stop(NAME)

        await self._casty("new", "restore", backup, str(self._nodes.folder / "restored"), "--node-id", "n1")
        await self._open("new", "restored")
        await self._casty("new", "actors", "resume", "--seeds", self._nodes.running[NAME].listen)
        await self._verify(backed_up_replies, backed_up_statements)
        await self._check_format(NAME)
        await self._stop(NAME)

    async def _open(self, version: str, directory: str, **options: object) -> None:
        await self._start(NAME, version, "embedded", directory=str(self._nodes.folder / directory), **options)

    async def _verify(self, replies: dict[Transfer, Reply], statements: list[Statement]) -> list[Statement]:
        """Check that the node has kept its data, then make more transfers and return the accounts' new state.

        The accounts must equal `statements`, and each transfer in `replies` must get the same reply when
        resent.
        """
        node = f"the embedded node ({self.versions[NAME]})"
        if await self._statements(NAME) != statements:
            raise CheckError(f"{node} sees other accounts than those that were stored")
        for transfer, original in replies.items():
            reply = Reply(*await self._call(NAME, "submit", astuple(transfer)))
            if reply != original:
                raise CheckError(f"{node} resent transfer {transfer.number}, got {reply}; expected {original}")
        return await self._transfer(replies)

    async def _transfer(self, replies: dict[Transfer, Reply]) -> list[Statement]:
        """Make a transfer from each account, add it to `replies`, and return the resulting statements."""
        for source in range(ACCOUNTS):
            transfer = Transfer(len(replies) + 1, source, (source + 1) % ACCOUNTS, source + 1, DELAY_SECONDS)
            reply = Reply(*await self._call(NAME, "submit", astuple(transfer)))
            if reply.serial != transfer.number:
                raise CheckError(f"the embedded node gave transfer {transfer.number} serial {reply.serial}")
            replies[transfer] = reply
        statements: list[Statement] = []
        async for _ in self._polls(lambda: "the embedded node did not credit every transfer"):
            statements = await self._statements(NAME)
            if sum(balance for balance, _ in statements) == ACCOUNTS * OPENING_BALANCE:
                break
        return statements
