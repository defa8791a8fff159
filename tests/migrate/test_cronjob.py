"""Kubernetes CronJobs as jobs that do the same: the same days, the same pauses, the same command."""

from __future__ import annotations

import json
import os
import shlex
import subprocess
from datetime import date, timedelta

import pytest
from hypothesis import given
from hypothesis import strategies as st
from tenure.v1 import job_pb2

from sidecar.files.errors import FileError
from sidecar.migrate import cronjob
from sidecar.migrate.imported import Imported, Report, assign_names, file_of, validate_jobs
from sidecar.scheduling.cron import EPOCH_ORDINAL, pattern


def imported(*objects: object) -> tuple[list[Imported], list[str]]:
    report = Report()
    text = "\n---\n".join(map(json.dumps, objects))
    found = cronjob.read(text.encode(), "k8s", "acme", "o", "https://example.org/r", "UTC", report)
    return validate_jobs(assign_names(found, "", report), report), report.lines


def cronjob_of(container: object = None, **spec: object) -> dict[str, object]:
    pod = {"spec": {"containers": [container or {"image": "i", "command": ["x"]}]}}
    made = {"schedule": "0 7 * * *", "jobTemplate": {"spec": {"template": pod}}} | spec
    return {"kind": "CronJob", "metadata": {"name": "report"}, "spec": made}


def bits(field: str, least: int, most: int) -> tuple[set[int], bool]:
    """A field as Kubernetes reads it: its values, and whether it counts as a star."""
    values: set[int] = set()
    star = False
    for part in field.split(","):
        range_, _, step = part.partition("/")
        if range_ in "*?":
            low = least
            high = most
            star = star or step in ("", "1")
        else:
            first, dash, last = range_.partition("-")
            low = int(first)
            high = int(last) if dash else most if step else int(first)
        values |= set(range(low, high + 1, int(step or 1)))
    return values, star


def fires_there(days: str, weekdays: str, day: date) -> bool:
    dom, every_day = bits(days, 1, 31)
    dow, every_weekday = bits(weekdays, 0, 6)
    fits = day.day in dom, day.isoweekday() % 7 in dow
    return all(fits) if every_day or every_weekday else any(fits)


def parts(least: int, most: int) -> st.SearchStrategy[str]:
    number = st.integers(least, most)
    steps = st.integers(1, 6).map(lambda step: f"*/{step}")
    ranges = st.tuples(number, number).filter(lambda ends: ends[0] < ends[1]).map(lambda ends: f"{ends[0]}-{ends[1]}")
    return st.lists(st.just("*") | steps | number.map(str) | ranges, min_size=1, max_size=3).map(",".join)


@pytest.mark.gate
@given(days=parts(1, 31), weekdays=parts(0, 6))
def test_converted_days_match_kubernetes(days: str, weekdays: str) -> None:
    here = pattern(cronjob.convert_day_fields(f"0 9 {days} * {weekdays}"))
    first = date(2027, 1, 1)
    for day in (first + timedelta(days=number) for number in range(90)):
        local_ms = ((day.toordinal() - EPOCH_ORDINAL) * 1_440 + 540) * 60_000
        assert here.matches(local_ms) == fires_there(days, weekdays, day), day


def test_equivalent_day_fields_stay_unchanged() -> None:
    for same in ("*/5 * * * *", "0 9 */2 * *", "0 9 * * */2", "0 9 1 * 1", "0 9 * * mon-fri", "@daily"):
        assert cronjob.convert_day_fields(same) == same
    assert cronjob.convert_day_fields("0 9 */2 * 1") == "0 9 1-31/2 * 1"


def test_policies_match_kubernetes() -> None:
    (job,), _ = imported(cronjob_of(timeZone="Europe/Berlin", concurrencyPolicy="Forbid"))
    spec = job.definition.spec
    assert spec.schedule.dst_policy == job_pb2.DST_POLICY_TWICE
    assert spec.overlap_policy == job_pb2.OVERLAP_POLICY_BUFFER_ONE
    assert spec.starting_deadline_ms == spec.catch_up_window_ms == 31 * 86_400_000


def test_suspended_cronjob_is_imported_as_manual() -> None:
    causes: list[dict[str, object]] = [{"suspend": each} for each in (True, "yes", "On", "${SUSPEND}")]
    causes += [{"jobTemplate": {"spec": each}} for each in ({"suspend": True}, {"parallelism": 0}, {"completions": 0})]
    for cause in causes:
        found, lines = imported(cronjob_of(suspend=False), cronjob_of(timeZone="Asia/Tokyo", **cause))
        live, off = (each.definition.spec for each in found)
        assert live.schedule.cron == "0 7 * * *" and off.schedule.HasField("manual")
        assert live.mode == off.mode == job_pb2.JOB_MODE_UNSPECIFIED
        assert "0 7 * * *" in off.description and "Asia/Tokyo" in off.description
        assert sum("so it is never due" in line for line in lines) == 1
        assert not any("tenure pause" in line for line in [*lines, file_of(found)])


