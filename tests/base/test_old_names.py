"""Using a public name from 0.3 that has been renamed fails with the new name."""

from operator import attrgetter
from typing import Any

import pytest

from casty import Restart
from casty.types import DeadLetter


@pytest.mark.parametrize(("old", "new"), [("pause", "delay"), ("pause_max", "max_delay")])
def test_old_argument_reports_its_new_name(old: str, new: str) -> None:
    arguments: dict[str, Any] = {old: 1.0}
    with pytest.raises(TypeError, match=f"`{old}` was renamed; use `{new}`"):
        Restart(**arguments)


def test_old_attribute_reports_its_new_name() -> None:
    letter = DeadLetter("hello", "greeter", "a", "stopped")
    assert letter.location == "greeter on node a"
    with pytest.raises(AttributeError, match="renamed to 'location'"):
        attrgetter("place")(letter)
