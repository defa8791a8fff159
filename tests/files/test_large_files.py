"""Files with thousands of jobs: sent in parts that the sidecar takes, and refused before anything is sent."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st
from tenure.v1 import job_pb2

from sidecar.core.kernel import field_bounds
from sidecar.files import job_files, yaml_nodes
from sidecar.files.errors import FileError
from sidecar.files.job_files import Located
from sidecar.services import jobs


@given(sizes=st.lists(st.sampled_from([0, 1_000, 65_536]), max_size=80), reason=st.sampled_from(["", "x" * 1_024]))
def test_parts_fit_the_request_size_limit(sizes: list[int], reason: str) -> None:
    found = [
        Located(job_pb2.JobDefinition(tenant="t", name=f"n{n}", spec=job_pb2.JobSpec(payload=bytes(size))), "f", 1)
        for n, size in enumerate(sizes)
    ]
    parts = job_files.parts_of(found, len(reason))
    assert [job for part in parts for job in part] == found
    for part in parts:
        definitions = [job.definition for job in part]
        request = job_pb2.ApplyJobsRequest(jobs=definitions, reason=reason, request_id="cli-" + "x" * 36, dry_run=True)
        assert request.ByteSize() <= jobs.APPLY_BYTES_MAX


def test_no_part_has_too_many_jobs() -> None:
    found = [Located(job_pb2.JobDefinition(name=f"n{n}"), "f", 1) for n in range(2_500)]
    assert [len(part) for part in job_files.parts_of(found, 0)] == [1_000, 1_000, 500]
    assert job_files.PART_JOBS_MAX == field_bounds.APPLY_JOBS_MAX


@pytest.mark.parametrize(
    ("content", "said"),
    [
        (b"#" * (yaml_nodes.BYTES_MAX + 1), "allowed: at most 16000000 (a fixed limit); split it"),
        (
            b"x-a:\n" + b"- a\n" * (yaml_nodes.NODES_MAX + 1),
            "more than 600000 keys and values (a fixed limit); split it",
        ),
    ],
)
@pytest.mark.gate
def test_oversized_file_is_rejected_with_limit(content: bytes, said: str, tmp_path: Path) -> None:
    (tmp_path / "f").write_bytes(content)
    with pytest.raises(FileError, match=re.escape(said)):
        job_files.load([str(tmp_path / "f")], "default")


def test_out_of_memory_is_reported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def read(content: bytes) -> None:
        raise MemoryError

    monkeypatch.setattr(yaml_nodes, "parse", read)
    (tmp_path / "f").write_text("jobs: []")
    with pytest.raises(FileError, match="f: there is not enough memory to read it"):
        job_files.load([str(tmp_path / "f")], "default")
