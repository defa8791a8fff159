"""The job options that the test doubles accept. Any other is rejected, so that no test passes by ignoring it."""

from __future__ import annotations

from collections.abc import Sequence

from tenure.testing._fake.checks import unsupported_error
from tenure.testing._fake.lifecycle import Attempt
from tenure.v1 import job_pb2

# The doubles apply these, or reject the case in which they would matter.
_MODELLED = frozenset({
    "schedule", "payload", "timeout_ms", "delivery", "on_holder_loss", "retry", "max_cost_micros", "max_tokens",
    "overlap_policy", "concurrent_max", "starting_deadline_ms", "mode", "budget", "enabled",
})  # fmt: skip
# These are about due times, bookkeeping and people, and change nothing for one occurrence in a test.
_IRRELEVANT = frozenset({
    "owner", "runbook_url", "description", "labels", "priority", "protected", "jitter_ms", "misfire_policy",
    "catch_up_max", "catch_up_window_ms", "buffer_max", "interrupt_grace_ms", "history_count", "history_age_ms",
    "remove_when_over", "expected_by", "expected_within_ms", "on_missed", "estimated_cost_micros", "estimated_tokens",
    "free", "replica_backoff",
})  # fmt: skip
# These decide whether and where an occurrence starts. They matter to a trigger, and not to a run that has started.
_ABOUT_STARTS = frozenset({
    "selector", "canary", "limits", "approval", "pause_after_failures", "on_failure", "on_recovery",
})  # fmt: skip


def check_can_trigger(spec: job_pb2.JobSpec) -> None:
    only_sets_deadline = spec.approval.required == job_pb2.APPROVAL_REQUIRED_OVER_BUDGET and not spec.approval.notify
    if options := _list_unsupported(spec, _MODELLED | _IRRELEVANT | ({"approval"} if only_sets_deadline else set())):
        raise unsupported_error(f"triggering a job with {', '.join(options)}")


def check_can_run(spec: job_pb2.JobSpec) -> None:
    if options := _list_unsupported(spec, _MODELLED | _IRRELEVANT | _ABOUT_STARTS):
        remedy = "to test only the handler, pass `lambda run: handler(run)`"
        raise unsupported_error(f"running a job with {', '.join(options)} ({remedy})").for_caller()


def check_starting_deadline(spec: job_pb2.JobSpec, attempts: Sequence[Attempt]) -> None:
    """Reject another attempt after deferrals for which a cluster would miss a scheduled occurrence."""
    deferred_ms = sum(each.failure.retry_after_ms for each in attempts if each.failure.not_now)
    repeats = spec.schedule.WhichOneof("kind") in ("cron", "interval")
    if repeats and 0 < spec.starting_deadline_ms <= deferred_ms:
        raise unsupported_error("deferrals beyond the job's starting_deadline, which miss the occurrence").for_caller()


def _list_unsupported(spec: job_pb2.JobSpec, accepted: frozenset[str]) -> list[str]:
    options = [field.name for field, _ in spec.ListFields() if field.name not in accepted]
    if spec.mode == job_pb2.JOB_MODE_SHADOW:
        options.append("shadow mode")
    return options
