"""Values derived from an occurrence (jitter, canary choice, backoff, idempotency key), and its timeline."""

from __future__ import annotations

import re

import msgspec

from sidecar.core.jobs import specification as s
from sidecar.core.jobs.occurrence_rows import (
    TIMELINE_MAX,
    ClusterName,
    Occurrence,
    OccurrenceState,
    Origin,
    TimelineEntry,
    append_to_timeline,
    backoff_ms,
    idempotency_key,
    is_canary,
    jitter,
    spread,
)
from sidecar.core.jobs.runs.rows import Run
from sidecar.core.machine import Machine
from tests.core.job_specs import SPEC


def row(attempt: int = 0, due_ms: int = 0) -> Occurrence:
    return Occurrence(
        tenant="t",
        job="j",
        due_ms=due_ms,
        sequence=0,
        origin=Origin.SCHEDULE,
        state=OccurrenceState.RUNNING,
        job_revision=1,
        created_ms=0,
        created_wall_ms=0,
        ready_ms=0,
        start_by_ms=0,
        attempt=attempt,
    )


def test_hash_derived_values_are_stable() -> None:
    """Written down once: another value would move every job of every user."""
    assert [spread(999, "jitter", "t", "j", due_ms, 0) for due_ms in (0, 1, 2)] == [964, 216, 267]
    assert spread(0, "x") == 0


def test_canary_selection_is_proportional_and_monotonic() -> None:
    def chosen(percent: int) -> list[int]:
        spec = msgspec.structs.replace(SPEC, canary=s.Canary(percent=percent, label="ring", value="1"))
        return [due_ms for due_ms in range(0, 2_000_000, 1_000) if is_canary(spec, "t", "j", due_ms)]

    tenth = chosen(10)
    half = chosen(50)
    assert 150 < len(tenth) < 250
    assert 900 < len(half) < 1_100
    assert [due_ms for due_ms in tenth if due_ms not in half] == []


def test_retry_backoff_grows_to_maximum_plus_jitter() -> None:
    retry = s.Retry(initial_ms=1_000, multiplier_percent=150, max_ms=5_000, jitter_percent=0)
    assert [backoff_ms(retry, row(attempt)) for attempt in range(1, 7)] == [1_000, 1_500, 2_250, 3_375, 5_000, 5_000]
    jittered = msgspec.structs.replace(retry, jitter_percent=20)
    waits = [backoff_ms(jittered, row(1, due_ms)) for due_ms in range(100)]
    assert 1_000 <= min(waits) < 1_050
    assert 1_150 < max(waits) <= 1_200
    assert backoff_ms(jittered, row(100)) <= 6_000


def test_jitter_is_within_its_span() -> None:
    spec = msgspec.structs.replace(SPEC, jitter_ms=60_000)
    found = [jitter(spec, "t", f"job-{number}", 0, 0) for number in range(500)]
    assert 0 <= min(found) < 2_000
    assert 58_000 < max(found) <= 60_000


def test_backfill_reuses_scheduled_key_and_trigger_does_not() -> None:
    rows = [run_of("j", origin=origin, sequence=9) for origin in Origin]
    assert [key_of(row, ClusterName()) for row in rows] == ["job/j/5", "job/j/5", "job/j/5/9", "job/j/5"]
    first, second, triggered, backfilled = (idempotency_key(row, ClusterName("prod")) for row in rows)
    assert first == second == backfilled != triggered


def test_keys_are_globally_unique_and_header_safe() -> None:
    named = ClusterName("prod/1f", since_ms=4)
    keys = [
        idempotency_key(run_of("Rechnung für März", tenant="a"), named),
        idempotency_key(run_of("Rechnung für März", tenant="b"), named),
        idempotency_key(run_of("Rechnung für März", tenant="a"), ClusterName("staging/2e")),
        idempotency_key(run_of("月次" * 20), named),
        idempotency_key(run_of("x" * 128), named),
    ]
    assert len(set(keys)) == len(keys)
    assert all(re.fullmatch(r"[A-Za-z0-9-]{1,100}", key) for key in keys)
    assert key_of(run_of("j"), ClusterName("prod", since_ms=5)) == "job/j/5", "it had this key before"


def key_of(row: Run, name: ClusterName) -> str:
    occurrences = Machine()._occurrences
    occurrences.identity = name
    return occurrences.key_of(row)


def run_of(job: str, *, tenant: str = "t", origin: Origin = Origin.SCHEDULE, sequence: int = 0) -> Run:
    return Run(
        run="r1", tenant=tenant, job=job, due_ms=5, sequence=sequence, origin=origin, session="s", token=1, attempt=1,
        kill_epoch=0, job_revision=1, started_ms=0, deadline_ms=0, timeout_ms=0,
    )  # fmt: skip


def test_long_timeline_keeps_first_and_last_steps() -> None:
    steps: tuple[TimelineEntry, ...] = ()
    for number in range(200):
        steps = append_to_timeline(steps, TimelineEntry(what="assigned", wall_ms=0, cluster_ms=number))
    assert len(steps) == TIMELINE_MAX
    assert [step.cluster_ms for step in steps] == [*range(8), *range(200 - (TIMELINE_MAX - 8), 200)]


def test_timeline_keeps_only_last_checkpoint_of_each_run() -> None:
    steps: tuple[TimelineEntry, ...] = ()
    for what in ("assigned", "checkpointed", "checkpointed", "run_ended", "checkpointed"):
        steps = append_to_timeline(steps, TimelineEntry(what=what, wall_ms=0, cluster_ms=len(steps)))
    assert [step.what for step in steps] == ["assigned", "checkpointed", "run_ended", "checkpointed"]
