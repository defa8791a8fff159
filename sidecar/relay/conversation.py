"""The state that a relay keeps about an agent's stream, so that it can move the stream to another voter.

A failover is invisible to the agent, so the relay performs requirements 13 and 14 of docs/reference/protocol.md on
its behalf: it resends pending operations and reconciles leases and runs.

Rules:
1. Pending operations are resent in order, with their ids, their cancellations and their remaining timeouts. Those that
   wait in the cluster go last. Beyond WAITS_RESENT_MAX of them, the agent receives OUTCOME_UNKNOWN and resends them at
   its own pace, because its keepalives and releases would otherwise travel behind them all.
2. An operation that is resent may already have taken effect at the old voter. If the new voter rejects it with an
   error that may not be final, the agent therefore receives OUTCOME_UNKNOWN instead.
3. The session may lose or gain leases and runs during the failover. The relay pushes these changes to the agent before
   it passes on any keepalive acknowledgement from the new voter.
4. A lease or run that the agent is ending is not reported as lost, unless that operation fails. A lease that the agent
   is acquiring is not reported as an unrequested grant.
5. The relay never acknowledges a keepalive itself, and never sends one that the agent did not send.
6. After a failover, new runs are held back until the keepalives sent during the outage are acknowledged. Until then the
   agent cannot trust its list of kill switches, and would abandon the runs.

An operation's ``body`` is the name of its kind, such as "acquire_lease". A session is *in jeopardy* once the agent has
been warned that it may expire, until a ``safe`` push withdraws the warning.
"""

from __future__ import annotations

import unicodedata
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

from tenure.v1 import session_pb2, switch_pb2
from tenure.v1.session_pb2 import Attached, ConnectRequest, ConnectResponse, Operation, Push

from sidecar.relay.rejections import Code, rejection
from sidecar.services.calls.rejection import ABOUT_ONE_TRY, number_of

# The timeout with which the relay resends an operation that the agent has cancelled. The operation needs a fresh
# timeout, because the new voter must undo it even if its original timeout has passed.
UNDO_TIMEOUT_MS = 10_000
WAITING_BYTES_MAX = 2 << 20
WAITS_RESENT_MAX = 128
_ENDS_LEASE = ("release_lease", "transfer_lease")
_ENDS_RUN = ("complete_run", "fail_run", "acknowledge_interrupt")
_RETRYABLE_CODES = (number_of(Code.UNAVAILABLE), number_of(Code.RESOURCE_EXHAUSTED))


@dataclass(slots=True)
class _PendingOperation:
    operation: Operation
    body: str
    sent_s: float
    cancelled: bool = False
    resent: bool = False
    is_queued: bool = False
    # A notice that the lease or run which this operation ends was lost. The agent receives the notice only if the
    # operation fails (rule 4).
    loss: Push | None = None

    @property
    def request(self) -> Any:
        return getattr(self.operation, self.body, None)


@dataclass(slots=True)
class _PendingKeepalive:
    id: int
    arrived_s: float


