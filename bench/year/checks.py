"""Compares a node's state and status with the customer's ledger. It shares no arithmetic with the product."""

from __future__ import annotations

from collections import Counter, defaultdict
from functools import partial
from typing import Any, get_args

import msgspec
from tenure.v1 import overview_pb2

from bench.year.driver import DAY_MS, MONTH_MS, ROUND_MS, TENANT, Customer, Key
from sidecar.core.jobs.turns import TURNS, Starts
from sidecar.core.kernel.snapshot import Table
from sidecar.services.diagnoses.remembered_keys import describe_key

# A daily job's history is full after 30 days, and its list of forgotten due times nine days later.
SETTLED_DAY = 40
# After that day and half of all days, a table may exceed its earlier peak by this much. Counters get longer.
GROWTH_MAX = 1.05
SLACK_BYTES = 500
KEYS_PER_SEARCH = 97  # The API also scans the history, so the other keys get only its lookup.
DAYS_MIN = 45  # with fewer, a steady growth could stay within that


class Checker:
    def __init__(self, customer: Customer) -> None:
        self._customer = customer
        self._node = customer.node
        self.faults = Counter[str]()
        self.keys_checked = 0
        self.table_bytes: dict[str, list[int]] = defaultdict(list)  # for each day, without the rows of holds
        self.held_bytes = 0
        self.results_checked = 0

    async def check_keys(self, *, everything: bool = False) -> None:
        """Check the keys whose month ends before the next check."""
        keys = self._customer.keys
        while keys and (everything or keys[0].written_ms + MONTH_MS < self._node.clock.now_ms + 2 * ROUND_MS):
            key = keys.popleft()
            self.keys_checked += 1
            if not self._customer.lasts_month(key.record):
                self.faults["a key was forgotten early"] += 1
            if key.ticket:
                await self._check_end(key)

    async def _check_end(self, key: Key) -> None:
        machine = self._node.machine
        if self.keys_checked % KEYS_PER_SEARCH == 0:
            found = (await self._customer.call("ListOccurrences", job="ticket", trigger_key=key.ticket)).remembered
        else:
            record = self._node.look_up(TENANT, key.record)
            found = [] if record is None else [self._node.read(partial(describe_key, machine, record))]
        if [(each.state, each.ended_wall_ms) for each in found] != [self._customer.ends.pop(key.ticket)]:
            self.faults["the end of a ticket is unknown or wrong"] += 1

    async def check_status(self, *, with_overview: bool) -> None:
        if with_overview:
            overview = await self._customer.call("GetOverview")
            self._check_problems(overview)
            warnings = overview.verdict.warnings
        else:
            warnings = (await self._node.call("GetStatus")).warnings
        # Any rejection ends the benchmark, and no customer has another cause for a warning.
        self.faults.update(f"false warning: {each}" for each in warnings)
        self._check_results()

    def _check_results(self) -> None:
        """Check the results whose month ends within a day."""
        results = self._customer.results
        while results and results[0].ended_ms + MONTH_MS < self._node.clock.now_ms + DAY_MS:
            row = self._node.read(partial(self._node.machine.occurrence, *results.popleft().occurrence))
            self.results_checked += 1
            if row is None or not row.result:
                self.faults["a result was lost early"] += 1

    def _check_problems(self, overview: overview_pb2.GetOverviewResponse) -> None:
        customer = self._customer
        counts = {each.kind: each.count for each in overview.attention}
        counts.pop(overview_pb2.ATTENTION_KIND_NODES, None)  # This node runs without Raft, so it is never ready.
        if counts.pop(overview_pb2.ATTENTION_KIND_HELD, 0) != len(customer.held):
            self.faults["the status miscounts the holds"] += 1
        has_failed = self._node.clock.now_ms - customer.last_failed_ms < MONTH_MS
        if bool(counts.pop(overview_pb2.ATTENTION_KIND_FAILED, 0)) != has_failed:
            self.faults["the status is wrong about the failures of the last month"] += 1
        self.faults.update(f"false problem: {each.text}" for each in overview.attention if each.kind in counts)

    def measure_tables(self) -> None:
        self.held_bytes = 0
        values = []
        for table, content in self._node.machine.collect_state().items():
            if not isinstance(table, Table):
                values.append(content)
                continue
            if table is TURNS:
                name = f"{table.place} (turns)"
                self.table_bytes[name].append(sum(self._measure_turns(*row) for row in content))
                continue
            held = [row for row in content if _occurrence_of(row) in self._customer.held] if self._customer.held else []
            held_bytes = sum(len(msgspec.msgpack.encode(row)) for row in held)
            self.held_bytes += held_bytes
            name = f"{table.place} ({get_args(table.rows)[0].__name__})"
            self.table_bytes[name].append(len(msgspec.msgpack.encode(list(content))) - held_bytes)
        self.table_bytes["of the database"].append(self._node.database.path.stat().st_size)
        self.table_bytes["of single values"].append(len(msgspec.msgpack.encode(values)))

    def _measure_turns(self, budget: object, starts: tuple[Starts, ...]) -> int:
        """Return the size of a budget with one entry. It may have another whenever its starts have doubled."""
        if len(starts) > sum(each.number for each in starts).bit_length():
            self.faults["a budget's turns grow faster than the logarithm of its starts"] += 1
        return len(msgspec.msgpack.encode((budget, starts[-1])))

    async def finish(self) -> None:
        await self.check_keys(everything=True)
        for name, sizes in self.table_bytes.items():
            middle = max(SETTLED_DAY, len(sizes) // 2)
            before = max(sizes[:middle])
            after = max(sizes[middle:])
            if after > before * GROWTH_MAX + SLACK_BYTES:
                self.faults[f"table {name} grows from {before:,} to {after:,} bytes after day {middle}"] += 1


def _occurrence_of(row: Any) -> object:
    """Return the key of the occurrence that a row of any table belongs to, or None."""
    if hasattr(row, "triggered"):
        return row.triggered if row.effect is None else row.effect.occurrence
    if hasattr(row, "held"):
        return row.tenant, row.job, row.due_ms, row.sequence
    return getattr(row, "occurrence", None)
