"""A list that is cut to a maximum keeps items of every tenant."""

from __future__ import annotations

from sidecar.observability.fairness import take_fairly


def test_tenants_alternate_and_unused_slots_go_to_the_others() -> None:
    items = ["a1", "a2", "a3", "a4", "b1", "c1", "c2"]
    assert take_fairly(items, lambda item: item[0], 6) == ["a1", "b1", "c1", "a2", "c2", "a3"]
    assert sorted(take_fairly(items, lambda item: item[0], 100)) == items
    assert take_fairly(items, lambda item: item[0], 0) == []
