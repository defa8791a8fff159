"""Every way to define a job reads "@every" as the same interval."""

import json
import uuid
from pathlib import Path

import grpc
import pytest
import tenure
import yaml
from tenure.v1 import job_pb2, job_pb2_grpc

from sidecar.cli.app import run
from tests.cli.jobs.conftest import Ended

pytestmark = pytest.mark.process

OWNED = {"owner": "a", "runbook_url": "https://example.org"}


def apply_raw(terminal, **schedule):
    job = {"tenant": "default", "name": "j", "spec": OWNED | {"schedule": schedule}}
    with grpc.insecure_channel(terminal.address()) as channel:
        request = job_pb2.ApplyJobsRequest(jobs=[job], actor="ann", request_id=uuid.uuid4().hex)
        return job_pb2_grpc.JobServiceStub(channel).ApplyJobs(request, timeout=30).jobs[0]


def apply_files(terminal, text):
    for schedule in (text, {"cron": text}):
        Path("f").write_text(yaml.safe_dump({"jobs": [OWNED | {"name": "j", "schedule": schedule}]}))
        yield terminal.run("job apply -f f")


def run_importers(capsys, text):
    Path("crontab").write_text(f"{text} /bin/true\n")
    Path("cronjob").write_text(json.dumps({"kind": "CronJob", "spec": {"schedule": text}}))
    for kind in ("crontab", "cronjob"):
        status = run(
            ["job", "import", kind, kind, "--zone", "UTC", "--owner", "a", "--runbook-url", "https://example.org"]
        )
        yield Ended(status, *capsys.readouterr())


@pytest.mark.parametrize(
    ("text", "written", "ms"),
    [("@every 3s", "3s", 3_000), ("@every 1h30m", "90m", 5_400_000), (" @Every\t 1m0s500ms ", "60500ms", 60_500)],
)
def test_at_every_changes_no_equal_interval(terminal, capsys, text, written, ms):
    revision = apply_raw(terminal, interval={"every_ms": ms}).revision
    assert apply_raw(terminal, cron=text).change == job_pb2.JOB_CHANGE_UNCHANGED
    with tenure.connect_sync(terminal.address()) as client:
        assert client.apply_job("j", schedule=text, **OWNED) == revision
    for ended in apply_files(terminal, text):
        assert "1 unchanged" in ended.out, ended
    for ended in run_importers(capsys, text):
        assert yaml.safe_load(ended.out)["jobs"][0]["schedule"]["every"] == written


async def test_preview_accepts_at_every(terminal):
    ended = await terminal.paste("job preview --cron '@every 1h30m' --from 2030-01-01T00:01:00Z -n 2")
    assert "01:30" in ended.out and "03:00" in ended.out
    assert "allowed: 1s to 366d" in (await terminal.paste("job preview --cron '@every 10ms'", 2)).err


@pytest.mark.parametrize(
    ("duration", "advice"),
    [
        ("soon", "a number with its unit"),
        ("-3s", "a number with its unit"),
        ("1h 30m", "did you mean 1h30m"),
        ("1.5h", "did you mean 90m"),
        ("0s", "the shortest interval is one second"),
        ("400d", "allowed: 1"),
        ("99999999999999h", "longer than the maximum"),
    ],
)
def test_bad_interval_is_explained(terminal, capsys, duration, advice):
    text = f"@every {duration}"
    with pytest.raises(grpc.RpcError, match=f"(?s)INVALID_ARGUMENT.*{advice}"):
        apply_raw(terminal, cron=text)
    for ended in apply_files(terminal, text):
        assert "1 error" in ended.err and advice in ended.err, ended
    for ended in run_importers(capsys, text):
        assert ended.status and advice in ended.err, ended
