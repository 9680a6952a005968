"""`Ledger` audits the accounts against the clients' logs while the traffic continues."""

import json
from collections import Counter
from collections.abc import Sequence, Set
from pathlib import Path
from typing import NamedTuple

from stress.transfers.accounts import Statement, Transfer
from stress.transfers.books import Books
from stress.transfers.checks import Lines


class Reply(NamedTuple):
    """The teller's reply to a transfer."""

    is_covered: bool
    serial: int


class Ledger:
    """Everything that the clients and workers have logged, by transfer number."""

    def __init__(self, folder: Path) -> None:
        self.transfers: dict[int, Transfer] = {}
        self.replies: dict[int, Reply] = {}
        self.completed = Counter[str]()
        """The number of answered transfers, finished jobs or ended workflows in each log file."""
        self._charges: list[str] = []
        self._transfer_lines = Lines(folder, "*.transfers")
        self._charge_lines = Lines(folder, "*.charges")
        self._parcel_lines = Lines(folder, "*.parcels")

    def read(self) -> None:
        """Read the lines that were logged since the last call."""
        self.completed.update(file for file, _ in self._parcel_lines.read())
        for file, line in self._charge_lines.read():
            self._charges.append(line)
            self.completed[file] += 1
        for file, line in self._transfer_lines.read():
            fields, reply = json.loads(line)
            transfer = Transfer(*fields)
            self.transfers[transfer.number] = transfer
            if reply is not None:
                self.replies[transfer.number] = Reply(*reply)
                self.completed[file] += 1

    def differences(self, numbers: Set[int], statements: Sequence[Statement]) -> list[str]:
        """Describe what is wrong with these transfers or has yet to happen. Other transfers are ignored."""
        self.read()
        unanswered = sorted(numbers - self.replies.keys())
        if unanswered:
            return [f"transfer {number} was never answered" for number in unanswered]
        books = Books()
        books.answers.update({self.transfers[number]: self.replies[number].is_covered for number in numbers})
        later = self.transfers.keys() - numbers
        charges = [line for line in self._charges if int(line.split()[0]) not in later]
        found = books.differences([self._without(later, statement) for statement in statements], charges)
        serials = Counter(reply.serial for reply in self.replies.values())
        found += [
            f"{count} transfers got serial number {serial}" for serial, count in serials.items() if count > 1
        ]
        if max(serials, default=0) > len(self.transfers):
            found.append(f"the teller ran {max(serials)} transfers, but only {len(self.transfers)} were sent")
        return found

    def _without(self, numbers: Set[int], statement: Statement) -> Statement:
        """Return a statement as it would be if these transfers had not been made."""
        balance, steps = statement
        kept: dict[tuple[str, int], int] = {}
        for (step, number), count in steps.items():
            if number not in numbers:
                kept[step, number] = count
            elif step == "debit":
                balance += count * self.transfers[number].amount
            elif step == "credit":
                balance -= count * self.transfers[number].amount
        return balance, kept
