"""Rules for occurrences in the fake cluster: the fields of their runs, and what happens after each attempt."""

from __future__ import annotations

import re
from datetime import datetime
from hashlib import blake2b
from typing import Any, Literal, NamedTuple

from tenure.testing._fake.run_caps import OVER_CAP
from tenure.testing._fake.specs import HOUR_MS, time_zone
from tenure.v1 import job_pb2

State = Literal["succeeded", "retrying", "not_now", "failed", "stopped", "crashed", "held"]

IN_DOUBT = "effect_in_doubt"


class Verdict(NamedTuple):
    state: State
    again: bool = False  # True if the occurrence is retried automatically, provided that attempts remain
    reason: str = ""  # why the occurrence is held, has reached its cap, or has an unknown outcome


def run_fields(job: str, spec: job_pb2.JobSpec, due_ms: int, sequence: int = 0) -> dict[str, Any]:
    """Return the fields of a Run message that are the same for all attempts of an occurrence."""
    digest = blake2b(f"{job}\0{due_ms}\0{sequence}".encode(), digest_size=12).hexdigest()
    name = re.sub("[^A-Za-z0-9]", "-", job[:40]).strip("-") or "job"
    local = datetime.fromtimestamp(due_ms / 1000, time_zone(spec.schedule.zone))
    return {
        "due_wall_ms": due_ms,
        "sequence": sequence,
        "origin": job_pb2.OCCURRENCE_ORIGIN_TRIGGER if sequence else job_pb2.OCCURRENCE_ORIGIN_SCHEDULE,
        "idempotency_key": f"{name}-{due_ms}-{digest}",
        "zone": spec.schedule.zone or "UTC",
        "due_local": local.isoformat(timespec="milliseconds"),
        "payload": spec.payload,
        "remaining_ms": spec.timeout_ms or HOUR_MS,
    }


def decide_outcome(spec: job_pb2.JobSpec, how: str, report: Any, *, in_doubt: bool, over_cap: bool) -> Verdict:
    """Decide what happens after an attempt.

    ``how`` is the way the attempt ended: "complete", "fail", "acknowledge" (of an interrupt) or "lost". ``over_cap`` is
    true if the job's own cap denied the attempt a larger allowance.
    """
    at_most_once = spec.delivery == job_pb2.DELIVERY_AT_MOST_ONCE
    skip = spec.on_holder_loss == job_pb2.HOLDER_LOSS_POLICY_SKIP

    def unknown(reason: str) -> Verdict:
        return Verdict("crashed" if skip and not in_doubt else "held", reason=reason)

    if how == "lost":
        if at_most_once or skip or spec.on_holder_loss == job_pb2.HOLDER_LOSS_POLICY_HOLD_FOR_PERSON:
            return unknown("holder_lost")
        return Verdict("crashed", again=True)
    if how == "fail" and report.not_now and over_cap:
        return Verdict("held", reason=IN_DOUBT) if in_doubt else Verdict("failed", reason=OVER_CAP)
    if how == "fail" and (report.not_now or report.worker_stopped):
        if at_most_once and not report.nothing_done:
            return unknown(f"at most once: {'deferred' if report.not_now else 'stopped'}")
        return Verdict("not_now" if report.not_now else "retrying", again=True)
    if in_doubt:
        return Verdict("held", reason=f"{IN_DOUBT}: cancelled" if how == "acknowledge" else IN_DOUBT)
    if how != "fail":
        return Verdict("succeeded" if how == "complete" else "stopped")
    policy = "on_timeout" if report.error.startswith("cancelled: timeout") else "on_failure"
    retries: Any = spec.retry
    if report.retryable and not at_most_once and (getattr(retries, policy) or not retries.HasField(policy)):
        return Verdict("retrying", again=True)
    return Verdict("failed")
