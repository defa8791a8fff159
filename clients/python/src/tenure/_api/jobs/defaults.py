"""The defaults that a sidecar gives a job's omitted options."""

from __future__ import annotations

from tenure._api.jobs.checks import HOUR_MS
from tenure.v1 import job_pb2


def with_defaults(spec: job_pb2.JobSpec) -> job_pb2.JobSpec:
    """Return a definition as a real sidecar reports it, except that the window ignores ``catch_up_max``."""
    once = spec.delivery == job_pb2.DELIVERY_AT_MOST_ONCE
    retry = job_pb2.RetryPolicy(
        attempts_max=1 if once else 3, initial_ms=1_000, multiplier_percent=200, jitter_percent=20,
        max_ms=max(60_000, spec.retry.initial_ms), on_failure=True, on_timeout=True,
    )  # fmt: skip
    filled = job_pb2.JobSpec(
        schedule=job_pb2.Schedule(zone="UTC", dst_policy=job_pb2.DST_POLICY_VIXIE), retry=retry,
        misfire_policy=job_pb2.MISFIRE_POLICY_LATEST, overlap_policy=job_pb2.OVERLAP_POLICY_SKIP,
        catch_up_window_ms=HOUR_MS, starting_deadline_ms=max(HOUR_MS, spec.catch_up_window_ms), buffer_max=100,
        concurrent_max=1, timeout_ms=HOUR_MS, interrupt_grace_ms=10_000, delivery=job_pb2.DELIVERY_AT_LEAST_ONCE,
        on_holder_loss=job_pb2.HOLDER_LOSS_POLICY_HOLD_FOR_PERSON if once else job_pb2.HOLDER_LOSS_POLICY_RETRY,
        mode=job_pb2.JOB_MODE_LIVE, history_count=100, history_age_ms=30 * 24 * HOUR_MS,
    )  # fmt: skip
    filled.MergeFrom(spec)
    if filled.replica_backoff:
        filled.ClearField("replica_backoff")
    return filled