def test_surroundings_are_named_for_the_worker() -> None:
    needs = {"envFrom": [{"secretRef": {"name": "s"}}], "volumeMounts": [{"name": "v"}], "resources": {"limits": {}}}
    placed = {"volumes": [{"name": "v"}], "serviceAccountName": "a", "nodeSelector": {"a": "b"}, "hostNetwork": True}
    given_ = cronjob_of({"image": "i", "command": ["x"]} | needs)
    given_["metadata"] = {"annotations": {"a": "b"}, "labels": {"long": "x" * 200}, "finalizers": ["f"]}
    template = given_["spec"]["jobTemplate"]  # type: ignore[index]
    template["metadata"] = {"annotations": {"a": "b"}, "creationTimestamp": None}
    template["spec"]["template"]["metadata"] = {"labels": {"app": "x"}}
    template["spec"]["template"]["spec"] |= placed
    (job,), lines = imported(given_, {"kind": "ConfigMap"}, {"kind": "Deployment"})
    assert f"the worker must have the pod's {', '.join(['labels', *placed, *needs])}" in "".join(lines)
    assert not any("NOT carried over" in line for line in lines), lines
    assert job.definition.spec.timeout_ms == 7 * 86_400_000


@pytest.mark.parametrize(
    "other", [{}, {"kind": "Cronjob"}, {"kind": "Job"}, {"kind": "Backup", "spec": {"schedule": "@daily"}}]
)
def test_object_that_may_be_a_job_counts_as_lost(other: dict[str, object]) -> None:
    _, (line,) = imported(other)
    assert "NOT carried over" in line


@pytest.mark.process
def test_printed_worker_command_matches_container() -> None:
    container = {
        "image": "i", "command": ["sh", "-c", 'echo "$@"; echo "$PLAIN $BOTH"; pwd; cat', "$(PLAIN)"],
        "args": ["it's $(BOTH)", "$(TOKEN)", "$$(PLAIN)", "$(NONE)", ""], "workingDir": "/usr/bin",
        "env": [
            {"name": "PLAIN", "value": "a b"},
            {"name": "TOKEN", "valueFrom": {"secretKeyRef": {"name": "s", "key": "k"}}},
            {"name": "BOTH", "value": "$(PLAIN)+$(TOKEN)"},
        ],
    }  # fmt: skip
    (job,), _ = imported(cronjob_of(container))
    assert f"# its worker: tenure worker --job acme/report --slots 10 -- {job.command}\n" in file_of([job])
    environment = {"PATH": os.environ["PATH"], "TOKEN": "se cret"}
    done = subprocess.run(
        shlex.split(job.command),
        input="payload",
        capture_output=True,
        text=True,
        check=True,
        env=environment,
        timeout=30,
    )
    assert done.stdout == "it's a b+se cret se cret $(PLAIN) $(NONE) \na b a b+se cret\n/usr/bin\n"


@pytest.mark.parametrize(
    ("job", "pod", "lost"),
    [
        ({"parallelism": 1, "completions": 1}, {"activeDeadlineSeconds": 60}, 0),
        ({"activeDeadlineSeconds": 60, "backoffLimit": 0}, {}, 0),
        ({"activeDeadlineSeconds": 60}, {}, 1),
        ({"activeDeadlineSeconds": 60, "backoffLimit": 0}, {"activeDeadlineSeconds": 600}, 1),
        ({}, {"containers": [{"command": ["x"], "args": "--dry-run"}]}, 1),
        ({}, {"containers": [{"command": ["x"], "env": [{"name": "a.b", "valueFrom": {"fieldRef": {}}}]}]}, 1),
        ({}, {"containers": [{"command": ["x", "$(a.b)"], "envFrom": [{"secretRef": {"name": "s"}}]}]}, 1),
        ({"completionMode": "NonIndexed"}, {"securityContext": {"runAsUser": 1}, "tolerations": [{}]}, 0),
        ({"podFailurePolicy": {"rules": [{}]}, "volumes": [{}]}, {}, 2),
        ({}, {"initContainers": [{"command": ["y"]}], "activeDeadlineSecond": 5}, 2),
        ({}, {"containers": [{"command": ["x"], "lifecycle": {"preStop": {}}, "livenessProbe": {"exec": {}}}]}, 2),
    ],
)
def test_only_a_change_of_meaning_counts_as_lost(job: dict[str, object], pod: dict[str, object], lost: int) -> None:
    template = {"spec": job | {"template": {"spec": {"containers": [{"command": ["x"]}]} | pod}}}
    _, lines = imported(cronjob_of(jobTemplate=template))
    assert sum("NOT carried over" in line for line in lines) == lost, lines


def test_missing_command_gets_entrypoint_placeholder() -> None:
    (job,), lines = imported(cronjob_of({"image": "i", "args": ["--all"]}))
    assert job.command == "/bin/sh -c 'exec ENTRYPOINT --all </dev/null'"
    assert any("replace ENTRYPOINT in the printed worker command" in line for line in lines)


@pytest.mark.parametrize(
    "text",
    [
        "{{- if .Values.on }}\nkind: CronJob\n{{- end }}",
        "kind: CronJob\nmetadata:\n  name: {{ .Release.Name }}-digest\nspec: {}",
        "kind: CronJob\n{% if on %}\nspec: {}\n{% endif %}",
    ],
)
def test_helm_template_is_rejected_as_template(text: str) -> None:
    with pytest.raises(FileError, match="template"):
        cronjob.read(text.encode(), "k8s", "acme", "o", "https://example.org/r", "", Report())


def test_literal_credential_is_named_and_not_stored() -> None:
    env = [{"name": "PASSWORD", "value": "hunter2"}, {"name": "LEVEL", "value": "info"}]
    (job,), remarks = imported(cronjob_of({"image": "i", "command": ["x"], "env": env}))
    assert json.loads(job.definition.spec.payload)["env"] == {"LEVEL": "info"}
    assert any("sets PASSWORD. 'ps' shows" in each for each in remarks)
