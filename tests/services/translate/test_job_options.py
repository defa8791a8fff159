"""Every field of the API's JobSpec reaches the core and comes back, and the Python client can set it.

The cases come from the descriptor, so a new field is tested without an edit here. The TypeScript client has the same
test in clients/typescript/test/job-specs.test.ts.
"""

from __future__ import annotations

from collections.abc import Iterator
from datetime import UTC, datetime
from functools import reduce
from typing import Any, get_type_hints

import pytest
from tenure._api.jobs.messages import option_of
from tenure._api.jobs.options import ApprovalOptions, CanaryOptions, JobOptions, job_spec
from tenure.v1 import job_pb2
from tenure.v1._job_ranges import RANGES

from sidecar.core.jobs import specification as s
from sidecar.core.jobs.specification_checks import specification_problem
from sidecar.files.job_fields import words_of
from sidecar.files.job_files import Reader
from sidecar.files.job_yaml import file_of
from sidecar.services.translate.job_specs import CORE_NAMES, spec_message, spec_of

REQUIRED = {"owner": "team", "runbook_url": "https://runbooks.test/job", "schedule": "@daily"}
LATER = datetime(2040, 1, 1, tzinfo=UTC)
CANARY = {"percent": 5, "label": "track", "value": "new"}
STRUCTS = {"": s.JobSpec, "retry": s.Retry, "canary": s.Canary, "approval": s.ApprovalPolicy}
KEYWORDS = {"canary": CanaryOptions, "approval": ApprovalOptions}

# The options that set a field, if its type and range are not enough to find a valid value.
EXAMPLES: dict[str, dict[str, Any]] = {
    "runbook_url": {"runbook_url": "https://runbooks.test/other"},
    "schedule.cron": {"schedule": "5 4 * * *"},
    "schedule.interval.every_ms": {"schedule": "every 7s"},
    "schedule.interval.anchor_wall_ms": {"schedule": "every 7s", "anchor": LATER},
    "schedule.once_wall_ms": {"schedule": LATER},
    "schedule.manual": {"schedule": None},
    "schedule.once_after_ms": {"schedule": None, "after": 7},
    "schedule.zone": {"zone": "Europe/Berlin"},
    "schedule.start_wall_ms": {"start": LATER},
    "schedule.end_wall_ms": {"end": LATER},
    "schedule.exclude": {"exclude": ["12-25"]},
    "jitter_ms": {"jitter": 7},
    "misfire_policy": {"misfire_policy": "skip"},
    "catch_up_max": {"misfire_policy": "all", "catch_up_max": 7},
    "overlap_policy": {"overlap_policy": "buffer_one"},
    "concurrent_max": {"overlap_policy": "allow", "concurrent_max": 7},
    "delivery": {"delivery": "at_most_once"},
    "labels": {"labels": {"team": "sales"}},
    "selector.key": {"selector": {"host": ["a"]}},
    "selector.values": {"selector": {"host": ["a", "b"]}},
    "enabled": {"enabled": False},
    "replica_backoff": {"replica_backoff": False},
    "expected_by": {"expected_by": "06:00"},
    "limits": {"limits": ["openai"]},
    "approval.otherwise": {"approval": {"otherwise": "approve"}},
}


def leaves(descriptor: Any, at: str = "") -> Iterator[tuple[str, Any]]:
    for field in descriptor.fields:
        inner = field.message_type
        if inner is not None and inner.fields and not inner.GetOptions().map_entry:
            yield from leaves(inner, f"{at}{field.name}.")
        else:
            yield at + field.name, field


FIELDS = dict(leaves(job_pb2.JobSpec.DESCRIPTOR))


def value_at(spec: job_pb2.JobSpec, path: str) -> object:
    """Return the value of a field, or None if it is not set."""
    *around, name = path.split(".")
    holders: Any = spec.selector if around == ["selector"] else [reduce(getattr, around, spec)]
    return next((value for each in holders for field, value in each.ListFields() if field.name == name), None)


def example_value(path: str) -> object:
    """Return a valid value that differs from the default, as the Python client takes it."""
    field = FIELDS[path]
    if field.enum_type is not None:
        return list(words_of(field.enum_type))[-1]
    if field.type == field.TYPE_BOOL:
        return not value_at(defaults(), path)
    assert path in RANGES, f"give {path} a Bound in sidecar/core/jobs/specification.py, and run `make proto`"
    if field.type in (field.TYPE_STRING, field.TYPE_BYTES):
        return "x"
    return f"{RANGES[path][1]}ms" if path.endswith("_ms") else RANGES[path][1]


def defaults() -> job_pb2.JobSpec:
    return spec_message(spec_of(job_spec(REQUIRED), "spec"))  # type: ignore[arg-type]


def example(path: str) -> job_pb2.JobSpec:
    """Return a specification in which the Python client has set this field."""
    options: Any = EXAMPLES.get(path)
    if options is None:
        group, _, name = option_of(path).rpartition(".")
        keywords = KEYWORDS.get(group, JobOptions)
        assert name in keywords.__annotations__, f"add {name} to {keywords.__name__} in _api/jobs/options.py"
        options = {name: example_value(path)}
        options = {group: (CANARY if group == "canary" else {}) | options} if group else options
    return job_spec(REQUIRED | options)


@pytest.mark.parametrize("path", [path for path in FIELDS if path.rpartition(".")[0] in STRUCTS])
def test_core_job_spec_has_every_api_field(path: str) -> None:
    at, _, name = path.rpartition(".")
    struct = STRUCTS[at]
    name = CORE_NAMES.get(name, name)
    todo = f"add {name} as the last field of {struct.__name__} in sidecar/core/jobs/specification.py, with Since"
    assert name in get_type_hints(struct), f'{todo}; see "Adding a job option" in docs/contribute/extending.md'


@pytest.mark.parametrize("path", FIELDS)
def test_field_survives_round_trip(path: str) -> None:
    sent = example(path)
    value = value_at(sent, path)
    assert value is not None, f"job_spec in _api/jobs/options.py does not set {path}"
    assert value != value_at(defaults(), path), f"{path} needs an entry in EXAMPLES that differs from its default"
    stored = spec_of(sent, "spec")
    assert specification_problem(stored) is None
    assert value_at(spec_message(stored), path) == value, f"convert {path} both ways in translate/job_specs.py"


@pytest.mark.parametrize("path", FIELDS)
def test_field_survives_job_file(path: str) -> None:
    shown = spec_message(spec_of(example(path), "spec"))
    reader = Reader("jobs.yaml", "default")
    (job,) = reader.read(file_of([job_pb2.JobDefinition(tenant="default", name="report", spec=shown)]).encode())
    assert not reader.problems
    assert spec_of(job.definition.spec, "spec") == spec_of(shown, "spec")


def test_enabled_is_unset_by_default() -> None:
    assert not defaults().HasField("enabled")
