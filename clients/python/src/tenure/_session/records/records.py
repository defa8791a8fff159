"""Begins an attempt at an idempotency key, or learns the outcome that its record already has.

An admission with a *hold* begins the record only to put it in doubt, so that a person reviews it. With ``peek``, it
reads the outcome without beginning anything.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from dataclasses import dataclass
from datetime import timedelta
from typing import Any

from tenure._base import errors
from tenure._base.durations import Seconds, parse_milliseconds, resolve_timeout, seconds
from tenure._base.fingerprint import OLDER_BYTES_MAX, Fingerprint
from tenure._base.names import normalize_name
from tenure._base.runtime.loop import IOThread
from tenure._session.connection.connection import WAIT_MAX, Connection
from tenure._session.connection.session import BEGIN, GET_RECORD, Session
from tenure._session.leases.lease import Lease
from tenure._session.records.attempts import AttemptState, Owner, current_owner
from tenure._session.records.dedup import (
    Attempt,
    BeginResult,
    Completed,
    Failed,
    InProgress,
    OwnerLoss,
    SyncAttempt,
    SyncBeginResult,
    UnknownOutcome,
    state_of,
)
from tenure._session.records.open_keys import OpenKey, open_key, open_key_in_thread
from tenure.v1 import dedup_pb2

OWNER_LOSS = {"retry": dedup_pb2.OWNER_LOSS_POLICY_RETRY, "unknown": dedup_pb2.OWNER_LOSS_POLICY_UNKNOWN}
RETENTION_MAX_MS = 90 * 86_400_000
# If no more than this is left of a wait, the request is not repeated.
NEGLIGIBLE_WAIT_S = 0.01


@dataclass(frozen=True, slots=True)
class Admission:
    """The record that a call may begin."""

    key: str
    placement: dedup_pb2.Placement | None = None
    # If set, the record is put in doubt with this explanation, and the effect is not tried.
    hold: str = ""


def begin_result(
    connection: Connection, session: Session, key: str, owner: Owner, response: dedup_pb2.BeginRecordResponse
) -> BeginResult:
    record = response.record
    match response.outcome:
        case dedup_pb2.BEGIN_OUTCOME_NEW:
            attempt = AttemptState(connection, session, key, record.attempt, owner)
            attempt.name = record.name
            connection.attempts.add(attempt)
            return Attempt(attempt)
        case dedup_pb2.BEGIN_OUTCOME_IN_PROGRESS:
            return InProgress(key, record.attempt, record.owner_session_id)
        case dedup_pb2.BEGIN_OUTCOME_COMPLETED:
            return Completed(key, record.attempt, record.result, record.expires_ms)
        case dedup_pb2.BEGIN_OUTCOME_FAILED:
            # Work that has succeeded without a storable result has this outcome too, but a completed record.
            took_effect = record.state == dedup_pb2.RECORD_STATE_COMPLETED
            return Failed(key, record.attempt, record.error, record.expires_ms, took_effect)
    # Report an outcome value that this client does not know as unknown too, so that the caller never takes it as
    # permission to do the work.
    return UnknownOutcome(key, record.attempt, record.error)


async def begin_record(
    connection: Connection,
    key: str,
    payload: object = None,
    *,
    fingerprint: bytes | None = None,
    exclude: Iterable[str] = (),
    retention_ms: int | timedelta | None = None,
    on_owner_loss: OwnerLoss = "retry",
    wait: Seconds | None = 0.0,
    fence: Lease | None = None,
    timeout: Seconds | None = None,
    name: str = "",
    detail: str = "",
    admission: Admission | None = None,
    admit: Callable[[Connection, str], Awaitable[Admission]] | None = None,
    peek: bool = False,
    on_record: Callable[[dedup_pb2.Record], None] = lambda _: None,
    session: Session | None = None,
    on_unanswered: Callable[[str], None] | None = None,
    reports_late: bool = False,
) -> BeginResult:
    """Implement `Client.begin`. ``name`` and ``detail`` describe an effect of a run to operators.

    An effect of a run needs the ``admission`` of the run's path. A caller that has none passes ``admit``, which is
    called once the arguments are known to be valid. ``on_unanswered`` gets the key if ``session`` is lost before the
    response arrives.
    """
    if connection.closing:
        raise errors.ClientClosed("the client is being closed", reason="CLIENT_CLOSED")
    if on_owner_loss not in OWNER_LOSS:
        raise errors.InvalidArgument("on_owner_loss must be 'retry' or 'unknown'", facts={"field": "on_owner_loss"})
    if fingerprint is None:
        fingerprint = Fingerprint.of_payload(payload, exclude) if payload is not None else b""
    wanted = fingerprint if isinstance(fingerprint, Fingerprint) else Fingerprint(fingerprint)
    sent_fingerprint = bytes(wanted)
    response_timeout = resolve_timeout(timeout, connection.options.timeout)
    key = normalize_name(key, "key")
    # Treat a negative wait as 0. A caller that passes its remaining time may be slightly past its deadline.
    wait_s = seconds(max(wait, 0.0) if isinstance(wait, (int, float)) else wait, "wait")
    wait_until = time.monotonic() + wait_s
    kept_ms = None
    if retention_ms is not None:
        kept_ms = parse_milliseconds(retention_ms, "retention_ms", RETENTION_MAX_MS)

    if admit is not None:
        admission = await admit(connection, key)
    admitted = admission or Admission(key)
    key = normalize_name(admitted.key, "key")
    owner = current_owner()

    def wait_left() -> float:
        return max(wait_until - time.monotonic(), 0.0)

    def request() -> dedup_pb2.BeginRecordRequest:
        # A hold must end in doubt even if this process dies before it can report that.
        owner_loss = "unknown" if admitted.hold else on_owner_loss
        lease = None if fence is None else dedup_pb2.Fence(lease_name=fence.name, token=fence.token)
        return dedup_pb2.BeginRecordRequest(
            key=key,
            fingerprint=sent_fingerprint,
            owner_loss=OWNER_LOSS[owner_loss],
            retention_ms=kept_ms,
            wait_ms=round(min(wait_left(), WAIT_MAX) * 1000),
            fence=lease,
            name=name,
            detail=detail,
            placement=admitted.placement,
            peek=peek,
        )

    def accept(session: Session, response: dedup_pb2.BeginRecordResponse) -> BeginResult:
        on_record(response.record)
        result = begin_result(connection, session, key, owner, response)
        # Set these on arrival, because `undo` may have to report for an attempt that the caller never gets.
        if reports_late and isinstance(result, Attempt):
            state_of(result).persistent = True
            state_of(result).reports_late = True
        return result

    def undo(result: BeginResult | None) -> None:
        """Clean up after a call that has raised or was cancelled. ``result`` is set if it was answered anyway."""
        is_session_lost = session is not None and session.ended and not connection.closed
        if admitted.hold and isinstance(result, Attempt):
            # Finish the hold. `give_up` would free the key, which later attempts would take for a person's permission.
            connection.spawn(state_of(result).hold(admitted.hold))
        elif result is None and is_session_lost and on_unanswered:
            on_unanswered(key)  # The record may have been begun, although the work has not started.
        else:
            give_up(result)

    opened = await open_key()
    result: BeginResult | None = None
    try:
        # One request waits at most WAIT_MAX for another owner, so a longer wait repeats it.
        while result is None or (isinstance(result, InProgress) and wait_left() > NEGLIGIBLE_WAIT_S):
            time_left = min(wait_left(), WAIT_MAX) + response_timeout
            try:
                result = await connection.call(
                    BEGIN, request, timeout=time_left, session=session, accept=accept, undo=undo
                )
            except errors.RecordMismatch:
                stored = await _find_matching(connection, key, wanted, response_timeout)
                if stored is None or stored == sent_fingerprint:
                    raise
                sent_fingerprint = stored
            except errors.InvalidArgument as error:
                # A cluster below feature level 11 has no space for the names at the end of a call's fingerprint.
                has_names = isinstance(fingerprint, Fingerprint) and len(sent_fingerprint) > OLDER_BYTES_MAX
                if not has_names or error.facts.get("field") != "fingerprint":
                    raise
                sent_fingerprint = sent_fingerprint[:OLDER_BYTES_MAX]
    finally:
        _pass_to_attempt(opened, result)
    if not isinstance(result, Attempt):
        return result
    return await _apply_admission(result, admitted, on_owner_loss)


async def _find_matching(connection: Connection, key: str, wanted: Fingerprint, timeout: float) -> bytes | None:
    """Return the record's fingerprint if it stands for the same work, or None if it is gone. Raises RecordMismatch."""
    if not wanted:
        return None
    try:
        found = await connection.call(GET_RECORD, lambda: dedup_pb2.GetRecordRequest(key=key), timeout=timeout)
    except errors.NotFound:
        return None
    stored: bytes = found.record.fingerprint
    if message := wanted.explain_difference(key, stored):
        raise errors.RecordMismatch(message, reason="RECORD_MISMATCH", facts={"key": key}) from None
    return stored


