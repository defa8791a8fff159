"""Describes the last day's successes that may lack work, for the overview and for ``explain``."""

from __future__ import annotations

import heapq
from collections.abc import Sequence
from itertools import islice

from tenure.v1 import job_pb2, overview_pb2

from sidecar.core.jobs.occurrence_rows import Occurrence, OccurrenceState, row_key
from sidecar.core.jobs.runs.commands import Notice
from sidecar.core.jobs.runs.doubtful_successes import DoubtfulSuccess
from sidecar.core.machine import Machine
from sidecar.services.calls.access.secret_text import secret
from sidecar.story.effect_lists import advise_on
from sidecar.text.display import pluralize

LISTED_JOBS_MAX = 100
NOTICE_WORDS: dict[int, str] = {
    Notice.SKIPPED: "a skipped effect",
    Notice.MERGED: "merged effects",
    Notice.OTHER_ARGUMENTS: "changed arguments",
    Notice.STATE_NOT_RESTORED: "unrestored state",
    Notice.IN_TRANSACTION: "a replayed effect from an open transaction",
}


def summarize(machine: Machine, tenants: Sequence[str], now_ms: int) -> overview_pb2.DoubtfulSuccesses | None:
    part = machine.doubtful_successes
    jobs = heapq.merge(*(part.newest(each, now_ms) for each in tenants), key=lambda rows: -rows[0].ended_ms)
    latest = [_message(machine, row) for rows in islice(jobs, LISTED_JOBS_MAX) for row in rows]
    if not latest:
        return None
    total = sum(part.count_jobs(each, now_ms) for each in tenants)
    kinds = {each.text for each in latest}
    what = kinds.pop() if len(kinds) == 1 and total <= LISTED_JOBS_MAX else "notices"
    text = f"{pluralize(total, 'job')} succeeded with {what} in the last day"
    return overview_pb2.DoubtfulSuccesses(text=text, jobs_total=total, latest=latest)


def list_calls(machine: Machine, row: Occurrence, now_ms: int) -> list[job_pb2.Call]:
    """Return the calls that make a success doubtful. The call log may have lost them."""
    rows = machine.doubtful_successes.of_job(row.tenant, row.job, now_ms)
    calls = {each.notice: _call(each) for each in rows if each.occurrence == row_key(row)}
    key = machine.trigger_key_of(row_key(row))
    if key is not None and key.trigger_end is not None and row.state is OccurrenceState.SUCCEEDED:
        for notice in map(job_pb2.CallNotice.ValueType, key.trigger_end.notices):
            calls.setdefault(notice, job_pb2.Call(name="a call whose name is no longer kept", notice=notice))
    return list(calls.values())


def explain_evicted(machine: Machine, tenant: str, job: str, due_ms: int, now_ms: int) -> str:
    """Return what is still known of a doubtful success that has left the history, or "". Time 0 means any."""
    sentences = []
    for row in machine.doubtful_successes.of_job(tenant, job, now_ms):
        _, _, its_due_ms, _ = row.occurrence
        if due_ms in (0, its_due_ms) and machine.occurrence(*row.occurrence) is None:
            detail = secret(f" ({row.detail})", instead="") if row.detail else ""
            sentences.append(
                f"It succeeded with {NOTICE_WORDS[row.notice]}: {row.name}{detail}. {advise_on(row.notice)}"
            )
    return " ".join(["the occurrence has left the history.", *sentences]).removesuffix(".") if sentences else ""


def _call(row: DoubtfulSuccess) -> job_pb2.Call:
    return job_pb2.Call(name=row.name, detail=row.detail, notice=job_pb2.CallNotice.ValueType(row.notice))


def _message(machine: Machine, row: DoubtfulSuccess) -> overview_pb2.DoubtfulSuccess:
    tenant, job, due_ms, sequence = row.occurrence
    return overview_pb2.DoubtfulSuccess(
        tenant=tenant,
        job=job,
        due_wall_ms=due_ms,
        sequence=sequence,
        ended_wall_ms=row.ended_wall_ms,
        notice=job_pb2.CallNotice.ValueType(row.notice),
        text=NOTICE_WORDS[row.notice],
        name=row.name,
        detail=row.detail,
        in_history=machine.occurrence(*row.occurrence) is not None,
    )
