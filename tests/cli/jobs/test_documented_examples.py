"""The commands accept the examples in the documentation."""

from __future__ import annotations

from pathlib import Path

from tenure.v1 import job_pb2

from sidecar.files.job_fields import forms_of
from sidecar.files.job_files import PAYLOADS

DOCS = Path(__file__).parents[3] / "docs"


def test_every_job_file_key_is_documented() -> None:
    text = (DOCS / "reference/job-files.md").read_text()
    for key in (*forms_of(job_pb2.JobSpec.DESCRIPTOR), *forms_of(job_pb2.RetryPolicy.DESCRIPTOR), *PAYLOADS):
        if not key.endswith("_ms"):
            assert f"`{key}`" in text, key
