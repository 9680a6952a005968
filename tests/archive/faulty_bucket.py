"""An in-memory stand-in for an S3 bucket, for tests that inject failures or damage stored backups."""

from collections.abc import Callable, Iterator

from casty.archive.object_storage import ColdStorageError
from casty.base import platform


class FaultyBucket:
    """An in-memory object store whose operations a test can make fail or hang.

    The hook `before` is called with each operation and object name before it runs, and may raise or block.
    Creating a backup, or a piece of one, is the operation "upload".
    """

    def __init__(self) -> None:
        self.objects: dict[str, bytes] = {}
        self.before: Callable[[str, str], object] = lambda operation, name: None
        self.after_create: Callable[[], None] = lambda: None
        self.overwrites = False
        self.cold: set[str] = set()
        """The objects in cold storage, which are listed but cannot be read."""

    def create(self, name: str, data: bytes) -> None:
        self.before("upload" if "/backup" in name else "create", name)
        if name in self.objects and not self.overwrites:
            raise FileExistsError(name)
        self.objects[name] = data
        self.after_create()

    def read(self, name: str) -> Iterator[bytes]:
        self.before("read", name)
        if name not in self.objects:
            raise FileNotFoundError(name)
        if name in self.cold:
            raise ColdStorageError(f"cannot read {name}: the object is in cold storage")
        yield self.objects[name]

    def names(self, folder: str = "") -> list[str]:
        self.before("names", folder)
        paths = [name.split("/") for name in self.objects]
        if folder:
            return sorted(name for parent, name in paths if parent == folder)
        return sorted({parent for parent, _ in paths})

    def discard(self, name: str) -> None:
        self.before("remove", name)
        self.objects.pop(name, None)

    def remove(self, folder: str) -> None:
        self.before("remove", folder)
        for name in self.names(folder):
            del self.objects[f"{folder}/{name}"]

    def fail(self, *operations: str) -> None:
        """Make the named bucket operations, such as "read", fail. With no names, every operation fails."""

        def before(operation: str, name: str) -> None:
            if operation in operations or not operations:
                raise OSError("the bucket is down")

        self.before = before

    def delay(self, seconds: float, *operations: str) -> None:
        def before(operation: str, name: str) -> None:
            if operation in operations:
                platform.current().event().wait(seconds)

        self.before = before

    def heal(self) -> None:
        self.before = lambda operation, name: None
