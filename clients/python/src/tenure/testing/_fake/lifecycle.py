"""The outcome of an attempt, in all test doubles.

The client installs without the sidecar, so these rules restate those of ``sidecar/core/jobs``. The table in
``clients/conformance/lifecycle.json`` keeps the two equal. The doubles have no jitter, no starting deadline, and no
limit on the number of lost workers.

An attempt has no ``report`` if its holder was lost, and a ``cause`` if the cluster has interrupted it. It ``waits`` if
it has asked for an approval. The *cap* is the job's own limit on the cost of an occurrence.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

from tenure.v1 import job_pb2

SUCCEEDED = job_pb2.OCCURRENCE_STATE_SUCCEEDED
FAILED = job_pb2.OCCURRENCE_STATE_FAILED
CANCELLED = job_pb2.OCCURRENCE_STATE_CANCELLED
UNKNOWN = job_pb2.OCCURRENCE_STATE_UNKNOWN
RETRYING = job_pb2.OCCURRENCE_STATE_RETRYING

Report = job_pb2.CompleteRunRequest | job_pb2.FailRunRequest | job_pb2.AcknowledgeInterruptRequest

OVER_CAP = "over_cap"
TIMEOUT = "timeout"
DELAY_MIN_MS = 1_000
POLL_MIN_MS = 5_000
BACKOFF_MAX_MS = 60_000
DOUBLINGS_MAX = 64
DEFAULT_ATTEMPTS_MAX = 3
DEFAULT_INITIAL_BACKOFF_MS = 1_000
DEFAULT_MULTIPLIER_PERCENT = 200
_CANNOT_ASK = "an at-most-once job cannot continue after a decision; set its delivery to at_least_once and retry"
_SKIP = job_pb2.HOLDER_LOSS_POLICY_SKIP
_HOLD = job_pb2.HOLDER_LOSS_POLICY_HOLD_FOR_PERSON
_CHOSEN_BY_HANDLER = (job_pb2.DELAY_SOURCE_UNSPECIFIED, job_pb2.DELAY_SOURCE_HANDLER)


@dataclass
class Attempt:
    """The facts about an attempt that decide what follows it."""

    report: Report | None = None  # None if the holder was lost
    cause: str = ""  # why the cluster interrupted the run, if it did
    in_doubt: bool = False  # an effect of the occurrence is in doubt
    skipped_effect: bool = False  # an operator has resolved such an effect since the attempt started
    not_done: int = 0  # the number of the occurrence's effects that have failed, or were approved and never begun
    progress: object = None  # changes with each new step, effect or checkpoint
    over_cap: bool = False  # the job's own cap denied the attempt a larger allowance
    cap_error: str = ""  # the error for the occurrence, if nothing of the cap is left
    may_restart: bool = True  # False after too many attempts in a row that only replayed errors
    is_rejected: bool = False  # a person's rejection of a call has ended the attempt
    exempt: bool = False  # a failure does not count against ``attempts_max``

    @property
    def failure(self) -> job_pb2.FailRunRequest:
        """The report of a failure, which is empty if the attempt ended in another way."""
        return self.report if isinstance(self.report, job_pb2.FailRunRequest) else job_pb2.FailRunRequest()

    @property
    def blameless(self) -> bool:
        """True if the attempt was deferred, or its worker was stopped or lost."""
        failure = self.failure
        if self.cause:
            # After an interrupt, only a run that has timed out without doing anything is blameless.
            return self.cause == TIMEOUT and failure.worker_stopped and failure.nothing_done
        if failure.not_now:
            return not self.over_cap
        return failure.worker_stopped or self.report is None

    @property
    def is_own_deferral(self) -> bool:
        """True if the handler chose to defer, and no provider or budget made it."""
        failure = self.failure
        is_forced = failure.provider_failed or failure.needed.ByteSize() > 0
        return failure.not_now and failure.delay_source in _CHOSEN_BY_HANDLER and not is_forced

    @property
    def waits(self) -> bool:
        """True if the attempt has filed approval requests."""
        return bool(self.failure.actions) and not self.cause and not self.has_doubts

    @property
    def only_replayed(self) -> bool:
        """True if the attempt has replayed caught errors, which the next one tries again."""
        return self.failure.replayed_errors and self.may_restart and not self.cause and not self.has_doubts

    @property
    def is_counted(self) -> bool:
        """True if a failure of this attempt counts against ``attempts_max``."""
        return not (self.blameless or self.has_doubts or self.waits or self.only_replayed or self.exempt)

    @property
    def has_doubts(self) -> bool:
        """True if the attempt has reported its end with an effect that is in doubt, or was until it was resolved."""
        return self.report is not None and (self.in_doubt or self.skipped_effect)


class Outcome(NamedTuple):
    """The next state of an occurrence."""

    state: job_pb2.OccurrenceState.ValueType
    reason: str = ""
    held: bool = False
    awaits_effects: bool = False  # the hold ends by itself once no effect is in doubt
    delay_ms: float = 0
    error: str = ""  # replaces the error of the report


def decide_outcome(spec: job_pb2.JobSpec, attempts: Sequence[Attempt]) -> Outcome:
    """Return what follows the last of ``attempts``, which start at the trigger or at the last retry by command."""
    last = attempts[-1]
    # A provider's failure is reported as a deferral, but its request may have been processed. So these come first.
    if last.failure.provider_failed and last.in_doubt:
        return _after_doubts(spec, last)
    if last.failure.provider_failed and _is_at_most_once(spec):
        return Outcome(FAILED, "at most once")
    if last.blameless:
        return _after_disturbance(spec, attempts)
    if last.has_doubts:
        return _after_doubts(spec, last)
    if last.waits and _is_at_most_once(spec):
        return Outcome(FAILED, f"approval_not_requested: {_CANNOT_ASK}")
    if last.waits:
        return Outcome(RETRYING)  # It continues once its requests are decided.
    if last.only_replayed:
        return Outcome(RETRYING)
    if isinstance(last.report, job_pb2.CompleteRunRequest):
        return _after_success(last)
    return _after_failure(spec, attempts)


def stops_group(outcome: Outcome, attempts: Sequence[Attempt]) -> bool:
    """Return whether a group must wait for an occurrence that has ended, because nobody has decided to give it up."""
    if outcome.reason == "not retryable":
        return attempts[-1].failure.stops_group and not attempts[-1].is_rejected
    return outcome.state != SUCCEEDED and outcome.reason not in ("holder_lost", "cancelled", "job_deleted")


def _after_success(last: Attempt) -> Outcome:
    notes = []
    if not_kept := getattr(last.report, "not_kept", ""):
        notes.append(f"result_not_kept: {not_kept}")
    elif last.cause:
        notes.append(f"after_interrupt:{last.cause}")
    if last.not_done:
        notes.append(f"effects_not_done: {last.not_done}")
    return Outcome(SUCCEEDED, "; ".join(notes))


def _after_failure(spec: job_pb2.JobSpec, attempts: Sequence[Attempt]) -> Outcome:
    """Return what follows an error or an interrupt: a retry with backoff, or the end of the occurrence."""
    last = attempts[-1]
    failures = sum(each.is_counted for each in attempts)
    reason = _why_no_retry(spec, last, failures)
    if not reason:
        return Outcome(RETRYING, delay_ms=max(_backoff_ms(spec.retry, failures), last.failure.retry_after_ms))

    # The occurrence ends. Without a report, the worker has never acknowledged its interrupt.
    if last.report is None:
        job_wants_review = _is_at_most_once(spec) and spec.on_holder_loss != _SKIP
        return Outcome(UNKNOWN, f"{last.cause}: no acknowledgement", held=last.in_doubt or job_wants_review)
    if last.cause:
        return Outcome(FAILED if last.cause == TIMEOUT else CANCELLED, last.cause)
    # If the cap only prevents the retry of an ordinary failure, the attempt's own error does not mention the cap.
    if reason == OVER_CAP and not last.over_cap:
        return Outcome(FAILED, reason, error=last.cap_error)
    return Outcome(FAILED, reason)


def _after_doubts(spec: job_pb2.JobSpec, last: Attempt) -> Outcome:
    """Hold the occurrence while an effect is in doubt. Once all are settled, let it continue if it may."""
    cancelled = last.cause not in ("", TIMEOUT)
    if last.in_doubt:
        reason = "effect_in_doubt: cancelled" if cancelled else "effect_in_doubt"
        return Outcome(UNKNOWN, reason, held=True, awaits_effects=True)
    if cancelled:
        return Outcome(CANCELLED, last.cause)
    if _is_at_most_once(spec):
        return Outcome(UNKNOWN, "effects_settled: at most once", held=True)
    return Outcome(RETRYING)


def _after_disturbance(spec: job_pb2.JobSpec, attempts: Sequence[Attempt]) -> Outcome:
    """Return what follows a deferral, a stopped worker or a lost holder."""
    last = attempts[-1]
    failure = last.failure
    is_holder_lost = last.report is None

    # The occurrence ends if another attempt is forbidden, or if the cap is used up.
    held = last.in_doubt or spec.on_holder_loss != _SKIP
    may_rerun_after_loss = not _is_at_most_once(spec) and spec.on_holder_loss not in (_SKIP, _HOLD)
    if is_holder_lost and not may_rerun_after_loss:
        return Outcome(UNKNOWN, "holder_lost", held)
    if _is_at_most_once(spec) and not failure.nothing_done:
        return Outcome(UNKNOWN, f"at most once: {'deferred' if failure.not_now else 'stopped'}", held)
    if last.cap_error:
        if is_holder_lost:
            return Outcome(UNKNOWN, f"holder_lost: {OVER_CAP}", held=last.in_doubt, error=last.cap_error)
        if last.in_doubt:
            return _after_doubts(spec, last)
        return Outcome(FAILED, OVER_CAP, error=last.cap_error)

    # Otherwise it is retried. The delay of a deferral grows with the number of deferrals since the last progress.
    if not failure.not_now:
        return Outcome(RETRYING, delay_ms=failure.retry_after_ms)
    in_a_row = sum(each.failure.not_now and each.progress == last.progress for each in attempts)
    return Outcome(RETRYING, delay_ms=_deferral_ms(spec.retry, failure, in_a_row))


def _why_no_retry(spec: job_pb2.JobSpec, last: Attempt, failures: int) -> str:
    """Return the reason why a failed attempt is the last one, or "" if another follows."""
    retry = spec.retry
    if last.cause:
        retries_timeouts = retry.on_timeout if retry.HasField("on_timeout") else True
        if last.cause != TIMEOUT or not retries_timeouts:
            return last.cause
    elif last.failure.not_now:  # A deferral counts as a failure only if the cap has caused it.
        return OVER_CAP
    elif not last.failure.retryable:
        return "not retryable"
    elif retry.HasField("on_failure") and not retry.on_failure:
        return "no retries of failures"
    if _is_at_most_once(spec):
        return "at most once"
    if last.cap_error:
        return OVER_CAP
    return "attempts used up" if failures >= (retry.attempts_max or DEFAULT_ATTEMPTS_MAX) else ""


def _is_at_most_once(spec: job_pb2.JobSpec) -> bool:
    return spec.delivery == job_pb2.DELIVERY_AT_MOST_ONCE


def _longest_backoff_ms(retry: job_pb2.RetryPolicy) -> int:
    return retry.max_ms if retry.HasField("max_ms") else max(BACKOFF_MAX_MS, retry.initial_ms)


def _backoff_ms(retry: job_pb2.RetryPolicy, step: int) -> float:
    initial_ms = retry.initial_ms if retry.HasField("initial_ms") else DEFAULT_INITIAL_BACKOFF_MS
    power = min(max(step - 1, 0), DOUBLINGS_MAX)
    multiplier = (retry.multiplier_percent or DEFAULT_MULTIPLIER_PERCENT) / 100
    return min(initial_ms * multiplier**power, _longest_backoff_ms(retry))


def _deferral_ms(retry: job_pb2.RetryPolicy, report: job_pb2.FailRunRequest, in_a_row: int) -> float:
    """Return the delay after a deferral. Repeats back off, unless the handler polls at a long enough interval."""
    named_ms = report.retry_after_ms
    if not named_ms:
        return max(_backoff_ms(retry, in_a_row), DELAY_MIN_MS)
    if named_ms >= POLL_MIN_MS and report.delay_source in _CHOSEN_BY_HANDLER:
        return named_ms
    # The backoff has an upper limit, but never shortens the named delay.
    doubled_ms = DELAY_MIN_MS << min(in_a_row - 1, DOUBLINGS_MAX)
    upper_limit_ms = max(BACKOFF_MAX_MS, _longest_backoff_ms(retry))
    return max(named_ms, min(doubled_ms, upper_limit_ms))
