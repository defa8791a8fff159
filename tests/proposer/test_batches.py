"""The window that detects items that were already applied."""

from __future__ import annotations

from sidecar.proposer.batches import AppliedWindow, format_origin


def test_out_of_order_item_is_applied_once():
    window = AppliedWindow()
    origin = format_origin("n1", 1)
    assert [window.take(origin, sequence) for sequence in (1, 3, 3)] == [True, True, False]
    assert window.holds(origin, 3) and not window.holds(origin, 2)
    assert [window.take(origin, sequence) for sequence in (2, 3, 4)] == [True, False, True]
