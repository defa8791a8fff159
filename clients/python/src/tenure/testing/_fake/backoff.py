"""The delay before the next attempt in the fake cluster, without jitter. It follows ``core/jobs/deferrals.py``."""

from __future__ import annotations

from dataclasses import dataclass

from tenure.v1 import job_pb2

DELAY_MIN_MS, POLL_MIN_MS, BACKOFF_MAX_MS = 1_000, 5_000, 60_000
STEPS_MAX = 64
_CHOSEN_BY_HANDLER = (job_pb2.DELAY_SOURCE_UNSPECIFIED, job_pb2.DELAY_SOURCE_HANDLER)


def backoff_ms(retry: job_pb2.RetryPolicy, failures: int) -> float:
    initial_ms = retry.initial_ms if retry.HasField("initial_ms") else 1_000
    steps = min(max(failures - 1, 0), STEPS_MAX)
    return min(initial_ms * ((retry.multiplier_percent or 200) / 100) ** steps, _longest_ms(retry))


def _longest_ms(retry: job_pb2.RetryPolicy) -> int:
    return retry.max_ms if retry.HasField("max_ms") else BACKOFF_MAX_MS


@dataclass
class Deferrals:
    """The consecutive deferrals of one occurrence."""

    in_a_row: int = 0
    progress: object = None

    def next_delay_ms(self, retry: job_pb2.RetryPolicy, report: job_pb2.FailRunRequest, progress: object) -> float:
        """Count a deferral and return its delay. The backoff restarts when ``progress`` has changed."""
        self.in_a_row = self.in_a_row + 1 if progress == self.progress else 1
        self.progress, named_ms = progress, report.retry_after_ms
        if not named_ms:
            return max(backoff_ms(retry, self.in_a_row), DELAY_MIN_MS)
        if named_ms >= POLL_MIN_MS and report.delay_source in _CHOSEN_BY_HANDLER:
            return named_ms
        doubled_ms = DELAY_MIN_MS << min(self.in_a_row - 1, STEPS_MAX)
        return max(named_ms, min(doubled_ms, max(BACKOFF_MAX_MS, _longest_ms(retry))))
