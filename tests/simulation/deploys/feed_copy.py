"""A reader that keeps a copy of the change feed while versions come and go (ACTOR-83)."""

import asyncio
from collections.abc import Mapping

from casty import Changed, Deleted, DistributedActorSystem, QueryFailed, UpToDate
from tests.simulation.deploys.application import GetColor
from tests.simulation.deploys.model import Model


class FeedCopy:
    """Follows the change feed from its beginning, in a task that runs until `stop` is called."""

    def __init__(self, client: DistributedActorSystem, model: Model) -> None:
        self._model = model
        self._rows: dict[str, object] = {}
        """The latest answer or error for each actor, by key."""
        self._excused: set[str] = set()
        """The keys whose latest item is an error from a version that was allowed to start."""
        self._task = asyncio.create_task(self._follow(client))

    async def _follow(self, client: DistributedActorSystem) -> None:
        async for item in client.changes("shelf", GetColor()):
            match item:
                case Changed(key, value):
                    self._rows[key] = value
                    self._excused.discard(key)
                case Deleted(key):
                    self._rows.pop(key, None)
                    self._excused.discard(key)
                case QueryFailed(key, error):
                    self._rows[key] = error
                    if self._model.refused_version is None:
                        self._excused.add(key)
                case UpToDate():
                    pass

    def difference(self, stored: Mapping[str, object]) -> str:
        """Return how the copy differs from `stored`, the current answers by key, or an empty string."""
        if self._task.done():
            return f"the reader has failed with {self._task.exception()!r}"
        if keys := self._rows.keys() ^ stored.keys():
            return f"only the copy or only the store has {sorted(keys)}"
        for key, value in stored.items():
            if key not in self._excused and self._rows[key] != value:
                return f"the copy has {self._rows[key]!r} for {key}, but the store has {value!r}"
        return ""

    def stop(self) -> None:
        self._task.cancel()
