"""The delay after a deferral.

Rules
  * A delay that a handler or a provider requests is a lower bound. If it passes the starting deadline, the occurrence
    is missed immediately.
  * Consecutive deferrals back off: the delay is at least 1 s, 2 s, 4 s and so on, up to a minute or the job's longest
    backoff. Without a requested delay, the job's own backoff applies. A new step, effect or checkpoint restarts both.
  * A handler that chooses a delay of at least ``POLL_MIN_MS`` is polling, and gets that delay every time.
  * A backoff or a guessed delay is shortened so that the occurrence can still start before its deadline.
  * A budget stop does not count as a consecutive deferral.
  * A request may itself cause its provider's failure. So such deferrals last only for the job's starting deadline, even
    for accepted work. They then become ordinary failures, and never make the occurrence missed.
  * Progress or a handler's own deferral ends such an outage. Neither resets the attempts, or a handler that buys,
    defers and then fails would buy forever.
"""

from __future__ import annotations

from msgspec.structs import replace

from sidecar.core.jobs.occurrence_rows import Occurrence, backoff_ms
from sidecar.core.jobs.runs.commands import DelaySource, FailRun
from sidecar.core.jobs.specification import Retry
from sidecar.core.kernel.levels import Feature

DELAY_MIN_MS = 1_000
POLL_MIN_MS = 5_000
BACKOFF_MAX_MS = 60_000
DOUBLINGS_MAX = 32


def backs_off(command: FailRun, level: int) -> bool:
    """Return whether a deferral counts toward the backoff of consecutive deferrals."""
    is_budget_stop = bool(command.needed)
    return level >= Feature.DEFERRAL_BACKOFF and not is_budget_stop


def is_own(command: FailRun) -> bool:
    """Return whether the handler has chosen to defer, and no provider, limit or budget has made it."""
    return command.delay_source is DelaySource.HANDLER and not command.provider_failed and not command.needed


def count_in_a_row(row: Occurrence, command: FailRun, now_ms: int, level: int) -> Occurrence:
    """Return the row with one more consecutive deferral. The first failure of a provider starts an outage."""
    since_ms = 0 if level >= Feature.ENDED_OUTAGES and is_own(command) else _outage_since_ms(row)
    if not since_ms and command.provider_failed:
        since_ms = now_ms
    return replace(row, deferrals_in_a_row=row.deferrals_in_a_row + 1, outage_since_ms=since_ms)


def outage_left_ms(row: Occurrence, deadline_ms: int, began_ms: int, now_ms: int) -> int:
    """Return how much longer the occurrence may wait for a failing model provider.

    ``deadline_ms`` is the longest wait for one outage, and ``began_ms`` is when the last attempt started.
    """
    since_ms = _outage_since_ms(row) or now_ms  # Without an earlier failure, the outage starts now.
    left_ms = since_ms + deadline_ms - now_ms
    # The occurrence's own deadline counts too, unless it had passed before the attempt started.
    own_left_ms = row.start_by_ms - began_ms
    return min(left_ms, own_left_ms) if own_left_ms > 0 else left_ms


def _outage_since_ms(row: Occurrence) -> int:
    """Return when the provider's current outage started, or 0 if there is none."""
    # Progress ends an outage, but resets only ``deferrals_in_a_row``, so the stored time can be outdated.
    return row.outage_since_ms if row.deferrals_in_a_row else 0


def delay_ms(row: Occurrence, retry: Retry, command: FailRun, left_ms: int, level: int) -> int:
    """Return the delay before jitter. ``row`` already counts this deferral, and must start within ``left_ms``."""
    # After a wake, a worker that reports no source gets the benefit of the doubt, because a lost wake costs more.
    if row.woken and is_own(replace(command, delay_source=command.delay_source or DelaySource.HANDLER)):
        return 0
    requested_ms = command.retry_after_ms
    # A budget stop is no consecutive deferral, so its requested delay does not grow.
    if not backs_off(command, level):
        wanted_ms = requested_ms or backoff_ms(retry, row, step=row.postponed)
        return max(wanted_ms, DELAY_MIN_MS)

    wanted_ms = _grown_delay_ms(row, retry, command)
    if wanted_ms >= left_ms:
        wanted_ms = left_ms * 3 // 4  # so that one more attempt can start before the deadline
    # A requested delay is a lower bound, even past the deadline, unless the client has only guessed it.
    required_ms = 0 if command.delay_source is DelaySource.GUESS else requested_ms
    return max(wanted_ms, required_ms, DELAY_MIN_MS)


def _grown_delay_ms(row: Occurrence, retry: Retry, command: FailRun) -> int:
    """Return the delay after consecutive deferrals, without regard to the deadline. A polling delay does not grow."""
    requested_ms = command.retry_after_ms
    if not requested_ms:
        return backoff_ms(retry, row, step=row.deferrals_in_a_row)
    is_polling = requested_ms >= POLL_MIN_MS and command.delay_source in (DelaySource.UNKNOWN, DelaySource.HANDLER)
    if is_polling:
        return requested_ms
    return max(requested_ms, doubled_ms(row, max(BACKOFF_MAX_MS, retry.max_ms)))


def doubled_ms(row: Occurrence, longest_ms: int) -> int:
    return min(DELAY_MIN_MS << min(row.deferrals_in_a_row - 1, DOUBLINGS_MAX), longest_ms)
