"""An export carries what restrains its jobs, or names what it leaves out."""

from __future__ import annotations

from pathlib import Path

import pytest

from sidecar.files import job_files
from tests.cli.jobs.conftest import Terminal
from tests.cli.jobs.test_dry_runs import job, write

pytestmark = pytest.mark.process


def test_export_includes_limits_and_lists_omissions(terminal: Terminal) -> None:
    jobs = [job("acme/mail", limits=["model", "smtp"])]
    assert "limit model is not set" in terminal.ok(f"job apply -f {write('jobs', jobs=jobs)}").out
    terminal.ok("limit set model --tenant acme --runs 2 --reason test")
    terminal.ok("limit set smtp --fleet --starts 9 --reason test")
    assert "warning" not in terminal.ok("job apply -f jobs").out
    assert terminal.ok("job export -A").err == ""

    terminal.ok("limit set unused --tenant acme --requests 9 --reason test")
    terminal.ok("job trigger acme/mail --reason test")
    terminal.ok("pause acme/mail --reason test")
    terminal.ok("tenant share acme jobs=5 --reason test")
    exported = terminal.ok("job export -A")
    for left_out in (
        "pause of acme/mail",
        "quotas: tenant acme",
        "names: acme/unused",
        "queued occurrences: acme/mail (1)",
    ):
        assert left_out in exported.err
    Path("all.yaml").write_text(exported.out)
    limits = job_files.load(["all.yaml"], "default").limits
    found = [(each.tenant, each.name, each.bounds.runs_at_once, each.bounds.starts_per_minute) for each in limits]
    assert sorted(found) == [("", "smtp", 0, 9), ("acme", "model", 2, 0)]
    terminal.ok("job apply -f all.yaml")
    assert "acme/model" in terminal.ok("job export -A --json").err
