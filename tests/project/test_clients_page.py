"""The code in `casty/docs/guides/clients.md` runs. `tests/client/test_web.py` runs its web applications."""

from __future__ import annotations

import pytest

import casty
from casty.docs.examples.visits import Page, Visit
from tests.client.member import members
from tests.project.test_docs import BLOCK, blocks, namespace
from tests.support import DOCS

PAGE = (DOCS / "guides" / "clients.md").read_text()
FILES = ["visits", "visits_flask", "visits_fastapi"]


def test_every_block_has_a_test_or_is_an_example() -> None:
    """The page leaves out the docstring of a file."""
    assert sorted(name for name, _, _ in BLOCK.findall(PAGE)) == sorted(["connect", "blocking", *FILES])
    for name in FILES:
        assert blocks(PAGE)[name][0] == (DOCS / "examples" / f"{name}.py").read_text().partition('"""\n\n')[2]


@pytest.mark.processes
async def test_both_clients_count_visits() -> None:
    names = namespace(
        blocks(PAGE)["connect"][0] + blocks(PAGE)["blocking"][0], casty=casty, Page=Page, Visit=Visit
    )
    with members(1) as started:
        seeds = [started["n1"].address]
        names["visit_alone"](seeds, ["home", "about"])
        assert await names["visit_twice"](seeds) == 3
