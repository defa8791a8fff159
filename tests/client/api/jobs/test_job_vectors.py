"""The job definitions that the Python and TypeScript clients must turn into the same specification."""

from __future__ import annotations

import json
from datetime import datetime
from pathlib import Path
from typing import Any

import pytest
import tenure
from google.protobuf.json_format import ParseDict
from tenure._api.jobs.options import _PATHS, job_spec
from tenure.v1 import job_pb2


def revive(value: dict[str, Any]) -> object:
    if value.get("@") == "time":
        return datetime.fromisoformat(value["of"])
    return float(value["of"]) if value.get("@") == "float" else value


FILE = Path(__file__).parents[4] / "clients/conformance/vectors.json"
VECTORS = json.loads(FILE.read_bytes(), object_hook=revive)["jobs"]


@pytest.mark.parametrize("vector", VECTORS, ids=lambda vector: vector["name"])
def test_job_options_produce_the_spec_in_shared_vectors(vector: dict[str, Any]) -> None:
    assert job_spec(vector["python"]) == ParseDict(vector["spec"], job_pb2.JobSpec())


def test_the_vectors_use_every_option() -> None:
    """Both clients derive plain options from the descriptor, and test each of them. The others need a vector."""
    used = {name for vector in VECTORS for name in vector["python"]}
    assert tenure.JobOptions.__annotations__.keys() - _PATHS.keys() <= used <= tenure.JobOptions.__annotations__.keys()


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({}, "anchor needs an interval"),
        ({"schedule": "@daily"}, "anchor needs an interval"),
        ({"after": 60}, "anchor needs an interval"),
        ({"schedule": "every 8h"}, "anchor has no time zone"),
        ({"schedule": "every 8h", "anchor": "now"}, "anchor must be a datetime"),
    ],
)
def test_wrong_anchor_is_explained(options, message):
    with pytest.raises((TypeError, ValueError), match=message):
        job_spec({"anchor": datetime.fromisoformat("2030-01-01T07:12")} | options)
