"""Converts the deadlines of runs to this process's clock, and decides whether a handler may start.

A message can be arbitrarily old when it is read, for example because the process was frozen. So a deadline never counts
from the arrival of its message alone (requirement 1 of docs/reference/protocol.md).

Rules:

* A deadline in cluster time is converted with `ClusterClock`, which counts from when a confirmed request was sent. The
  result is never later than the real deadline, but it can be earlier.
* If that would cost a run a noticeable part of its timeout, the run's message may be old. The worker then confirms the
  run with GetRun before the handler starts, and counts from when it sent that request.
* The worker also confirms a run if the process was paused since the last confirmation. The run may have been killed or
  taken away in the meantime, long before its deadline.
* A handler starts only if its run is valid at that moment, in the thread or task that calls the handler.
"""

from __future__ import annotations

import asyncio
import logging

import grpc.aio

from tenure._base import errors
from tenure._jobs.active_run import ActiveRun
from tenure._session.connection import causes
from tenure._session.connection.jitter import positive_jitter
from tenure.v1 import job_pb2, job_pb2_grpc, session_pb2

log = logging.getLogger("tenure")

# A run starts without a confirmation if that costs it at most this fraction of its time, within the bounds below.
TOLERANCE_FRACTION = 0.02
TOLERANCE_MIN_S = 0.05
TOLERANCE_MAX_S = 0.5
CONFIRM_TIMEOUT_S = 2.0
CONFIRM_RETRY_S = 0.1
CONFIRM_RETRY_MAX_S = 1.0


def set_deadline(run: ActiveRun) -> None:
    """Set the deadline of a run whose handler has not started."""
    run.deadline = min(run.latest_deadline, _to_local(run, run.message.deadline_ms, run.message.remaining_ms))


def interrupt(run: ActiveRun, message: session_pb2.RunInterrupted) -> None:
    """Interrupt a run. Its grace period ends no later than it does in the cluster."""
    until = _to_local(run, message.deadline_ms, message.grace_ms)
    if message.cause == causes.TIMEOUT:  # the grace period of a timeout cannot start before the run's deadline
        until = max(until, run.deadline + message.grace_ms / 1000)
    run.handle_interrupt(message, until)


def interrupt_of(message: job_pb2.Run) -> session_pb2.RunInterrupted:
    """Build the interrupt for a run that is already interrupted. Its remaining time is the grace period."""
    return session_pb2.RunInterrupted(
        run_id=message.run_id,
        cause=message.interrupt_cause,
        reason=message.interrupt_reason,
        grace_ms=message.remaining_ms,
        deadline_ms=message.deadline_ms,
    )


def _to_local(run: ActiveRun, deadline_ms: int, remaining_ms: int) -> float:
    """Return the earliest time at which a message's deadline can pass."""
    session = run.session
    if not deadline_ms:  # The fakes of tenure.testing have no cluster time.
        return session.clock() + remaining_ms / 1000
    return session.cluster_clock.earliest(deadline_ms, session.clock())


def needs_confirmation(run: ActiveRun) -> bool:
    """Return whether the handler must wait for `confirm`. Any thread may call this."""
    if run.cancelled or run.session.ended is not None:
        return False
    if _is_imprecise(run) or _slept_since_confirmation(run):
        return True
    return run.connection.switches.stops()  # True if the switch state is too old to rely on


def _is_imprecise(run: ActiveRun) -> bool:
    """Return whether the converted deadline costs the run too much time, and no confirmation has corrected it yet."""
    if run.confirmed_at >= run.received_at:
        return False
    tolerance = min(max(run.message.remaining_ms / 1000 * TOLERANCE_FRACTION, TOLERANCE_MIN_S), TOLERANCE_MAX_S)
    time_lost = run.latest_deadline - run.deadline
    return time_lost > tolerance


def _slept_since_confirmation(run: ActiveRun) -> bool:
    """Return whether the process was paused after the last confirmation of both the run and its session."""
    return max(run.confirmed_at, run.session.confirmed_at) < run.connection.woke_at


async def confirm(run: ActiveRun) -> None:
    """Wait until the cluster has confirmed the run, or the run is cancelled. Runs on the I/O thread.

    GetRun confirms it with a precise deadline. If that fails, a keepalive of its session confirms it too.
    """
    session = run.session
    # After a pause, `Connection.woke_at` is always "now" until the late timer is replaced. No confirmation could be
    # newer than that, so replace the timer first.
    session.hooks.rearm()
    began_at = session.clock()
    pause_s = CONFIRM_RETRY_S
    while needs_confirmation(run):
        needs_get_run = run.confirmed_at < began_at or _slept_since_confirmation(run)
        if needs_get_run and await _try_fetch_run(run):
            continue
        # GetRun has failed, or only the switch state is unknown. In both cases, a keepalive is needed.
        has_new_keepalive = session.confirmed_at >= began_at
        if has_new_keepalive:
            _record_confirmation(run, session.confirmed_at)
            pause_s = CONFIRM_RETRY_S  # The run starts after this pause, so keep it short.
        elif session.jeopardy is None:
            # A session in jeopardy, whose renewals are not being confirmed, already sends frequent keepalives.
            session.renew_now()
        await asyncio.sleep(positive_jitter(pause_s))
        pause_s = min(2 * pause_s, CONFIRM_RETRY_MAX_S)


async def _try_fetch_run(run: ActiveRun) -> bool:
    """Confirm the run with GetRun. If that fails, move to the next address and return False."""
    try:
        async with run.session.confirming:
            if needs_confirmation(run):  # That may have changed during the wait for the semaphore.
                await _fetch_run(run)
    except errors.TenureError as error:
        log.debug("run %s of %s is not confirmed yet: %s", run.run_id, run.job, error)
        run.connection.check_usable()
        run.connection.next_channel()
        return False
    return True


async def _fetch_run(run: ActiveRun) -> None:
    """Read the run's state from the cluster, and apply it."""
    connection = run.connection
    session = run.session
    request = job_pb2.GetRunRequest(tenant=connection.options.tenant, run_id=run.run_id)
    sent_at = session.clock()

    async def get_run(channel: grpc.aio.Channel) -> job_pb2.GetRunResponse:
        nonlocal sent_at
        # Connecting may have taken time, which would otherwise be deducted from the run's deadline.
        sent_at = session.clock()
        return await job_pb2_grpc.JobServiceStub(channel).GetRun(request, timeout=CONFIRM_TIMEOUT_S)

    try:
        found = (await connection.unary(get_run, timeout=0)).run
    except errors.RunEnded:
        run.cancel(causes.LOST)
        return
    # The deadline minus the remaining time is the cluster's present time, unless the deadline has passed.
    if found.remaining_ms:
        session.cluster_clock.observe(sent_at, found.deadline_ms - found.remaining_ms)
    _record_confirmation(run, sent_at)
    if found.interrupted:
        interrupt(run, interrupt_of(found))
    elif not run.started:
        # Counting from the request errs on the early side. The run's own message gives the upper bound.
        run.deadline = min(run.latest_deadline, sent_at + found.remaining_ms / 1000)


def _record_confirmation(run: ActiveRun, sent_at: float) -> None:
    """Mark the run as confirmed, and convert its deadline again with the newer reading of the cluster's clock."""
    run.confirmed_at = sent_at
    if run.message.deadline_ms and not run.started:
        set_deadline(run)


def check_start(run: ActiveRun) -> None:
    """Raise RunEnded unless the run is valid. Call this immediately before the handler."""
    run.raise_if_cancelled()
