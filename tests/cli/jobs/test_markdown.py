"""``tenure job apply -o markdown``: a change as it stands in the description of a pull request."""

from __future__ import annotations

from tenure._api.jobs.options import JobOptions, job_spec
from tenure.v1 import job_pb2

from sidecar.cli.jobs.markdown import RISKS, list_risks, markdown

OWNED: JobOptions = {"owner": "team-a", "runbook_url": "https://example.org/r"}


def applied(name: str, change: str, before: job_pb2.JobSpec | None, after: job_pb2.JobSpec) -> job_pb2.AppliedJob:
    return job_pb2.AppliedJob(
        tenant="acme", name=name, change=job_pb2.JobChange.Value(f"JOB_CHANGE_{change}"), revision=3 if before else 1,
        before=before, after=after, schedule_text="never due by itself; more",
    )  # fmt: skip


def test_changed_job_shows_risk_and_rollback() -> None:
    old = job_spec({**OWNED, "run_timeout": "10m", "payload": "secret-1"})
    new = job_spec({**OWNED, "run_timeout": "20m", "payload": "secret-2", "description": "```\n# fake"})
    text = markdown([applied("my job", "CHANGED", old, new), applied("same", "UNCHANGED", new, new)], dry_run=True)
    assert text.startswith("## Scheduled jobs: 0 created, 1 changed, 1 unchanged (dry run)\n\n### `acme/my job`")
    for line in (
        "+timeout: 20m", "* A run that takes longer than 20m is interrupted.", "* The next run gets another payload.",
        "tenure job rollback 'acme/my job' --to 2 --reason '...'",
    ):  # fmt: skip
        assert line in text.splitlines()
    assert "secret" not in text and "acme/same" not in text


def test_new_job_shows_delete_as_rollback() -> None:
    new = job_spec({**OWNED, "schedule": "every 10m", "payload": "secret"})
    text = markdown([applied("`x`", "CREATED", None, new)], dry_run=False)
    assert "### `acme/'x'`: new" in text and "* It starts running on its schedule." in text and "secret" not in text
    assert "tenure job delete 'acme/`x`' --reason '...'" in text


def test_every_behavioural_key_has_a_risk_text() -> None:
    assert all(text.format(**dict.fromkeys(RISKS, "x")) for text in RISKS.values())
    keys = {field.name.removesuffix("_ms") for field in job_pb2.JobSpec.DESCRIPTOR.fields}
    for_people = {"owner", "runbook_url", "description", "labels", "history_count", "history_age"}
    assert set(RISKS) <= keys - for_people
    for key in (*keys, "added_later"):
        assert (list_risks({}, {key: 1}, created=False) == ["None: it runs as before."]) == (key in for_people), key
