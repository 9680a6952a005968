"""Support for applications whose tests freeze the clock with freezegun.

While the clock is frozen, the names `date` and `datetime` refer to freezegun's subclasses in every module,
including Casty's. Those subclasses can outlive the test in values, in annotations, and in the constants of a
module that was imported meanwhile. `isinstance` is unaffected, but code that compares these classes or uses
them as keys must call `unpatched` first.
"""

from datetime import date


def unpatched[T](cls: type[T]) -> type[T]:
    """Return the real `date` or `datetime` if `cls` is freezegun's replacement for it, and otherwise `cls`."""
    if cls.__module__ == "freezegun.api" and issubclass(cls, date):
        return cls.__bases__[0]
    return cls
