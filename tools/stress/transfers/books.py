"""`Books` compares the replies that clients received with what the accounts and the workers recorded."""

from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence

from stress.transfers.accounts import OPENING_BALANCE, Statement, Transfer


class Books:
    """The clients' record of every transfer and its outcome."""

    def __init__(self) -> None:
        self.answers: dict[Transfer, bool | None] = {}
        """Whether each transfer took effect, or None if its outcome is unknown."""

    def differences(self, statements: Sequence[Statement], charges: Iterable[str]) -> list[str]:
        """Describe each effect of a transfer that is wrong or has yet to happen.

        `statements` has one entry for each account, and `charges` holds the lines that the workers wrote.
        """
        found: list[str] = []
        total = sum(balance for balance, _ in statements)
        opening = OPENING_BALANCE * len(statements)
        if total != opening:
            found.append(f"the total is {total:,}; expected {opening:,}")
        done = [
            each
            for each, answer in self.answers.items()
            if answer or (answer is None and ("debit", each.number) in statements[each.source][1])
        ]
        return found + _account_differences(done, statements) + _charge_differences(done, charges)


def _account_differences(done: Iterable[Transfer], statements: Sequence[Statement]) -> list[str]:
    balances = [OPENING_BALANCE] * len(statements)
    expected = [Counter[tuple[str, int]]() for _ in statements]
    for each in done:
        balances[each.source] -= each.amount
        balances[each.target] += each.amount
        expected[each.source].update((step, each.number) for step in ("debit", "timer", "receipt"))
        expected[each.target].update([("credit", each.number)])
    found: list[str] = []
    for account, (balance, steps) in enumerate(statements):
        found += [
            f"account {account}: the {step} of transfer {number} happened {times} times; expected {wanted}"
            for step, number in sorted(steps.keys() | expected[account].keys())
            if (times := steps.get((step, number), 0)) != (wanted := expected[account][step, number])
        ]
        if balance != balances[account]:
            found.append(f"account {account} has {balance}; expected {balances[account]}")
    return found


def _charge_differences(done: Iterable[Transfer], charges: Iterable[str]) -> list[str]:
    ids: defaultdict[int, set[str]] = defaultdict(set)
    for number, job in map(str.split, charges):
        ids[int(number)].add(job)
    numbers = {each.number for each in done}
    return [
        f"transfer {number} was charged with {len(ids[number])} ids; expected {int(number in numbers)}"
        for number in sorted(numbers | ids.keys())
        if len(ids[number]) != (number in numbers)
    ]
