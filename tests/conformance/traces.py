"""Collects the traces of a test: those that break an invariant, and those that almost do."""

from __future__ import annotations

from collections.abc import Callable

from tests.conformance.script import Script

type TraceExample = Callable[[], Script]


class TraceExamples:
    """Functions that build a trace, by the invariant that it breaks. Their names say what happens."""

    def __init__(self) -> None:
        self.bad: list[tuple[str, TraceExample]] = []
        self.good: list[tuple[str, TraceExample]] = []

    def proves(self, invariant: str) -> Callable[[TraceExample], TraceExample]:
        """The trace breaks this invariant, and no other."""

        def keep(example: TraceExample) -> TraceExample:
            self.bad.append((invariant, example))
            return example

        return keep

    def only_looks_like(self, invariant: str) -> Callable[[TraceExample], TraceExample]:
        """The trace breaks none, though it comes close to breaking this one."""

        def keep(example: TraceExample) -> TraceExample:
            self.good.append((invariant, example))
            return example

        return keep


def name(item: object) -> str:
    """The ids of parametrized tests."""
    return getattr(item, "__name__", str(item)).strip("_")
