"""A list that is cut to a maximum keeps items of every tenant."""

from __future__ import annotations

from sidecar.server.turns import take_in_turns


def test_tenants_take_turns_and_unused_turns_go_to_the_others() -> None:
    items = ["a1", "a2", "a3", "a4", "b1", "c1", "c2"]
    assert take_in_turns(items, lambda item: item[0], 6) == ["a1", "b1", "c1", "a2", "c2", "a3"]
    assert sorted(take_in_turns(items, lambda item: item[0], 100)) == items
    assert take_in_turns(items, lambda item: item[0], 0) == []
