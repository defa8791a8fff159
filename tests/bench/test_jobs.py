"""The job benchmark counts missing and duplicate runs from outside, and reports what it could not measure."""

from __future__ import annotations

import argparse
import contextlib
import math
import re
import time
from collections.abc import Mapping
from pathlib import Path

import pytest

from bench import jobs, loops, tenure_jobs
from bench.figures import percentile
from bench.programs import work
from bench.programs.loops import PLAIN, Plan
from bench.schedulers import NotMeasured, Scheduler, run_scheduler

WAIT_S = 60.0
DUE_S = {"a": 10, "b": 10, "c": 40}


class ExitingServer(Scheduler):
    async def start(self, cleanup: contextlib.AsyncExitStack) -> None:
        await self.start_server(cleanup, "server", "/bin/sh", "-c", "echo no disk; exit 3")

    async def define(self, due_s: Mapping[str, int]) -> None: ...


def test_lateness_uses_first_start_and_duplicates_are_counted() -> None:
    starts = {"a": [13.0, 10.25, 12.0], "b": [10.5]}
    assert jobs.lateness_ms(DUE_S, starts) == [250, 500, math.inf]
    assert jobs.count_runs(DUE_S, starts) == {"missing": 1, "duplicates": 2}


def test_percentile_uses_nearest_rank() -> None:
    assert [percentile([1, 2, 3, 4], share) for share in (0.5, 0.99)] == [2, 4]
    assert percentile([float(n) for n in range(1, 1_001)], 0.99) == 990


def test_partial_line_in_worker_log_is_ignored(tmp_path, monkeypatch) -> None:
    monkeypatch.setenv(work.FOLDER, str(tmp_path))
    for worker, job in (("w1", "a"), ("w2", "a"), ("w2", "b")):
        monkeypatch.setenv(work.WORKER, worker)
        work.do(job)
    (tmp_path / "w3.notes").write_text('["start", "c", 1')
    scheduler = ExitingServer(tmp_path)
    assert jobs.count_runs(DUE_S, scheduler.notes("start")) == {"missing": 1, "duplicates": 1}
    assert list(scheduler.notes("start", "w1")) == ["a"]


@pytest.mark.parametrize(
    ("measure", "values", "reference", "cell"),
    [
        ("ms", [1, 2, 1_500], [4], "2 (1 to 1,500), 0.50×"),
        ("ms", [math.inf], [4], "never"),
        ("ms", [2], [math.inf], "2"),
        ("duplicates", [0, 0, 3], [1], "3"),
        ("ms", [], [4], ""),
    ],
)
def test_table_cells_are_formatted(measure: str, values: list[float], reference: list[float], cell: str) -> None:
    assert jobs.format_cell(measure, values, reference) == cell


@pytest.mark.parametrize(
    ("argument", "why"),
    [
        ("--products=nosuch", "unknown name nosuch: choose from tenure, dbos"),
        ("--jobs=0", "0 is not an integer of at least 1"),
        ("--rows=(", "( is not a regular expression"),
        ("--loops=4", "pass a multiple of 3 to --loops"),
        ("nosuch", "unknown case nosuch: choose from burst, steps, takeover"),
    ],
)
def test_bad_arguments_are_rejected(argument: str, why: str, capsys, monkeypatch) -> None:
    monkeypatch.setattr("bench.command.require_disk", lambda _: None)
    with pytest.raises(SystemExit, match="2"):
        jobs.main([argument])
    assert why in capsys.readouterr().err


def compare(rows: str) -> jobs.Comparison:
    options = argparse.Namespace(rows=re.compile(rows), products=jobs.PRODUCTS, beside=[Path("old")], peers=Path())
    vars(options).update(jobs=1, calls=1, rounds=1)
    return jobs.Comparison(options)


def test_selected_rows_keep_their_reference() -> None:
    names = [name for name, _ in compare("64 slots").select_contenders("burst")]
    assert names == ["Tenure, 64 slots", "Tenure (old), 64 slots", "DBOS"]
    titles = [row.title(name) for name, _, rows in compare("effects, sync").replay_contenders() for row in rows]
    assert titles == ["Tenure, effects, sync", "Tenure (old), effects, sync", "DBOS, steps, sync"]


def test_table_has_ratios_to_peer_and_checkout() -> None:
    comparison = compare("")
    for row, value in (("Tenure", 1), ("Tenure", 3), ("Tenure (old)", 4), ("DBOS", 8)):
        comparison.add(PLAIN, row, {"ms": value})
    assert {"| Tenure | 2 (1 to 3), 0.25× |", "| DBOS | 8 |", "| Tenure / old | 0.50× |"} <= set(comparison.format())


@pytest.mark.process
def test_a_missing_peer_is_skipped_with_a_note(tmp_path: Path, capsys, monkeypatch) -> None:
    monkeypatch.setattr("bench.command.require_disk", lambda _: None)
    assert jobs.main(["burst", "--products=dbos,celery", "--rounds=1", f"--peers={tmp_path}"]) == 1
    printed = capsys.readouterr().out
    assert "DBOS was skipped" in printed and "has no celery: make bench-jobs installs it" in printed


@pytest.mark.process
async def test_the_exit_of_a_server_invalidates_the_measurement(tmp_path: Path) -> None:
    async with run_scheduler(scheduler := ExitingServer(tmp_path)):
        with pytest.raises(NotMeasured, match="server ended with status 3: no disk"):
            await scheduler.wait_for(lambda: False, WAIT_S)


@pytest.mark.process
async def test_tenure_benchmark_runs_each_job_once_and_times_steps(tmp_path: Path) -> None:
    names = {"a", "b", work.STEPS}
    async with run_scheduler(tenure := tenure_jobs.Tenure(tmp_path, tenure_jobs.AT_FOLLOWER, slots=1)):
        await tenure.apply(dict.fromkeys(names, tenure_jobs.once(int(time.time() * 1_000))))
        assert await tenure.wait_for(lambda: tenure.notes("start").keys() == names, WAIT_S)
        assert tenure.cpu_s() > 0 and tenure.memory_mb() > 0
    assert tenure.notes("step").keys() == {"step sync", "effect sync"}


@pytest.mark.process
async def test_one_node_serves_all_workers(tmp_path: Path) -> None:
    async with run_scheduler(tenure := jobs.SETUPS["burst"][", one node"](tmp_path)):
        await tenure.apply({"a": tenure_jobs.now()})
        assert await tenure.wait_for(lambda: "a" in tenure.notes("start"), WAIT_S)
        assert (len(tenure.servers), len(tenure.workers)) == (1, 3)


@pytest.mark.process
async def test_loops_count_only_if_every_turn_is_stored(tmp_path: Path, monkeypatch) -> None:
    tenure = loops.Tenure(tmp_path, tenure_jobs.AT_FOLLOWER).planned(Plan(PLAIN, per_worker=2, turns=4))
    async with run_scheduler(tenure):
        assert (await tenure.measure())["turns per second"] > 0
        monkeypatch.setattr(Plan, "results_per_loop", 8)
        with pytest.raises(NotMeasured, match="14 results are stored instead of 16"):
            await tenure.measure()
