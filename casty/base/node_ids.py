"""Validation of node ids (spec HELLO-5)."""

import re
from typing import Final

from casty.base import _protocol as p

_NODE_ID: Final = re.compile(rf"[A-Za-z0-9._:-]{{1,{p.NODE_ID_BYTES_MAX}}}", re.ASCII)

NODE_ID_FORM: Final = f"1 to {p.NODE_ID_BYTES_MAX} of the characters A-Z a-z 0-9 . _ : -"


def is_node_id(value: object) -> bool:
    """Return whether `value` is a valid node id (spec HELLO-5)."""
    return type(value) is str and _NODE_ID.fullmatch(value) is not None
