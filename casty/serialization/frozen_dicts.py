"""Represent a `frozendict` as the record `builtins:frozendict`, whose field `value` is a map (VALUE-1).

Every registry starts with `register(frozendict, encode=dict, decode=decode_frozendict)`. A member therefore
advertises the class like any registered one, and a command that holds one is refused while a member lacks it.
An application may register the class again with its own functions, which then apply to all its values.
"""

from casty.serialization.packing import is_map


def decode_frozendict(items: object) -> frozendict[object, object]:
    # `frozendict` would also take a list of pairs, whose keys nobody has checked for hash flooding.
    if not is_map(items):
        raise TypeError(
            f"expected a dict, not a {type(items).__name__}; if the value was written with another encode "
            "function, pass that and its decode function to register_type(frozendict, ...)"
        )
    return frozendict(items)  # pyright: ignore[reportCallIssue] (its stub lacks this overload)
