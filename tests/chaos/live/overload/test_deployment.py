"""The summary of the election notices every way in which a leader can be deposed."""

from __future__ import annotations

import pytest

from chaos.history import Leadership, Line, StoreWrite
from chaos.live.overload.deployment import summarize_election

FIRST = Leadership(client="one", token=1, from_us=0)
ENDED = Leadership(client="one", token=1, from_us=0, until_us=5)
SECOND = Leadership(client="two", token=2, from_us=6)


@pytest.mark.parametrize(
    ("lines", "deposed"), [([FIRST], 0), ([FIRST, ENDED], 1), ([FIRST, SECOND], 1), ([FIRST, ENDED, SECOND], 1)]
)
def test_stopped_or_replaced_leader_counts_once(lines: list[Line], deposed: int) -> None:
    assert summarize_election(lines, now_us=10).deposed == deposed


def test_pause_lasts_from_the_last_accepted_write() -> None:
    writes = [
        StoreWrite(client="one", since_us=0, token=1, sent_us=0, valid=True, at_us=at_s * 1_000_000, accepted=accepted)
        for at_s, accepted in [(1, True), (2, True), (8, False)]
    ]
    leader = summarize_election([FIRST, *writes], now_us=9_000_000)
    assert (leader.writes, leader.pause_s) == (2, 7)
