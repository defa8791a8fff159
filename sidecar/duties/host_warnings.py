"""Warnings about slow disks and wrong clocks. Each node words them for the whole cluster, from reported numbers."""

from __future__ import annotations

from collections.abc import Mapping

WRITE_SLOW_MS = 300
CLOCK_OFFSET_MAX_MS = 1_000


def warn_of_disks(write_ms: Mapping[str, int]) -> list[str]:
    return [
        f"a write to the disk of {node} takes {ms} ms" for node, ms in sorted(write_ms.items()) if ms > WRITE_SLOW_MS
    ]


def warn_of_clocks(offsets_ms: Mapping[str, int]) -> list[str]:
    """Name each clock that is far from the median. If most clocks do not agree with that, any of them may be wrong."""
    if not offsets_ms:
        return []
    ordered = sorted(offsets_ms.values())
    median_ms = ordered[len(ordered) // 2]
    wrong = {node: ms - median_ms for node, ms in offsets_ms.items() if abs(ms - median_ms) > CLOCK_OFFSET_MAX_MS}
    if 2 * len(wrong) >= len(ordered):
        spread_s = (ordered[-1] - ordered[0]) / 1000
        return [f"the clocks of {', '.join(sorted(offsets_ms))} differ by {spread_s:.1f} s: check NTP on each"]
    return [
        f"the clock of {node} is {abs(ms) / 1000:.1f} s {'ahead of' if ms > 0 else 'behind'} the others: repair its NTP"
        for node, ms in sorted(wrong.items())
    ]
