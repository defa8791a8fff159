"""The migration guide works to its end and back for each importer, with default settings."""

import json
import os
import re
import shlex
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

import pytest
import tenure

from sidecar.files import times
from tests.docs.page import block, filled_in
from tests.support import sidecars
from tests.support.waiting import wait_until

pytestmark = pytest.mark.process

REPORT = block("guide/migrate.md", "tenure migrate report")
NAMES = ("report", "paused", "deleted", "suspended")


def cronjob(name):
    pod = {"spec": {"containers": [{"image": "i", "command": [f"./{name}.sh"]}]}}
    spec = {"schedule": "0 9 * * *", "suspend": name == "suspended", "jobTemplate": {"spec": {"template": pod}}}
    return {"kind": "CronJob", "metadata": {"name": name}, "spec": spec}


SOURCES = {
    "crontab": "".join(f"{'#' * (name == 'suspended')}0 9 * * * ./{name}.sh\n" for name in NAMES),
    "cronjob": json.dumps({"kind": "List", "items": [cronjob(name) for name in NAMES]}),
}


@pytest.fixture
def client(tmp_path, monkeypatch):
    with sidecars.running_sync() as sidecar, tenure.connect_sync(sidecar.address) as client:
        monkeypatch.chdir(tmp_path)
        monkeypatch.setenv("HOME", str(tmp_path))
        monkeypatch.setenv("TENURE_ADDRESS", sidecar.address)
        monkeypatch.setenv("PATH", str(Path(sys.executable).parent), prepend=os.pathsep)
        yield client


def paste(commands):
    return subprocess.check_output(["bash", "-eo", "pipefail", "-c", commands], text=True, timeout=180)


@contextmanager
def running(*command):
    with subprocess.Popen(command) as process:
        try:
            yield
        finally:
            process.terminate()


def compare_a_week(client):
    """Correct the job so that it is due soon, and then wait until the report accepts a week's log."""
    correct = "tenure job export ops-report | sed 's/{}: .*/{}/; /dst_policy/d' | tenure job apply -f -"
    paste(correct.format("cron", "every: 1s"))
    wait_until(lambda: any(each.reason == "shadow" for each in client.occurrences("ops-report")), 60)
    paste(correct.format("every", "cron: 0 9 * * *"))
    Path("old.csv").write_text("".join(f"ops-report,2026-03-{day}T09:00:02Z\n" for day in range(10, 18)))
    report = paste(REPORT)
    assert "ops-report: ready" in report
    assert re.findall(r"(\S+): not ready", report) == ["default/ops-paused"]


@pytest.mark.parametrize("source", SOURCES)
def test_migration_ends_and_keeps_stopped_jobs_off(client, source):
    def trigger(key):
        return client.wait_for_result(client.trigger_job("ops-report", key=key))

    Path("cronjobs.yaml" if source == "cronjob" else "old.crontab").write_text(SOURCES[source])
    Path("report.sh").write_text("#!/bin/sh\necho ran >> runs\n")
    Path("report.sh").chmod(0o755)
    client.apply_job("unrelated", mode="shadow", owner="team-b", runbook_url="https://wiki.example")
    commands = block("guide/migrate.md", "import crontab old.crontab").splitlines()
    if source == "cronjob":
        commands[0] = block("guide/migrate.md", "import cronjob")
    paste("\n".join(commands))
    Path("old.csv").write_text(block("guide/migrate.md", "ops-report,"))
    report = " ".join(paste(REPORT).split())
    assert "2026-03-28T09:00:00Z computed - only Tenure; the old scheduler never started it on a Saturday" in report
    assert "2026-03-29T08:00:01Z the old scheduler was 60.0 min earlier; it may have another zone than UTC" in report
    paste("tenure pause ops-paused --reason costly; tenure job delete ops-deleted --reason obsolete")

    with running(*shlex.split(re.findall("its worker: (.*)", Path("imported.yaml").read_text())[0])):
        compare_a_week(client)
        assert not Path("runs").exists()
        paste(block("guide/migrate.md", "mode: shadow$"))
        trigger("live")
        assert Path("runs").exists()
        Path("old.csv").write_text(f"ops-report,{times.now_ms() + times.DAY_MS}")
        assert "may have run TWICE" in paste(REPORT)

        paste("sed s/team-a/team-c/ jobs.yaml | tenure job apply -f -")
        if source == "cronjob":
            options = 'schedule="0 9 * * *", owner="a", runbook_url="https://wiki.example"'
            deploy = f'import tenure; a = tenure.Agent("a"); a.job("ops-suspended", {options})(lambda run: 0); a.run()'
            with running(sys.executable, "-c", deploy):
                wait_until(lambda: client.get_job("ops-suspended").workers, 60)
        jobs = list(client.list_jobs("ops-*"))
        assert [job.name for job in jobs if client.preview_job(job.name) and not job.switch_id] == ["ops-report"]

        paste(block("guide/migrate.md", "mode: live$"))
        with pytest.raises(tenure.Skipped):
            trigger("back")
    assert client.get_job("unrelated").revision == 1


def test_undoing_a_bulk_kill_keeps_earlier_pauses(client):
    for name in ("digest", "digest of Ann's", "digest-eu"):
        client.apply_job(name, owner="team-a", runbook_url="https://wiki.example")
    paste("tenure pause digest-eu --reason costly")
    kill, *rest = block("guide/jobs.md", "wrong template").splitlines()
    output = paste(kill)
    assert "that also resumes 1 job stopped before" in output
    output = paste(filled_in("\n".join(rest), {"ID": re.search(r"--id (\S+)", output)[1]}))
    assert re.search(r"digest-eu +pause .* replaced ", output)
    assert [job.name for job in client.list_jobs("dig*") if job.switch_id] == ["digest-eu"]
