"""Reads everything that stored_content.py has stored, and compares two such readings field by field.

A reading maps paths to values, such as ``jobs/nightly:spec.schedule.zone``: the kind, the row and the field. A field
that holds its default has no path.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from fnmatch import fnmatchcase
from typing import Any

from google.protobuf.json_format import MessageToDict

from sidecar.core.kernel.levels import Feature
from tests.upgrade.stored_api import HOUR_MS, TENANT, Api
from tests.upgrade.stored_content import OTHER_TENANT, QUOTAS

Reading = dict[str, object]

# For each kind of data, the first level that has it, and a field that a reading must contain from then on.
EXPECTED = (
    (1, "jobs/nightly:spec.schedule.zone"),
    (1, "jobs/report:spec.owner"),
    (1, "revisions/nightly/3:rolled_back_to"),
    (1, "occurrences/history/*:result"),
    (1, "occurrences/history/*:error"),
    (1, "occurrences/scheduled/*:result"),
    (1, "occurrences/held/*:held"),
    (1, "occurrences/queued/*:state"),
    (1, "occurrences/retrying/*:steps.*.what"),
    (1, "runs/running:checkpoint"),
    (1, "records/completed:result"),
    (1, "records/*mail:result"),
    (1, "records/*charge:state"),
    (1, "sessions/*:info.labels.zone"),
    (1, "leases/pool:holders.1.token"),
    (1, "switches/*:end_actor"),
    (1, "switches/*:kill_epoch"),
    (Feature.LEASE_METADATA, "leases/poller:holders.0.metadata"),
    (Feature.BUDGETS, "budgets/models:uses.*.spent"),
    (Feature.BUDGETS, "budgets/models:uses.*.reserved"),
    (Feature.BUDGETS, "budgets/models:uses.*.raised"),
    (Feature.BUDGETS, "budgets/models:unsettled.0.run_id"),
    (Feature.SHARED_LIMITS, "limits/provider:used.runs_at_once"),
    (Feature.SHARED_LIMITS, "limits/overloaded:held_for_ms"),
    (Feature.APPROVALS, "approvals/asking:approval_id"),
    (Feature.ACCESS_CONTROL, "tokens/valid:role"),
    (Feature.ACCESS_CONTROL, "audit/*:reason"),
    (Feature.WEBHOOKS, "jobs/nightly:spec.on_failure"),
    (Feature.WEBHOOKS, f"tenants/{OTHER_TENANT}:hooks.on_failure"),
    (Feature.QUOTAS, f"quotas/{OTHER_TENANT}/leases:most"),
    (Feature.EFFECTS, "steps/running:result"),
    (Feature.EFFECTS, "occurrences/retrying/*:progress.steps"),
    (Feature.EFFECTS, "occurrences/retrying/*:progress.effects"),
    (Feature.EFFECTS, "occurrences/held/*:progress.effects_in_doubt"),
    (Feature.ACTION_APPROVALS, "approvals/refund:arguments"),
    (Feature.ELECTIONS, "leases/poller:election.terms.*.end"),
    (Feature.LEASE_CHECKPOINTS, "leases/poller:election.checkpoint_bytes"),
)
# Fields that describe the call, the sidecar or its wording.
NOT_STORED = (
    "steps/*:read.*",
    "jobs/*:schedule_text",
    "jobs/*:warnings.*",
    "jobs/*:runs.*.feature_level",
    "runs/*:feature_level",
    "leases/*:election.forgotten_wall_ms",  # From level 7, an election that has an owner is never forgotten.
)
# Fields that are computed from the current time. They may differ by less than any duration that the content has.
DRIFTING = (
    "*remaining_ms",
    "limits/*:held_for_ms",
    "leases/poller:election.terms.0.duration_ms",
    "approvals/*:deadline_wall_ms",  # Cluster time does not advance while the cluster is down.
)
DRIFT_MAX_MS = HOUR_MS // 2
# Fields that may be missing from the first reading, but may not be lost or changed.
ADDED_LATER = (
    "audit/*",  # A node writes the audit log shortly after a call.
    "jobs/*:default_catch_up_window_ms",  # Release 0.10.0 omits it below level 10.
)


async def read(api: Api, level: int) -> Reading:
    """Read the kinds of data that a feature level has."""
    rows = await _read_coordination(api) | await _read_jobs(api, level)
    if level >= Feature.BUDGETS:
        rows |= await _read_policies(api)
    reading = {}
    for row, message in rows.items():
        for field, value in _flatten(MessageToDict(message, preserving_proto_field_name=True)):
            reading[f"{row}:{'.'.join(field)}"] = value
    return reading


async def _read_coordination(api: Api) -> dict[str, Any]:
    rows = {f"sessions/{each.session_id}": each for each in (await api.call("ListSessions")).sessions}
    for listed in (await api.call("ListLeases")).leases:
        rows[f"leases/{listed.name}"] = (await api.call("GetLease", name=listed.name)).lease
    for listed in (await api.call("ListRecords")).records:
        rows[f"records/{listed.key}"] = (await api.call("GetRecord", key=listed.key)).record
    for each in (await api.call("ListSwitches", tenant="", include_ended=True)).switches:
        rows[f"switches/{each.tenant}/{each.job}/{each.switch_id}"] = each
    return rows


async def _read_jobs(api: Api, level: int) -> dict[str, Any]:
    rows = {}
    for tenant in (TENANT, OTHER_TENANT):
        for listed in (await api.call("ListJobs", tenant=tenant)).jobs:
            job = {"tenant": tenant, "name": listed.name}
            rows[f"jobs/{listed.name}"] = (await api.call("GetJob", **job)).job
            for each in (await api.call("ListJobRevisions", **job)).revisions:
                rows[f"revisions/{listed.name}/{each.revision}"] = each
    for listed in (await api.call("ListOccurrences")).occurrences:
        # Only this call returns an occurrence with its timeline in every release.
        for each in (await api.call("ExplainOccurrence", job=listed.job, due_wall_ms=listed.due_wall_ms)).occurrences:
            rows[f"occurrences/{each.job}/{each.due_wall_ms}.{each.sequence}"] = each
    for listed in (await api.call("ListRuns")).runs:
        rows[f"runs/{listed.job}"] = (await api.call("GetRun", run_id=listed.run_id)).run
        if level >= Feature.EFFECTS:
            rows[f"steps/{listed.job}"] = await api.call("GetStep", run_id=listed.run_id, key="draft")
    return rows


async def _read_policies(api: Api) -> dict[str, Any]:
    rows = {f"budgets/{each.name}": each for each in (await api.call("ListBudgets")).budgets}
    rows |= {f"limits/{each.name}": each for each in (await api.call("ListLimits")).limits}
    rows |= {f"approvals/{each.job}": each for each in (await api.call("ListApprovals")).approvals}
    rows |= {f"tokens/{each.name}": each for each in (await api.call("ListTokens")).tokens}
    rows |= {f"audit/{each.number}": each for each in (await api.call("ListChanges", tenant="")).changes}
    for each in (await api.call("ListTenants")).tenants:
        if each.tenant == OTHER_TENANT:
            # The other kinds show the defaults of the release, which nobody has stored.
            rows |= {f"quotas/{each.tenant}/{use.kind}": use for use in each.uses if use.kind in QUOTAS}
            each.ClearField("uses")
            rows[f"tenants/{each.tenant}"] = each
    return rows


def _flatten(value: object, path: tuple[str, ...] = ()) -> Iterator[tuple[tuple[str, ...], object]]:
    if value and isinstance(value, dict | list):
        for key, each in value.items() if isinstance(value, dict) else enumerate(value):
            yield from _flatten(each, (*path, str(key)))
    else:
        yield path, value


def select(reading: Reading, pattern: str) -> list[object]:
    return [value for path, value in reading.items() if fnmatchcase(path, pattern)]


def check_complete(reading: Reading, level: int) -> None:
    """Fail if the reading lacks a kind of data that the level has, because its comparison would prove nothing."""
    missing = [pattern for since, pattern in EXPECTED if since <= level and not select(reading, pattern)]
    assert not missing, missing


def check_same(before: Reading, after: Reading, may_change: Iterable[str] = (), may_appear: Iterable[str] = ()) -> None:
    """Fail if a field was lost, changed or added. The last two arguments are the patterns of further exceptions."""
    differences = []
    for path in sorted(before.keys() | after.keys()):
        old, new = before.get(path), after.get(path)
        if old == new or _matches(path, (*NOT_STORED, *may_change)) or _has_drifted(path, old, new):
            continue
        if not (old is None and _matches(path, (*ADDED_LATER, *may_appear))):
            differences.append(f"{path}: {old!r} -> {new!r}")
    assert not differences, "\n".join(differences)


def _matches(path: str, patterns: Iterable[str]) -> bool:
    return any(fnmatchcase(path, each) for each in patterns)


def _has_drifted(path: str, old: Any, new: Any) -> bool:
    return _matches(path, DRIFTING) and abs(int(old or 0) - int(new or 0)) < DRIFT_MAX_MS
