"""The benchmark in syncs and round trips: its verdicts, and that its delays reach real nodes."""

from __future__ import annotations

import shutil
import sys

import pytest

from bench.clusters import Tenure
from bench.commits import idle, report
from bench.commits.command import Commits, parse
from bench.commits.hosts import ROUND_TRIPS, SYNCS, run_cluster
from bench.commits.latency import ALONE, BUSY, EFFECT, FOLLOWER, LEADER, LOCK, RESULT, START, STEP, Case, Latency
from bench.etcd_cluster import Etcd

UNIT_MS = 40


@pytest.fixture
def commits(monkeypatch) -> Commits:
    monkeypatch.setattr("bench.command.require_disk", lambda _: None)
    return Commits(parse(["--parts=syncs"]))


@pytest.mark.parametrize(
    ("case", "found", "is_met"),
    [
        (Case(LOCK, ALONE, LEADER), [1.6, 9, 9], True),
        (Case(LOCK, ALONE, FOLLOWER), [1.7], False),
        (Case(LOCK, BUSY, FOLLOWER), [1, 3.7, 9], True),
        (Case(LOCK, BUSY, LEADER), [1, 3.1, 3.1], False),
    ],
)
def test_aims_use_best_alone_and_median_busy(commits, capsys, case, found, is_met) -> None:
    commits.samples[SYNCS] = {"Tenure": {each: [1.0] for each in report.AIMS} | {case: found}, "etcd": {case: [9.0]}}
    assert commits.print_results() == is_met
    printed = capsys.readouterr().out
    assert printed.count("MISSED") == (not is_met)
    assert "lock, etcd" in printed and "step, etcd" not in printed


async def test_missing_programs_are_named_and_meet_no_aim(commits, monkeypatch, capsys) -> None:
    monkeypatch.setattr(shutil, "which", lambda _: None)
    await commits._measure_latency()
    assert not commits.print_results()
    printed = capsys.readouterr().out
    assert "install strace" in printed and "install etcd-server" in printed and " met" not in printed


@pytest.mark.process
@pytest.mark.parametrize(("product", "unit"), [(Tenure, SYNCS), (Tenure, ROUND_TRIPS), (Etcd, SYNCS)])
async def test_no_call_beats_its_physical_limit(product, unit) -> None:
    """These lower bounds hold at any speed of the machine."""
    for program, is_needed in {"strace": unit == SYNCS, "etcd": product is Etcd}.items():
        if is_needed and not shutil.which(program):
            pytest.skip(f"needs {program}")
    async with run_cluster(product, unit, UNIT_MS) as cluster:
        samples = await Latency(cluster, UNIT_MS, 1).measure(BUSY, FOLLOWER)
    commits = {LOCK: 1, STEP: 1, EFFECT: 2, START: 1, RESULT: 2} if product is Tenure else {LOCK: 1}
    assert [case.call for case in samples] == list(commits)
    for case, found in samples.items():
        assert min(found) >= commits[case.call], case


@pytest.mark.process
@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
async def test_renewals_of_idle_replicas_are_counted(monkeypatch) -> None:
    monkeypatch.setattr(idle, "STAGGER_S", 0)
    async with run_cluster(Tenure) as cluster:
        day = await idle.measure_day(cluster, 3, {"switch_staleness": 1}, 2)
    assert day.syncs > 0