def _pass_to_attempt(opened: OpenKey, result: BeginResult | None) -> None:
    """Keep a key open until its attempt ends, or close it if no attempt has begun."""
    if isinstance(result, Attempt):
        state_of(result).open_key = opened
    else:
        opened.close()


async def _apply_admission(begun: Attempt, admission: Admission, on_owner_loss: OwnerLoss) -> BeginResult:
    """Prepare a new attempt for its caller, or put it in doubt if the admission has a hold."""
    attempt = state_of(begun)
    attempt.on_path = admission.placement is not None
    # With "retry", an earlier attempt may have taken effect without reporting it.
    attempt.may_repeat = on_owner_loss == "retry" and attempt.number > 1
    if admission.hold:
        await attempt.hold(admission.hold)
        return UnknownOutcome(attempt.key, attempt.number, admission.hold)
    return begun


def give_up(result: BeginResult | None) -> None:
    if isinstance(result, Attempt):
        state_of(result).give_up()


def begin_in_thread(io_thread: IOThread, begin: Callable[[], Coroutine[Any, Any, BeginResult]]) -> SyncBeginResult:
    """Run ``begin`` on the I/O thread, and make the calling thread the owner of a new attempt."""
    opened = open_key_in_thread()
    result: BeginResult | None = None
    try:
        result = io_thread.run(begin, undo=give_up)
    finally:
        _pass_to_attempt(opened, result)
    if not isinstance(result, Attempt):
        return result
    state_of(result).owner = threading.current_thread()
    return SyncAttempt(result)
