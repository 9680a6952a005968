"""Tests `is_plain_address`, the shortcut that skips full validation for addresses such as "cart/7"."""

from casty.base.addresses import is_plain_address, is_reserved
from casty.replicated.store.keys import is_address
from casty.runtime.registry import check_name


def test_a_plain_address_passes_every_check_that_it_skips() -> None:
    """An address that the fast path `is_plain_address` accepts also passes the full validation.

    The inputs try each character in each position, and lengths on both sides of the limits.
    """
    characters = [*map(chr, range(256)), "\u0663", "\ud800"]
    forms = ("{}", "{}a", "a{}", "{}/7", "a/{}", "a/7{}")
    candidates = [form.format(character) for form in forms for character in characters]
    candidates += ["a" * name + "/" + "7" * key for name in range(0, 300, 5) for key in range(0, 300, 5)]
    candidates += ["a" * name for name in range(300)]
    plain = list(filter(is_plain_address, candidates))
    assert "a/7" in plain
    for address in plain:
        check_name(address)
        assert is_address(address)
        assert not is_reserved(address)
