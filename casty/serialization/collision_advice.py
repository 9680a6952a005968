"""Explains type errors that involve two classes with the same name, such as "accepts Add, not Add"."""

from collections.abc import Iterable


def collision_advice(actual: type, expected: Iterable[type]) -> str:
    """Return text to append to a type error if a name collision explains it, and otherwise "".

    There is a collision if `actual` or one of its bases has the same name as one of the `expected` classes, but
    is a different class.
    """
    for wanted in expected:
        for found in actual.__mro__:
            if found is not wanted and found.__qualname__ == wanted.__qualname__:
                return f"; {_explain(found, wanted)}"
    return ""


def _explain(found: type, wanted: type) -> str:
    name = wanted.__qualname__
    if found.__module__ == wanted.__module__:
        return (
            f"{wanted.__module__}:{name} was defined more than once, for example by reloading its module or "
            "rerunning a notebook cell, and each definition is a different class. Define it once, or also "
            "redefine the classes that use it and start a new actor system"
        )
    text = f"{found.__module__}:{name} and {wanted.__module__}:{name} are different classes with the same name"
    if "__main__" in (found.__module__, wanted.__module__):
        return f"{text}. A script that is also imported defines its classes twice, so move them to a module"
    return f"{text}. Use the one from {wanted.__module__}"
