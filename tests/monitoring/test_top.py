"""REPLICA-12: `casty actors top` names the busiest and the largest replicated actors."""

import asyncio
import json
from random import Random

import pytest

from casty.replicated.execution import actor_stats
from casty.testing import Cluster
from tests.cli.events import casty
from tests.replicated.inside import engine_of
from tests.replicated.scripts import ADD, COUNT, Do, Scripted, do, setup


def store(rows: int, attribute: int) -> Do:
    """Return a message that stores the given numbers of kilobytes in table rows and in an attribute."""

    def script(self: Scripted, _: object) -> None:
        self.rows.update(dict.fromkeys(range(rows), bytes(1000)))
        self.value = bytes(1000 * attribute)

    return do(script)


@pytest.mark.parametrize("step_keys", [1, 7, 1000])
async def test_actors_top_finds_the_largest_actors_for_any_scan_step_size(
    step_keys: int, cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The ranking is correct although many keys are prefixes of others, and one actor's rows span several scan
    steps.
    """
    monkeypatch.setattr(actor_stats, "STEP_KEYS", step_keys)
    system = await cluster.start(1, setup)
    random = Random(step_keys)
    sizes = dict(zip((f"it/{key}" for key in range(25)), random.sample(range(0, 75, 3), 25), strict=True))
    for address, size in sizes.items():
        rows = random.randint(0, size)
        await system.ref(address, Scripted).ask(store(rows, size - rows))
    largest = json.loads(await casty(system, "casty actors top --json"))["largest"]
    assert [address for address, _ in largest] == sorted(sizes, key=sizes.__getitem__, reverse=True)[:10]
    assert all(0 < size - 1000 * sizes[address] < 3000 for address, size in largest)


async def test_sizes_below_one_kibibyte_are_shown_in_bytes(cluster: Cluster) -> None:
    system = await cluster.start(1, setup)
    await system.ref("it/small", Scripted).ask(ADD)
    await system.ref("it/large", Scripted).ask(store(0, 1))
    sizes = dict(json.loads(await casty(system, "casty actors top --json"))["largest"])
    *_, large, small = (await casty(system, "casty actors top")).splitlines()
    assert large.split() == ["it/large", f"{sizes['it/large'] / 1024:.1f}", "KiB"]
    assert small.split() == ["it/small", str(sizes["it/small"]), "B"]


@pytest.mark.extended
async def test_actors_top_ranks_busiest_actors_over_the_last_minute(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(actor_stats, "KEPT_PER_TICK", 5)
    system = await cluster.start(1, setup)
    for second in range(3):
        cold = [system.ref(f"it/{second}-{key}", Scripted).ask(ADD) for key in range(30)]
        hot = [system.ref("it/hot", Scripted).ask(each) for each in (ADD, COUNT) * 10]
        await asyncio.gather(*cold, *hot)
        await asyncio.sleep(1)
    lines = (await casty(system, "casty actors top")).splitlines()
    assert lines[0] == "The busiest actors on n1, in the last minute:"
    assert lines[2].split() == ["it/hot", "60"]
    busiest = engine_of(cluster.systems["n1"]).telemetry.busiest
    assert not busiest.counts
    assert sum(len(kept) for _, kept in busiest._ticks) <= 15
    await asyncio.sleep(61)
    assert json.loads(await casty(system, "casty actors top --json"))["busiest"] == []
