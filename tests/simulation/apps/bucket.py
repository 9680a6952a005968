"""Simulated object storage, whose requests can be slow, hang, fail, or succeed and still report a failure."""

import errno
from collections import Counter
from collections.abc import Callable, Iterator
from random import Random
from threading import Thread, current_thread
from typing import NamedTuple

from casty.archive.outages import NoResponseError
from casty.testing.sim.clock import Clock
from casty.testing.sim.process import Process

READ_BYTES = 3000
"""The size of the chunks of a download, which is small so that most objects have several."""
POLL_SECONDS = 0.5
"""How often a request that hangs checks whether it may continue."""


class MemoryBucket:
    """A bucket in a dictionary, whose requests take no time and never fail."""

    def __init__(self, objects: dict[str, bytes]) -> None:
        self.objects = objects

    def create(self, name: str, data: bytes) -> None:
        if name in self.objects:
            raise FileExistsError(errno.EEXIST, "the object exists", name)
        self.objects[name] = data

    def discard(self, name: str) -> None:
        self.objects.pop(name, None)

    def read(self, name: str) -> Iterator[bytes]:
        if name not in self.objects:
            raise FileNotFoundError(errno.ENOENT, "no such object", name)
        data = self.objects[name]
        return (data[start : start + READ_BYTES] for start in range(0, len(data), READ_BYTES))

    def names(self, folder: str = "") -> list[str]:
        paths = [name.partition("/") for name in self.objects]
        if not folder:
            return sorted({parent for parent, _, _ in paths})
        return sorted(name for parent, _, name in paths if parent == folder)

    def remove(self, folder: str) -> None:
        for name in self.names(folder):
            del self.objects[f"{folder}/{name}"]


class Conditions(NamedTuple):
    """The delays and failures that the simulated object storage applies to new requests."""

    max_seconds: float = 0.05
    """The longest time that a request, or its response, travels."""
    failure_chance: float = 0.0
    """The probability that a request fails without an effect."""
    lost_response_chance: float = 0.0
    """The probability that a request takes effect, but its caller gets an error."""
    late_chance: float = 0.0
    """The probability that a write times out, and takes effect a few seconds after its caller has given up."""
    hangs: bool = False
    """Whether requests get no response until the conditions change."""
    forbids_deletion: bool = False


HEALTHY = Conditions()
SLOW = Conditions(max_seconds=1.5)
FLAKY = Conditions(max_seconds=0.2, failure_chance=0.1, lost_response_chance=0.15, late_chance=0.15)
DOWN = Conditions(failure_chance=1.0)
HANGING = Conditions(hangs=True)


class ObjectStorage:
    """The simulated object storage service, which all simulated processes share."""

    def __init__(self, clock: Clock, seed: int, counts: Counter[str]) -> None:
        self.contents = MemoryBucket({})
        self.conditions = HEALTHY
        self.waiting: set[Thread] = set()
        """The threads that are waiting for a response."""
        self._clock = clock
        self._rng = Random(f"{seed} bucket")
        self._counts = counts

    def request[T](self, process: Process, effect: Callable[[], T], *, is_write: bool = False) -> T:
        """Block the calling thread for one request, and return or raise the outcome of `effect`.

        A request that has been sent takes effect even if its process is killed in the meantime.
        """
        assert process.threads.require_alive() is not None, "the event loop must not wait for the bucket"
        self.waiting.add(current_thread())
        try:
            while self.conditions.hangs:
                process.threads.sleep(POLL_SECONDS)
            return self._exchange(process, effect, is_write=is_write)
        finally:
            self.waiting.remove(current_thread())

    def _exchange[T](self, process: Process, effect: Callable[[], T], *, is_write: bool) -> T:
        rng = self._rng
        conditions = self.conditions
        results: list[T] = []
        errors: list[OSError] = []

        def arrive() -> None:
            try:
                results.append(effect())
            except OSError as error:
                errors.append(error)

        outbound = rng.uniform(0.001, conditions.max_seconds)
        inbound = rng.uniform(0.001, conditions.max_seconds)
        failure = None
        if rng.random() < conditions.failure_chance:
            failure = "requests failed"
        elif is_write and rng.random() < conditions.late_chance:
            failure = "writes delayed"
            self._clock.after(outbound + inbound + rng.uniform(0, 5), arrive)
        else:
            self._clock.after(outbound, arrive)
            if rng.random() < conditions.lost_response_chance:
                failure = "responses lost"
        process.threads.sleep(outbound + inbound)
        if failure is not None:
            self._counts[f"bucket: {failure}"] += 1
            raise NoResponseError(errno.ETIMEDOUT, "the simulated bucket did not respond")
        if errors:
            raise errors[0]
        return results[0]


class RemoteBucket:
    """One process's client for the `ObjectStorage`."""

    def __init__(self, storage: ObjectStorage, process: Process) -> None:
        self._storage = storage
        self._contents = storage.contents
        self._process = process

    def create(self, name: str, data: bytes) -> None:
        self._storage.request(self._process, lambda: self.store(name, data), is_write=True)

    def discard(self, name: str) -> None:
        if self._storage.conditions.forbids_deletion:
            raise PermissionError(errno.EACCES, "the simulated bucket forbids deletion")
        self._storage.request(self._process, lambda: self._contents.discard(name), is_write=True)

    def read(self, name: str) -> Iterator[bytes]:
        yield from self._storage.request(self._process, lambda: self._contents.read(name))

    def names(self, folder: str = "") -> list[str]:
        return self._storage.request(self._process, lambda: self._contents.names(folder))

    def remove(self, folder: str) -> None:
        """Remove a folder in two requests, so that a failure can leave half of it."""
        names = [f"{folder}/{name}" for name in self.names(folder)]
        if self._storage.conditions.forbids_deletion:
            raise PermissionError(errno.EACCES, "the simulated bucket forbids deletion")
        middle = (len(names) + 1) // 2
        self._storage.request(self._process, lambda: self.delete(names[:middle]), is_write=True)
        self._storage.request(self._process, lambda: self.delete(names[middle:]), is_write=True)

    def store(self, name: str, data: bytes) -> None:
        """Store an object, at the moment when its request reaches the simulated service."""
        self._contents.create(name, data)

    def delete(self, names: list[str]) -> None:
        """Carry out a deletion that has reached the service."""
        for name in names:
            self._contents.objects.pop(name, None)
