"""Checks a database against the ledger. That finds the damage which no checksum shows: a write that the disk has lost.

A *pass* first counts the rows through the key index, as lookups find them, and then reads every row. Both must add up
to the totals of the stored snapshot. The first starts with the node. A pass works for a fiftieth of its duration, and
the pause before the next is 49 times that duration, or at most a day.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import chain, islice

from sidecar.consensus.ports import Clock, Database, Lender, Loan
from sidecar.sealed_rows import Moment, Row, Totals, add_to, count_into, count_rows

STEPS_PER_TURN = 5
REST_FACTOR = 49
REST_MAX_S = PASS_GAP_MIN_S = 60.0
PASS_GAP_MAX_S = 86_400.0


def walk_index(database: Database, moment: Moment) -> Iterator[None]:
    """Yield after each part of the key index. Raise CorruptStore at the end, unless it has just the moment's rows."""
    totals: Totals = {}
    part, last_key = database.tally_keys(moment, b"")
    while last_key:
        for until_ms, (rows, checksums) in part.items():
            add_to(totals, until_ms, rows, checksums)
        yield
        part, last_key = database.tally_keys(moment, last_key)
    _compare(database, "its key index", totals, moment)


def walk_rows(database: Database, moment: Moment) -> Iterator[list[Row]]:
    """Yield the moment's rows in blocks. Raise CorruptStore at the end, unless they were exactly those."""
    totals: Totals = {}
    after = 0
    while block := database.read_block(moment, after):
        after = block[-1].serial
        rows = [row for row in block if not row.removes]
        count_into(totals, rows)
        yield rows
    _compare(database, "its table", totals, moment)


def _compare(database: Database, part: str, totals: Totals, moment: Moment) -> None:
    if totals != moment.totals:
        counts = f"{count_rows(totals)} rows, where the ledger has {count_rows(moment.totals)}"
        raise database.describe_damage(f"{part} differs from the replicated ledger: it has {counts}")


class Scrub:
    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._pass: tuple[Loan, Iterator[object]] | None = None
        self._pass_began_s = 0.0
        self.due_s = 0.0
        self.passes = 0  # that have ended without damage

    def advance(self, keeper: Lender) -> None:
        """Continue the pass, or start one. Call this once ``due_s`` has come."""
        began_s = self._clock.monotonic_s()
        if self._pass is None:
            loan = keeper.lend(keeper.stored)
            self._pass = (loan, chain(walk_index(loan.database, loan.moment), walk_rows(loan.database, loan.moment)))
            self._pass_began_s = began_s
        loan, steps = self._pass
        self.due_s = float("inf")

        def on_turn(result: object | BaseException) -> None:
            now_s = self._clock.monotonic_s()
            self.due_s = now_s + min(REST_MAX_S, REST_FACTOR * (now_s - began_s))
            if result != STEPS_PER_TURN:
                self._pass = None
                gap_s = min(PASS_GAP_MAX_S, REST_FACTOR * (now_s - self._pass_began_s))
                self.due_s = now_s + max(PASS_GAP_MIN_S, gap_s)
                self.passes += not isinstance(result, BaseException)
                keeper.take_back(loan, result)

        keeper.run(lambda: sum(1 for _ in islice(steps, STEPS_PER_TURN)), on_turn)
