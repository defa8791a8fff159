"""A dry run meets the rejections of the real command, and changes nothing."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from sidecar.files import job_files, times
from tests.cli.jobs.conftest import Terminal

pytestmark = pytest.mark.process


def job(name: str, **more: Any) -> dict[str, Any]:
    return {"name": name, "owner": "a", "runbook_url": "https://a.example", "schedule": "manual", **more}


def write(file: str, **sections: Any) -> str:
    Path(file).write_text(json.dumps(sections))
    return file


def test_dry_run_fails_like_the_real_command(terminal: Terminal) -> None:
    hourly = {"schedule": "every 1h"}
    limit = {"name": "l", "runs_at_once": 1}
    money = {"name": "b", "usd": "1/day"}
    jobs = [job("open", **hourly), job("paused", **hourly), job("user", budget="b")]
    terminal.ok(f"job apply -f {write('jobs', jobs=jobs)}")
    terminal.ok(f"job apply -f {write('jobs', jobs=[job('open', owner='b', **hourly)])}")
    terminal.ok(f"job apply -f {write('guarded', jobs=[job('guarded', approval={'required': 'always'})])}")
    terminal.ok(f"job apply -f {write('limits', jobs=[job('kept')], limits=[limit])}")
    for cap in ("1/day", "2/day"):
        terminal.ok(f"job apply -f {write('budgets', budgets=[money | {'usd': cap}])}")
    terminal.ok("pause paused --reason test")
    terminal.ok("tenant share default occurrences=40 --reason test")
    terminal.ok("tenant share acme jobs=1 job_bytes=2000 --reason test")
    for file in ("guarded", "limits", "budgets"):
        write(file, jobs=[job("kept")])
    many_limits = [limit | {"name": f"l{number}"} for number in range(101)]
    cases = [
        ("agent", f"job apply -f {write('a', budgets=[money])}", "NOT_ALLOWED"),
        ("agent", f"job apply -f {write('b', jobs=[job('new')], limits=[limit])}", "NOT_ALLOWED"),
        ("operator", f"job apply -f {write('c', jobs=[], limits=many_limits)}", "SHARED_LIMITS_FULL"),
        ("operator", f"job apply -f {write('d', jobs=[job('acme/a'), job('acme/b')])}", "JOBS_FULL"),
        ("operator", f"job apply -f {write('e', jobs=[job('acme/a', payload='x' * 3000)])}", "JOBS_FULL"),
        ("operator", f"job apply -f {write('f', jobs=[job('open', expected_revision=9)])}", "JOB_REVISION_MISMATCH"),
        ("agent", "job rollback open --reason test", "NOT_ALLOWED"),
        ("operator", "job rollback unknown --reason test", "JOB_NOT_FOUND"),
        ("agent", "job delete guarded --reason test", "APPROVAL_PROTECTED"),
        ("agent", "resume paused --reason test", "SWITCH_PROTECTED"),
        ("agent", "kill paused --reason test", "SWITCH_PROTECTED"),
        ("agent", "budget rollback b --reason test", "NOT_ALLOWED"),
        ("agent", "job prune -f guarded --yes", "APPROVAL_PROTECTED"),
        ("agent", "job prune -f limits --yes", "NOT_ALLOWED"),
        ("operator", "job prune -f budgets --yes", "BUDGET_IN_USE"),
        ("agent", "job backfill open yesterday now --reason test", "NOT_ALLOWED"),
        ("operator", "job backfill paused yesterday now --reason test", "SWITCHED_OFF"),
        ("operator", f"job backfill open {times.now_ms() - 9 * times.DAY_MS} now --reason test", "OCCURRENCES_FULL"),
    ]
    for role, command, reason in cases:
        dry = terminal.run(f"{command} --dry-run", role)
        real = terminal.run(command, role)
        assert reason in dry.out + dry.err and reason in real.err, (command, dry, real)
        assert dry.status == real.status != 0, command


def test_a_dry_run_that_passes_changes_nothing(terminal: Terminal) -> None:
    for owner in "12":
        budget = {"name": "own", "usd": f"{owner}/day"}
        limit = {"name": "own", "runs_at_once": int(owner)}
        write("own", jobs=[job("own", owner=f"o{owner}", budget="own")], budgets=[budget], limits=[limit])
        terminal.ok("job apply -f own")
    before = terminal.ok("job export own").out, terminal.ok("audit --json").out
    write("own", jobs=[job("other", limits=["other"])], limits=[limit | {"name": "other"}])
    files = ("job apply -f own", "job prune -f own --yes")
    for command in (*files, "job rollback own", "budget rollback own", "job delete own", "kill own"):
        assert "warning" not in terminal.ok(f"{command} --dry-run").out
    assert (terminal.ok("job export own").out, terminal.ok("audit --json").out) == before


def test_multi_part_file_is_rejected_atomically(terminal: Terminal, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(job_files, "PART_JOBS_MAX", 2)
    terminal.ok("tenant share big jobs=5 --reason test")
    jobs = [job(f"big/j{number}") for number in range(6)]
    assert "JOBS_FULL" in terminal.run(f"job apply -f {write('big', jobs=jobs)}").err
    assert json.loads(terminal.ok("job ls --tenant big --json").out) == []
    assert "5 created" in terminal.ok(f"job apply -f {write('big', jobs=jobs[:5])}").out


@pytest.mark.parametrize("ahead_ms", [240_000, -240_000])
def test_backfill_until_now_uses_sidecar_clock_not_cli_clock(
    terminal: Terminal, monkeypatch: pytest.MonkeyPatch, ahead_ms: int
) -> None:
    terminal.ok(f"job apply -f {write('clock', jobs=[job('clock', schedule='every 1m')])}")
    real_now = times.now_ms
    monkeypatch.setattr(times, "now_ms", lambda: real_now() + ahead_ms)
    for to in ("now", real_now() + 240_000):
        started_ms = real_now()
        shown = terminal.ok(f"job backfill clock {started_ms - 600_000} {to} --dry-run --json").out
        assert started_ms - 60_000 <= json.loads(shown)["due"][-1]["due_wall_ms"] <= real_now()


def test_a_quota_that_has_no_effect_is_reported(terminal: Terminal) -> None:
    assert "above the maximum of 20000" in terminal.ok("tenant share acme notifications=50000 --reason test").err
    assert "the kind of quota is 'audit_rows'" in terminal.run("tenant share acme audit_rows=5 --reason test").err
