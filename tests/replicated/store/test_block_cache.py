"""The block cache keeps hot blocks during a scan."""

from collections.abc import Iterable

from casty.replicated.store.block_cache import BlockCache


def misses(cache: BlockCache, numbers: Iterable[int]) -> int:
    count = 0
    for number in numbers:
        if cache.get(number) is None:
            cache.add(number, ([], []))
            count += 1
    return count


def test_a_scan_evicts_a_hot_block_at_most_once() -> None:
    cache = BlockCache(100, lambda _: 1)
    hot_misses = []
    for start in range(1000, 2000, 100):
        hot_misses.append(misses(cache, range(50)))
        assert misses(cache, sorted(3 * list(range(start, start + 100)))) == 100
    assert hot_misses == [50, 50] + 8 * [0]
    assert sum(cache.get(number) is not None for number in range(2000)) == 100


def test_a_new_working_set_replaces_the_old_one() -> None:
    cache = BlockCache(100, lambda _: 1)
    misses(cache, 5 * list(range(120)))
    misses(cache, 5 * list(range(200, 270)))
    assert misses(cache, range(200, 270)) == 0
