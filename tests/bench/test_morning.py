"""The morning benchmark: its verdicts, and a small morning on three real nodes."""

from __future__ import annotations

import asyncio
import math

import pytest

from bench import morning
from bench.schedulers import run_scheduler

CUSTOMERS = morning.Customers(10)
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
def test_exit_status_follows_the_faults(faults, monkeypatch, capsys) -> None:
    async def measure(self, row, count):
        self.figures.setdefault(row, {})[count] = {"s": [count + 1_000]}
        return faults

    monkeypatch.setattr(morning.Mornings, "_measure", measure)
    assert morning.main([]) == len(faults)
    printed = capsys.readouterr().out
    assert "| growth for 10× the customers | 5.50× |" in printed
    assert ("FAILED: Tenure, 1,000 customers: 1 ran twice" in printed) == bool(faults)


@pytest.mark.process
async def test_small_morning_passes_until_a_session_is_lost(tmp_path) -> None:
    small = morning.TenureMorning(tmp_path, morning.Customers(20), morning.parse(["--lead=5"]))
    async with run_scheduler(small.scheduler):
        assert all(0 < value < math.inf for value in (await small.measure()).values())
        assert await small.find_faults() == []
        assert len(small.scheduler.notes("start")) == 18
        assert (await small.scheduler.backend.get_budget(PLAIN)).spent.usd_micros == 10_000
        await small.scheduler.workers["w2"].kill()
        async with asyncio.timeout(60):
            while not (faults := await small.find_faults()):
                pass
        assert faults == ["sessions lost: 1"]
