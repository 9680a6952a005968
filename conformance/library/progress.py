"""Carries the progress of long cases from the worker processes to the console, through files."""

import contextlib
import threading
import time
from collections.abc import Callable, Generator
from pathlib import Path
from typing import Final

INTERVAL_SECONDS: Final = 0.5
_FILE_NAME: Final = "progress.txt"


class ProgressFile:
    """The file in a case's artifact directory that describes the case's progress."""

    def __init__(self, folder: Path) -> None:
        self._path = folder / _FILE_NAME
        self._due = 0.0

    def update(self, text: str) -> None:
        """Write `text` to the file, unless the previous update was less than `INTERVAL_SECONDS` ago."""
        if time.monotonic() >= self._due:
            self._due = time.monotonic() + INTERVAL_SECONDS
            self._path.write_text(text, encoding="utf-8")

    def remove(self) -> None:
        """Delete the file, because the case has finished."""
        self._path.unlink(missing_ok=True)


@contextlib.contextmanager
def watch_progress(cases: Path, show: Callable[[dict[str, str]], object]) -> Generator[None]:
    """While the context is open, call `show` twice a second with the progress text of each running case.

    `show` runs in a thread, and gets a dict keyed by the names of the cases' directories in `cases`.
    """
    finished = threading.Event()

    def watch() -> None:
        while not finished.wait(INTERVAL_SECONDS):
            with contextlib.suppress(OSError):  # A case may finish, and delete its directory, at any moment.
                paths = sorted(cases.glob(f"*/{_FILE_NAME}"))
                show({path.parent.name: path.read_text(encoding="utf-8") for path in paths})

    thread = threading.Thread(target=watch, name="progress")
    thread.start()
    try:
        yield
    finally:
        finished.set()
        thread.join()