class StreamState:
    """Tracks the messages of one stream, without doing I/O. Callers pass times in seconds on a monotonic clock."""

    def __init__(self) -> None:
        self._pending: dict[int, _PendingOperation] = {}
        self._acknowledged = 0
        # The newest keepalive, until it is acknowledged.
        self._keepalive: _PendingKeepalive | None = None
        self._leases: set[tuple[str, int]] = set()
        self._runs: set[str] = set()
        self._expires_s = 0.0
        self._in_jeopardy = False
        # After a failover, ``_held_back`` has the run assignments that the agent must not receive yet (rule 6). It is
        # None at other times. The acknowledgement of the keepalive ``_awaited_id`` releases these assignments.
        self._held_back: list[Push] | None = None
        self._awaited_id: int | None = None

    # ---- Messages to the voter ----

    def record_request(self, request: ConnectRequest, arrived_s: float, now_s: float) -> None:
        """Record a request, and deduct the time it spent in the relay from the timeouts of its operations."""
        self._acknowledged = max(self._acknowledged, request.acknowledged_id)
        if request.HasField("keep_alive"):
            self._keepalive = _PendingKeepalive(request.keep_alive.id, arrived_s)
        for operation in request.operations:
            known = self._pending.get(operation.id)
            # The agent has resent a pending operation. Reuse the timeout of the first copy, because a voter requires
            # all copies of a running operation to be identical.
            if known is not None:
                operation.timeout_ms = known.operation.timeout_ms
                continue
            _shorten_timeout(operation, now_s - arrived_s)
            kept = Operation()  # Copy the operation, because a reference would keep the whole request in memory.
            kept.CopyFrom(operation)
            self._pending[operation.id] = _PendingOperation(kept, operation.WhichOneof("body") or "", now_s)
        for number in self._pending.keys() & request.cancelled_ids:
            self._pending[number].cancelled = True

    def replay_pending(self, now_s: float) -> Iterator[ConnectRequest]:
        """Yield the pending keepalive and operations, which a new voter must receive before any other request."""
        if self._keepalive is not None:
            yield ConnectRequest(keep_alive=session_pb2.KeepAlive(id=self._keepalive.id))
        for number, pending in sorted(self._pending.items(), key=lambda item: item[1].is_queued):
            _shorten_timeout(pending.operation, now_s - pending.sent_s)
            pending.sent_s = now_s
            pending.resent = True
            if pending.cancelled:
                # The new voter must undo the operation, even if its original timeout has passed.
                pending.operation.timeout_ms = UNDO_TIMEOUT_MS
            cancelled = [number] if pending.cancelled else []
            yield ConnectRequest(
                operations=[pending.operation], cancelled_ids=cancelled, acknowledged_id=self._acknowledged
            )

    # ---- Messages to the agent ----

    def record_attach(self, response: ConnectResponse, sent_s: float, *, failed_over: bool) -> None:
        """Record a voter's first response.

        After a failover, the agent is already attached. The response's ``attached`` field is then replaced with pushes
        that report what has changed.
        """
        attached = response.attached
        self._expires_s = sent_s + attached.session.ttl_ms / 1000
        if not failed_over:
            self._leases = {_lease_key(each.name, each.token) for each in attached.held}
            # A run without a job name is listed only in short form. The voter pushes it in full later.
            self._runs = {run.run_id for run in attached.runs if run.job}
            return

        # Start holding new runs back (rule 6).
        self._held_back = []
        self._awaited_id = None
        pushes = [Push(switches=attached.switches), *self._reconcile_leases(attached), *self._reconcile_runs(attached)]
        if self._in_jeopardy:
            pushes.append(Push(safe=session_pb2.SessionSafe()))
        pushes += response.pushes
        response.ClearField("attached")
        response.ClearField("pushes")
        response.pushes.extend(pushes)

        waits = [number for number, pending in self._pending.items() if pending.is_queued and not pending.cancelled]
        unknown = rejection("OUTCOME_UNKNOWN", "the relay moved to another voter; resend this operation").on_stream()
        for number in waits[WAITS_RESENT_MAX:]:
            del self._pending[number]
            response.results.add(id=number, error=unknown)

    def record_response(self, response: ConnectResponse) -> None:
        """Record a voter's response, and modify it in place according to rules 2, 4 and 6."""
        for result in response.results:
            pending = self._pending.pop(result.id, None)
            if pending is None:
                continue
            if result.HasField("error"):
                _handle_error(pending, result, response)
            elif pending.body:
                self.record_success(pending.body, pending.request, getattr(result, pending.body))

        if self._held_back is not None:
            self._hold_runs_back(response, self._held_back)
        for push in response.pushes:
            self._record_push(push)

        for ack in response.keep_alive_acks:
            if self._keepalive is not None and self._keepalive.id == ack.id:
                self._expires_s = self._keepalive.arrived_s + ack.ttl_ms / 1000
                self._keepalive = None
            if self._in_jeopardy:
                # Any acknowledgement shows that a voter is renewing the session again.
                safe_push = response.pushes.add(safe=session_pb2.SessionSafe())
                self._record_push(safe_push)

    def record_success(self, body: str, request: Any, answer: Any) -> None:
        """Update the session's leases and runs after a successful stream operation or unary call."""
        if body == "acquire_lease":
            self._leases.add(_lease_key(request.name, answer.token))
        elif body in _ENDS_LEASE:
            self._leases.discard(_lease_key(request.name, request.token))
        elif body in _ENDS_RUN:
            self._runs.discard(request.run_id)

    def jeopardy_warning(self, cause: str, now_s: float) -> Push | None:
        """Return a push that warns the agent that its session may expire, or None if the agent was already warned."""
        if self._in_jeopardy:
            return None
        self._in_jeopardy = True
        remaining_ms = max(0, int((self._expires_s - now_s) * 1000))
        return Push(jeopardy=session_pb2.SessionJeopardy(remaining_ms=remaining_ms, cause=cause))

    def _hold_runs_back(self, response: ConnectResponse, held_back: list[Push]) -> None:
        """Take the run assignments out of ``response``. If the wait is over, add the earlier ones instead (rule 6)."""
        pushes = [*held_back, *response.pushes]
        is_confirmed = self._track_awaited_keepalive(response)
        # If a run was interrupted or lost, release the held run assignments now. The agent must get that notice without
        # delay, and must get the run's assignment first.
        is_urgent = any(push.WhichOneof("kind") in ("run_interrupted", "run_lost") for push in pushes)
        if is_confirmed or is_urgent or sum(push.ByteSize() for push in pushes) > WAITING_BYTES_MAX:
            self._held_back = None
        else:
            self._held_back, pushes = _split_off_assignments(pushes)
        response.ClearField("pushes")
        response.pushes.extend(pushes)

    def _track_awaited_keepalive(self, response: ConnectResponse) -> bool:
        """Return whether the keepalives that the agent sent during the outage are now acknowledged."""
        if self._keepalive is None:
            return True  # No keepalive is pending.
        if not response.keep_alive_acks:
            return False
        if self._awaited_id is None:
            # This is the new voter's first acknowledgement. Wait for the newest keepalive sent so far.
            self._awaited_id = self._keepalive.id
        newest_acknowledged_id = max(ack.id for ack in response.keep_alive_acks)
        return newest_acknowledged_id >= self._awaited_id

    def _record_push(self, push: Push) -> None:
        """Track the waits, leases, runs and jeopardy that the agent learns of through ``push``."""
        match push.WhichOneof("kind"):
            case "queued_id" if push.queued_id in self._pending:
                self._pending[push.queued_id].is_queued = True
            case "granted":
                self._leases.add(_lease_key(push.granted.name, push.granted.token))
            case "lease_lost":
                self._leases.discard(_lease_key(push.lease_lost.name, push.lease_lost.token))
            case "run_assigned":
                self._runs.add(push.run_assigned.run.run_id)
            case "run_lost":
                self._runs.discard(push.run_lost.run_id)
            case "jeopardy":
                self._in_jeopardy = True
            case "safe":
                self._in_jeopardy = False

    def _reconcile_leases(self, attached: Attached) -> Iterator[Push]:
        """Yield a push for each lease that the session lost or gained during the failover (rules 3 and 4)."""
        held_now = {_lease_key(each.name, each.token): each for each in attached.held}
        ending = {_lease_key(each.request.name, each.request.token): each for each in self._pending_with(*_ENDS_LEASE)}
        acquiring = {unicodedata.normalize("NFC", each.request.name) for each in self._pending_with("acquire_lease")}

        # The voter does not report why a lease is gone. Assume a kill if a switch covers more than one job.
        killed = any(
            each.mode == switch_pb2.SWITCH_MODE_KILL and each.scope != switch_pb2.SWITCH_SCOPE_JOB
            for each in attached.switches.switches
        )
        # If the voter has truncated its list, an unlisted lease may still be held.
        missing = sorted(self._leases - held_now.keys()) if attached.held_complete else []
        for name, token in missing:
            lost = session_pb2.LeaseLost(name=name, token=token, cause="killed" if killed else "lost")
            yield from _report_or_defer_loss(Push(lease_lost=lost), ending.get((name, token)))

        for (name, token), lease in held_now.items():
            is_new = (name, token) not in self._leases
            if is_new and name not in acquiring:
                yield Push(granted=lease)

    def _reconcile_runs(self, attached: Attached) -> Iterator[Push]:
        """Yield pushes for the runs lost or gained during the failover, and for allowances and interrupts."""
        ending = {each.request.run_id: each for each in self._pending_with(*_ENDS_RUN)}
        for run_id in sorted(self._runs - {run.run_id for run in attached.runs}):
            lost = session_pb2.RunLost(run_id=run_id, cause="lost")
            yield from _report_or_defer_loss(Push(run_lost=lost), ending.get(run_id))
        for run in attached.runs:
            # Skip runs without a job name. The voter has listed them only in short form, and pushes them in full later.
            if run.job and run.run_id not in self._runs:
                yield Push(run_assigned=session_pb2.RunAssigned(run=run))
            elif run.share.version:
                # The run has an allowance, and a change to it may have been missed during the failover.
                yield Push(share_changed=session_pb2.ShareChanged(run_id=run.run_id, share=run.share))
            if run.interrupted:
                stop = session_pb2.RunInterrupted(
                    run_id=run.run_id, cause=run.interrupt_cause, reason=run.interrupt_reason, grace_ms=run.remaining_ms
                )
                stop.deadline_ms = run.deadline_ms
                yield Push(run_interrupted=stop)

    def _pending_with(self, *bodies: str) -> Iterator[_PendingOperation]:
        return (pending for pending in self._pending.values() if pending.body in bodies)


