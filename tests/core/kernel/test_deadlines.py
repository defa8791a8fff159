"""The heap of deadlines: order, postponement and cleanup."""

from __future__ import annotations

import random

from sidecar.core.kernel.deadlines import Deadlines


class Due:
    """Keys with due times that move, as a table of sessions would."""

    def __init__(self) -> None:
        self.times: dict[tuple[str], int] = {}
        self.deadlines: Deadlines[tuple[str]] = Deadlines(self.times.get)

    def set(self, name: str, at_ms: int) -> None:
        self.times[(name,)] = at_ms
        self.deadlines.arm((name,), at_ms)

    def popped(self, now_ms: int) -> list[str]:
        found = iter(lambda: self.deadlines.pop(now_ms), None)
        return [key[0] for key in found]


def test_deadlines_come_in_order_of_time_and_then_of_key() -> None:
    due = Due()
    for name, at_ms in [("c", 5), ("b", 7), ("a", 5), ("d", 9)]:
        due.set(name, at_ms)
    assert due.popped(4) == []
    assert due.popped(7) == ["a", "c", "b"]
    assert due.deadlines.next_ms() == 9


def test_postponed_deadline_fires_only_at_new_time() -> None:
    due = Due()
    due.set("a", 5)
    due.set("b", 8)
    due.times[("a",)] = 20  # postponed: nobody tells the heap
    assert due.deadlines.could_be_due(5)
    assert due.deadlines.next_ms() == 8
    assert due.popped(10) == ["b"]
    assert due.popped(20) == ["a"]


def test_deadline_moved_earlier_fires_once_at_new_time() -> None:
    due = Due()
    due.set("a", 50)
    due.set("a", 5)
    assert due.popped(49) == ["a"]
    assert due.popped(50) == []


def test_removed_key_never_fires() -> None:
    due = Due()
    due.set("a", 5)
    due.set("b", 5)
    del due.times[("a",)]
    due.deadlines.disarm(("b",))
    assert due.popped(9) == []
    assert due.deadlines.next_ms() is None
    assert len(due.deadlines) == 0


def test_stale_entries_do_not_pile_up() -> None:
    due = Due()
    for round_ in range(50_000):
        due.set("a", 100_000 + round_)
        due.deadlines.disarm(("a",))
    assert len(due.deadlines._heap) + len(due.deadlines._older) < 3_000


def test_frequent_renewals_do_not_grow_the_heap() -> None:
    due = Due()
    for number in range(100):
        due.set(f"s{number:03}", 1_000)
    for now_ms in range(0, 10_000, 100):
        for key in due.times:
            due.times[key] = now_ms + 1_000
        assert due.popped(now_ms) == []
    assert len(due.deadlines._heap) == 100


def test_order_holds_while_stale_entries_are_dropped(monkeypatch) -> None:
    monkeypatch.setattr("sidecar.core.kernel.deadlines._REBUILT_MAX", 10)
    dice = random.Random(1)
    due = Due()
    compacting = 0
    for now_ms in range(20_000):
        name = f"k{dice.randrange(200)}"
        if dice.random() < 0.6:
            due.set(name, now_ms + dice.choice((5, 300, 50_000)))
        else:
            due.times.pop((name,), None)
            due.deadlines.disarm((name,))
        compacting += bool(due.deadlines._older)
        expected = sorted((at_ms, key) for key, at_ms in due.times.items() if at_ms <= now_ms)
        assert not expected or due.deadlines.could_be_due(now_ms)
        assert due.popped(now_ms) == [name for _, (name,) in expected]
        for _, key in expected:
            del due.times[key]
    assert compacting > 100
