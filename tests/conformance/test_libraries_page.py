"""Checks the example on the page "Test your Raft library", from which people write their adapters."""

import json
import re

from conformance.library.replies import Write, parse_greeting, parse_reply
from tests.support import ROOT

PAGE = (ROOT / "conformance" / "LIBRARIES.md").read_text(encoding="utf-8")


def test_suite_accepts_the_example_conversation() -> None:
    """The adapter's lines in the example of `LIBRARIES.md` are valid, and write the records listed there."""
    greeting, *replies = (line.encode() for line in re.findall(r"^< (.+)$", PAGE, re.MULTILINE))
    parse_greeting(greeting)
    effects = [effect for line in replies for effect in parse_reply(line, 3, {"c1"}).effects]
    records = [effect.record for effect in effects if isinstance(effect, Write)]
    assert f"`{json.dumps(records)}`" in PAGE
