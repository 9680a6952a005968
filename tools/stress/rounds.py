"""`Rounds` decides how much of a fault plan to run. Plans are infinite and depend only on their seed."""

import time
from collections.abc import Iterable, Iterator


class Rounds:
    """A limit on a fault plan: `count` rounds or, if `count` is None, as many as start within `seconds`."""

    def __init__(self, seconds: float, count: int | None) -> None:
        self.begun = 0
        self._seconds = seconds
        self._count = count

    def take[Round](self, plan: Iterable[Round]) -> Iterator[Round]:
        """Print and yield the plan's rounds until the limit is reached. The clock starts with the
        first round.
        """
        end = time.monotonic() + self._seconds
        for planned in plan:
            if time.monotonic() >= end if self._count is None else self.begun >= self._count:
                return
            self.begun += 1
            print(f"round {self.begun}: {planned}", flush=True)
            yield planned
