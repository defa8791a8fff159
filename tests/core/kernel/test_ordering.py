"""Sorted keys and their pagination."""

from __future__ import annotations

import random

import pytest

from sidecar.core.kernel.ordering import SortedKeys


def test_more_keys_than_one_run_are_sorted() -> None:
    plain = [("a", f"{number:05}") for number in range(45_000)]
    assert list(SortedKeys(random.Random(1).sample(plain, len(plain)))) == plain


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(5))
def test_sorted_keys_behave_like_sorted_list(seed: int) -> None:
    chance = random.Random(seed)
    plain = sorted({(chance.choice("ab"), f"{chance.randrange(9_000):04}") for _ in range(3_000)})
    keys = SortedKeys(chance.sample(plain, len(plain)))
    for _ in range(6_000):
        key = (chance.choice("ab"), f"{chance.randrange(9_000):04}")
        if key in plain:
            plain.remove(key)
            keys.remove(key)
        else:
            plain.append(key)
            plain.sort()
            keys.add(key)
    assert list(keys) == plain
    assert len(keys) == len(plain)
    for prefix, after in [
        ("", ""),
        ("1", ""),
        ("1", "12"),
        ("1", "1500"),
        ("", "8"),
        ("9", ""),
        ("1", "3"),
        ("3", "1"),
    ]:
        expected = [key for key in plain if key[0] == "a" and key[1].startswith(prefix) and key[1] > after]
        assert list(keys.after("a", prefix, after)) == expected


def test_after_cursor_is_exclusive_and_empty_name_is_kept() -> None:
    keys = SortedKeys([("t", ""), ("t", "a"), ("t", "ab"), ("u", "a")])
    assert list(keys.after("t", "", "")) == [("t", ""), ("t", "a"), ("t", "ab")]
    assert list(keys.after("t", "a", "a")) == [("t", "ab")]
    assert list(keys.after("v", "", "")) == []
    assert list(SortedKeys().after("t", "", "")) == []
