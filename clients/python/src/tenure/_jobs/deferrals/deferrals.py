"""Traces a deferral to its origin, which decides how the cluster backs off and which shared limit is held.

The first rule that applies selects the limit:

1. The handler has named a limit, or None, with ``limit=``.
2. The error has left a block of ``agent.limit(name)``. The innermost such block holds its own limit, and no other.
   A metered client with a limit counts as such a block for error responses.
3. The error is a provider's, and exactly one of the job's limits is named after that provider (provider_names.py).

Otherwise no limit is held.
"""

from __future__ import annotations

from collections.abc import Sequence

from tenure._base.raised import first_error
from tenure._jobs.handler_errors import Retry, verdict_of
from tenure._jobs.library_errors.provider_errors import Verdict, classify, has_left_limit
from tenure.v1 import job_pb2

# A reset time that the handler has read a moment earlier gives a slightly longer delay.
CLOCK_TOLERANCE_S = 1.0


def belongs_to_block(deferral: Retry) -> bool:
    """Return whether the deferral, or the error behind it, has left the block of a shared limit."""
    handled = _handled_error(deferral)
    return has_left_limit(deferral) or (handled is not None and has_left_limit(handled))


def delay_source(deferral: Retry) -> job_pb2.DelaySource.ValueType:
    """Return whether the handler or a provider chose the delay, or whether it was guessed."""
    verdict = _verdict(deferral)
    if verdict is None:
        return job_pb2.DELAY_SOURCE_HANDLER
    if not verdict.guessed:
        return job_pb2.DELAY_SOURCE_PROVIDER
    # Tenure has guessed a delay from a rate limit's reset time. A longer delay cannot have come from that guess.
    is_within_guess = deferral.after <= (verdict.after or 0) + CLOCK_TOLERANCE_S
    return job_pb2.DELAY_SOURCE_GUESS if is_within_guess else job_pb2.DELAY_SOURCE_PROVIDER


def find_hold(deferral: Retry, limits: Sequence[str]) -> tuple[str, float] | None:
    """Return the limit to hold and the seconds to hold it for, or None. ``limits`` are those of the run."""
    if not deferral.after or deferral.limit is None:
        return None
    if isinstance(deferral.limit, str):
        return deferral.limit, deferral.after

    # The handler has not passed ``limit=``. Look for a limit that is named after the provider.
    if belongs_to_block(deferral):  # That block holds its own limit.
        return None
    verdict = _verdict(deferral)
    if verdict is None:
        return None
    name = verdict.provider.find_limit(limits)
    if name is None:
        return None
    # A handler may choose to wait longer than the provider asks. That does not apply to other jobs.
    return name, min(deferral.after, verdict.after or deferral.after)


def _handled_error(deferral: Retry) -> BaseException | None:
    """Return the exception during whose handling the deferral was raised.

    Return None if the deferral names its own origin, as in ``NotNow(after=error)``.
    """
    if verdict_of(deferral) is not None:
        return None
    return first_error(deferral.__cause__, deferral.__context__)


def _verdict(deferral: Retry) -> Verdict | None:
    """Return the verdict on the provider's error behind a deferral, or None if no provider has asked to wait."""
    handled = _handled_error(deferral)
    verdict = verdict_of(deferral) if handled is None else classify(handled)
    return verdict if verdict is not None and verdict.defer else None
