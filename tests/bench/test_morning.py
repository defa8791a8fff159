"""The morning benchmark: its verdicts, and a small morning on three real nodes."""

from __future__ import annotations

import asyncio
import math

import pytest

from bench.morning import backends, command
from bench.schedulers import ROOT, run_scheduler

CUSTOMERS = backends.Customers(10)
DISABLED, ASKING, PLAIN = CUSTOMERS.tasks[:3]


@pytest.fixture(autouse=True)
def allow_any_disk(monkeypatch) -> None:
    monkeypatch.setattr("bench.command.require_disk", lambda _: None)


@pytest.mark.parametrize(
    ("name", "times", "approved_s", "fault"),
    [
        (PLAIN, [], 1, "never ran"),
        (PLAIN, [2, 3], 1, "ran twice"),
        (DISABLED, [2], 1, "ran while disabled"),
        (ASKING, [2], 3, "ran without approval"),
        (ASKING, [2], math.inf, "ran without approval"),
    ],
)
def test_each_fault_names_its_task(name, times, approved_s, fault) -> None:
    runs = {each: [2.0] for each in CUSTOMERS.enabled - {name}} | ({name: times} if times else {})
    assert CUSTOMERS.find_faults(runs, {ASKING: approved_s}) == [f"1 {fault}, such as {name}"]


@pytest.mark.slow
@pytest.mark.parametrize("faults", [[], ["1 ran twice"]])
def test_report_has_the_ratios_and_the_faults(faults, monkeypatch, capsys) -> None:
    async def measure(self, row, source, count):
        per_customer = 20 if source else {"dbos": 8, "dbos-queue": 4}.get(row, 2)
        self.figures.setdefault(count, {})[command.name_row(row, source)] = {"s": [count * per_customer]}
        return faults

    monkeypatch.setattr(command.Mornings, "_measure", measure)
    assert command.main(["--beside", str(ROOT)]) == len(faults)
    printed = capsys.readouterr().out
    assert "| plain | 20,000, 0.50× |" in printed
    assert "| plain / 1,000 customers | 10.00× |" in printed
    assert f"| bulk / {ROOT.name} | 0.10× |" in printed
    assert ("FAILED: budgets, 1,000 customers: 1 ran twice" in printed) == bool(faults)


@pytest.mark.process
@pytest.mark.parametrize("row", command.TENURE_ROWS)
async def test_small_morning_passes_until_a_session_is_lost(row, tmp_path) -> None:
    small = command.TENURE_ROWS[row](tmp_path, backends.Customers(20), command.parse(["--lead=5", "--rest=0"]), None)
    async with run_scheduler(small.scheduler):
        await small.measure()
        assert await small.find_faults() == []
        assert len(small.scheduler.notes("start")) == 18
        if row != "plain":
            budget = await small.scheduler.backend.get_budget(PLAIN)
            assert (budget.cap.usd_micros, budget.spent.usd_micros) == (5_000_000, 10_000)
            assert [math.isfinite(each) for each in small.approved_s.values()] == [True, True]
        await small.scheduler.workers["w2"].kill()
        async with asyncio.timeout(60):
            while not (faults := await small.find_faults()):
                pass
        assert faults == ["sessions lost: 1"]
        await small.measure_restart()
        assert small.figures["CPU of a restart, s"] > 0
        assert all(math.isfinite(value) for value in small.figures.values())
