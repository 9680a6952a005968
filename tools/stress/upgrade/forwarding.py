"""The upgrade drill's calls of `append_command(forward=True)`, and the check of what the members applied."""

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Literal

from casty import DistributedActorSystem
from casty.errors import NotExecutedError
from stress.nodes import EXPECTED, CheckError

type Outcome = Literal["committed", "not executed", "unknown"]
"""What a call reported."""


@dataclass(frozen=True)
class Command:
    """A forwarded command. The drill uses each number once."""

    number: int


async def forward(system: DistributedActorSystem, number: int) -> Outcome:
    """Append `Command(number)` through the leader, and return what the call reported."""
    try:
        await system.append_command(Command(number), forward=True)
    except NotExecutedError:
        return "not executed"
    except EXPECTED:
        return "unknown"
    return "committed"


def list_missing(outcomes: Mapping[int, Outcome], applied: Sequence[int]) -> list[int]:
    """List the numbers of the committed commands that a member has not applied yet."""
    return [number for number, outcome in outcomes.items() if outcome == "committed" and number not in applied]


def audit(member: str, outcomes: Mapping[int, Outcome], applied: Sequence[int]) -> None:
    """Raise CheckError if a member has applied a command twice, or one whose call reported no effect."""
    for number, count in Counter(applied).items():
        if outcomes[number] == "not executed":
            raise CheckError(f"{member} applied command {number}, which was refused as {outcomes[number]}")
        if count > 1:
            raise CheckError(f"{member} applied command {number} {count} times")