def _lease_key(name: str, token: int) -> tuple[str, int]:
    """Return the key of a lease grant. The name is normalized to NFC, as voters do."""
    return unicodedata.normalize("NFC", name), token


def _shorten_timeout(operation: Operation, waited_s: float) -> None:
    if operation.timeout_ms > 0:  # Leave an invalid timeout unchanged, so that the voter rejects it.
        operation.timeout_ms = max(1, operation.timeout_ms - int(waited_s * 1000))


def _report_or_defer_loss(loss: Push, ending: _PendingOperation | None) -> Iterator[Push]:
    """Yield the push ``loss``, unless the pending operation ``ending`` already ends that lease or run.

    The push is then stored with the operation, and is sent only if the operation fails (rule 4).
    """
    if ending is None:
        yield loss
    else:
        ending.loss = loss


def _split_off_assignments(pushes: list[Push]) -> tuple[list[Push], list[Push]]:
    """Return the run assignments with their changed allowances, and then the other pushes.

    An allowance stays with its run, because the agent ignores the allowance of a run that it does not know.
    """
    run_ids = {push.run_assigned.run.run_id for push in pushes if push.HasField("run_assigned")}
    assignments = []
    others = []
    for push in pushes:
        if push.HasField("run_assigned") or push.share_changed.run_id in run_ids:
            assignments.append(push)
        else:
            others.append(push)
    return assignments, others


def _handle_error(pending: _PendingOperation, result: session_pb2.OperationResult, response: ConnectResponse) -> None:
    """Adjust ``response`` for an operation that the voter has rejected."""
    if pending.loss is not None:
        # The operation did not end its lease or run, so the agent must learn of the loss after all (rule 4).
        response.pushes.append(pending.loss)

    error = result.error
    # Rule 2: after these errors, the copy of the operation that went to the previous voter may still have taken effect.
    # That includes SESSION_NOT_FOUND, because the cluster discards a session's results when the session ends.
    reason = error.detail.reason
    only_about_this_copy = error.code in _RETRYABLE_CODES or reason in ABOUT_ONE_TRY or reason == "SESSION_NOT_FOUND"
    only_reads = pending.body.startswith(("get_", "check_", "list_"))
    if pending.resent and only_about_this_copy and not only_reads:
        unknown = rejection(
            "OUTCOME_UNKNOWN", f"{error.message}; an earlier attempt at another voter may have happened"
        )
        unknown.retry_delay_ms = error.detail.retry_delay_ms
        error.CopyFrom(unknown.on_stream())
