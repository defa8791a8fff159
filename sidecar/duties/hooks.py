"""The leader's background task that delivers notifications about jobs to their hook targets (URLs or other jobs).

Rules:

1. Pending notifications and the result of each attempt are replicated, so a new leader continues where the old one
   stopped. Delivery is at-least-once, and a notification keeps the same id across attempts.
2. Each target receives one notification at a time, in order as long as deliveries succeed. A slow target delays
   neither other targets nor jobs.
3. A target job is triggered through the log, once per notification, regardless of leader changes.
4. Late jobs are detected here and not in the core, because the deadline has to be computed from the schedule.
5. A notification about an approval includes an approval link only if its target is a URL that an operator has chosen.
   A target job gets no link, because agents must not approve.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol

from msgspec.structs import replace

from sidecar.consensus.ports import Clock
from sidecar.core.commands import AddApprovalLink, Command, HookTried, RequestKey, TellLate, TriggerJob
from sidecar.core.hooks import BY_HOOK, Told, is_job
from sidecar.core.results import Refused
from sidecar.duties.approval_links import digest_of, new_link
from sidecar.duties.approval_notices import add_facts
from sidecar.duties.webhooks import encode_payload, message_id
from sidecar.proposer import Failed, Outcome, Proposer
from sidecar.scheduling.expected import expected_ms

POLL_S = 0.25
# Pause between two notifications to the same target.
PAUSE_S = 0.01
IN_FLIGHT_MAX = 16
# Number of jobs that one poll checks for lateness.
LATE_CHECK_BATCH = 200
PROPOSE_TIMEOUT_MS = 5_000
ERROR_BYTES_MAX = 300

# Sends a notification to its URL, then calls back with an error message, or with "" on success.
Send = Callable[[Told, Callable[[str], None]], None]


class HooksNode(Protocol):
    def is_leader(self) -> bool: ...


class Hooks:
    """Delivers hook notifications while this node is the leader. All methods are called from the node's thread."""

    def __init__(self, proposer: Proposer, node: HooksNode, clock: Clock, send: Send) -> None:
        self._proposer, self._node, self._clock, self._send = proposer, node, clock, send
        self._machine = proposer.machine
        self._in_flight: set[str] = set()
        self._unchecked: list[tuple[str, str]] = []
        self._schedule: Callable[[float], None] = lambda when_s: None

    def attach(self, schedule: Callable[[float], None]) -> None:
        self._schedule = schedule
        self._schedule(self._clock.monotonic_s())

    def poll(self) -> None:
        self._schedule(self._clock.monotonic_s() + POLL_S)
        if not self._node.is_leader() or self._machine.level < TellLate.LEVEL:
            return
        self._check_late_jobs()
        now_ms = self._proposer.cluster_now_ms()
        for row in self._machine.notifications.values():
            if len(self._in_flight) >= IN_FLIGHT_MAX:
                return
            if 0 <= row.next_ms <= now_ms and _queue_key(row) not in self._in_flight:
                self._notify(row)

    def _notify(self, row: Told) -> None:
        queue = _queue_key(row)
        self._in_flight.add(queue)

        def record_attempt(error: str) -> None:
            truncated = error.encode()[:ERROR_BYTES_MAX].decode(errors="ignore")
            self._propose(HookTried(number=row.number, tries=row.tries, trouble=truncated), release_queue)

        def release_queue(_: Outcome) -> None:
            """Allow the next notification to this target to be sent, whatever the outcome of the proposal.

            If the proposal failed, this notification is still pending, and the next poll retries it.
            """
            self._in_flight.discard(queue)
            self._schedule(self._clock.monotonic_s() + PAUSE_S)

        # the approval is already decided, so send nothing
        if row.approval and self._machine.approval(row.approval) is None:
            record_attempt("")
            return
        row, may_decide = add_facts(self._machine, row)
        if not is_job(row.target):
            (self._send_with_link if may_decide else self._send)(row, record_attempt)
            return

        def on_triggered(outcome: Outcome) -> None:
            # The trigger may have been applied, so record no attempt. The next poll then retries with the same request
            # key, which cannot trigger the job twice.
            if isinstance(outcome, Failed):
                release_queue(outcome)
            else:
                record_attempt(outcome.message if isinstance(outcome, Refused) else "")

        why = f"{row.job} {row.what}"
        command = TriggerJob(tenant=row.tenant, name=row.target, actor=BY_HOOK, reason=why, payload=encode_payload(row))
        self._propose(command, on_triggered, RequestKey(row.tenant, "", f"{message_id(row)}-{row.tries}"))

    def _send_with_link(self, row: Told, record_attempt: Callable[[str], None]) -> None:
        link = new_link(row.approval)

        def on_link_added(outcome: Outcome) -> None:
            if isinstance(outcome, Failed):
                record_attempt("the cluster could not store the link")
            else:
                # The state machine rejects the link if the approval was decided in the meantime.
                self._send(row if isinstance(outcome, Refused) else replace(row, link=link), record_attempt)

        # For a fleet budget, the only trusted target is the budget's own, which an operator of all tenants has set.
        command = AddApprovalLink(
            tenant=row.tenant, approval=row.approval, digest=digest_of(link), actor=BY_HOOK, for_fleet=True
        )
        self._propose(command, on_link_added)

    def _check_late_jobs(self) -> None:
        self._unchecked = self._unchecked or self._machine.expected_jobs()
        batch, self._unchecked = self._unchecked[:LATE_CHECK_BATCH], self._unchecked[LATE_CHECK_BATCH:]
        for key in batch:
            job = self._machine.job(*key)
            by_ms = expected_ms(job) if job is not None else 0
            if job is None or not 0 < by_ms < self._clock.wall_ms() or self._machine.effective_switch(*key) is not None:
                continue
            notified_ms = self._machine.late_notified_ms(job)
            if notified_ms is not None and notified_ms < by_ms:
                late = TellLate(tenant=job.tenant, name=job.name, met_ms=job.met_ms, by_ms=by_ms)
                self._propose(late, lambda outcome: None)

    def _propose(self, command: Command, done: Callable[[Outcome], None], key: RequestKey | None = None) -> None:
        self._proposer.submit(command, done, timeout_ms=PROPOSE_TIMEOUT_MS, key=key)


def _queue_key(row: Told) -> str:
    """Return the key of the queue that the notification belongs to. A queue sends one notification at a time."""
    return f"{row.tenant}/{row.target}" if is_job(row.target) else row.target
