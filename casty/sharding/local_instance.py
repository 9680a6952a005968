"""Lets the detector of deadlocks follow a wait for a distributed actor that runs on this node (ACTOR-5)."""

from collections.abc import Callable, Iterable
from typing import NamedTuple

from casty.runtime.cell import Cell
from casty.runtime.deadlocks import AnyTask


class LocalInstance(NamedTuple):
    """Stands for whichever instance of a distributed actor runs on this node now, if any.

    A wait cannot keep the `Cell` itself, because the actor may start, restart or move during the wait.
    """

    find: Callable[[str], Cell | None]
    address: str

    @property
    def task(self) -> AnyTask | None:
        cell = self.find(self.address)
        return None if cell is None else cell.task

    @property
    def is_open(self) -> bool:
        cell = self.find(self.address)
        return cell is not None and cell.is_open

    def subtree(self) -> Iterable[Cell]:
        cell = self.find(self.address)
        return () if cell is None else cell.subtree()
