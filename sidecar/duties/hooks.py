"""The leader's background task that delivers notifications about jobs to their hook targets (URLs or other jobs).

Rules:

1. Pending notifications and the result of each attempt are replicated, so a new leader continues where the old one
   stopped. Delivery is at-least-once, and a notification keeps the same id across attempts.
2. Each target receives one notification of a tenant at a time, in order as long as deliveries succeed. Each tenant has
   its own delivery slots, so slow targets and backlogs delay neither other tenants nor jobs.
3. A target job is triggered through the log, once per notification, regardless of leader changes.
4. Late jobs are detected here and not in the core, because the deadline has to be computed from the schedule. Tenants
   share each batch of checks equally.
5. A notification about an approval includes an approval link only if its target is a URL that an operator has chosen.
   A target job gets no link, because agents must not approve.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from typing import Protocol

from msgspec.structs import replace

from sidecar.consensus.ports import Clock
from sidecar.core.commands import AddApprovalLink, Command, HookTried, RequestKey, TellLate, TriggerJob
from sidecar.core.events import Event, Kind
from sidecar.core.hooks import BY_HOOK, Told, is_job
from sidecar.core.results import Reason, Refused
from sidecar.duties.approval_links import digest_of, new_link
from sidecar.duties.approval_notices import add_facts
from sidecar.duties.formats.generic import encode_payload, message_id
from sidecar.duties.webhooks import Attempt, Message
from sidecar.proposer import Failed, Outcome, Proposer
from sidecar.scheduling.expected import expected_ms

POLL_S = 0.25
# Pause between two notifications to the same target.
PAUSE_S = 0.01
IN_FLIGHT_MAX = 16  # per tenant
# Number of jobs that one full poll checks for lateness.
LATE_CHECK_BATCH = 200
# How often the jobs to check are listed again.
LATE_LIST_S = 1.0
PROPOSE_TIMEOUT_MS = 5_000
ERROR_BYTES_MAX = 300

# Sends a message to its URL, then calls back with the result.
Send = Callable[[Message, Callable[[Attempt], None]], None]


class HooksNode(Protocol):
    def is_leader(self) -> bool: ...


class Hooks:
    """Delivers hook notifications while this node is the leader. All methods are called from the node's thread."""

    def __init__(self, proposer: Proposer, node: HooksNode, clock: Clock, send: Send) -> None:
        self._proposer, self._node, self._clock, self._send = proposer, node, clock, send
        self._machine = proposer.machine
        self._in_flight: dict[str, set[str]] = {}  # the busy targets of each tenant
        # Between two full polls, only these tenants' outboxes are read: a run has ended or a slot was freed.
        self._changed: dict[str, None] = {}
        self._full_poll_s = self._list_s = -math.inf
        self._wake_s = math.inf
        # By tenant: the jobs that can be late, and those that the current round has not checked yet.
        self._expected: dict[str, list[str]] = {}
        self._unchecked: dict[str, list[str]] = {}
        self._schedule: Callable[[float], None] = lambda when_s: None

    def attach(self, schedule: Callable[[float], None]) -> None:
        self._schedule = schedule
        self._proposer.subscribe(self._on_events, kinds=(Kind.OCCURRENCE_ENDED,))
        self._schedule(self._clock.monotonic_s())

    def _on_events(self, events: Sequence[Event]) -> None:
        """Deliver the notification about an occurrence at once, instead of at the next full poll."""
        outboxes = self._machine.outboxes
        if outboxes and self._node.is_leader():
            for event in events:
                if event.kind is Kind.OCCURRENCE_ENDED and event.tenant in outboxes and self._has_slot(event.tenant):
                    self._wake(event.tenant, 0.0)

    def _wake(self, tenant: str, after_s: float) -> None:
        """Read a tenant's outbox soon. This never postpones a poll that another tenant is waiting for."""
        self._changed[tenant] = None
        when_s = self._clock.monotonic_s() + after_s
        if when_s < self._wake_s:
            self._wake_s = when_s
            self._schedule(when_s)

    def _has_slot(self, tenant: str) -> bool:
        return len(self._in_flight.get(tenant, ())) < IN_FLIGHT_MAX

    def poll(self) -> None:
        now_s = self._clock.monotonic_s()
        self._wake_s = math.inf
        self._schedule(now_s + POLL_S)
        changed, self._changed = self._changed, {}
        if not self._node.is_leader() or self._machine.level < TellLate.LEVEL:
            return
        # The timer rounds a regular poll to its beat, so that poll can come up to half a period early.
        is_full = now_s >= self._full_poll_s + POLL_S / 2
        if is_full:
            self._full_poll_s = now_s
            self._check_late_jobs(now_s)
        for tenant in list(self._machine.outboxes if is_full else changed):
            self._deliver(tenant)

    def _deliver(self, tenant: str) -> None:
        """Start a tenant's due notifications, oldest first, until its slots are full."""
        now_ms, busy = self._proposer.cluster_now_ms(), self._in_flight.setdefault(tenant, set())
        for row in list(self._machine.outboxes.get(tenant, {}).values()):
            if 0 <= row.next_ms <= now_ms and row.target not in busy:
                if not self._has_slot(tenant):
                    return
                self._notify(row)

    def _notify(self, row: Told) -> None:
        self._in_flight[row.tenant].add(row.target)

        def record_attempt(error: str) -> None:
            truncated = error.encode()[:ERROR_BYTES_MAX].decode(errors="ignore")
            self._propose(HookTried(number=row.number, tries=row.tries, trouble=truncated), release_queue)

        def release_queue(_: Outcome) -> None:
            """Allow the next notification to this target to be sent, whatever the outcome of the proposal.

            If the proposal failed, this notification is still pending, and the next poll retries it.
            """
            self._in_flight[row.tenant].discard(row.target)
            self._wake(row.tenant, PAUSE_S)

        # the approval is already decided, so send nothing
        if row.approval and self._machine.approval(row.approval) is None:
            record_attempt("")
            return
        row, may_decide = add_facts(self._machine, row)
        if not is_job(row.target):
            (self._send_with_link if may_decide else self._post)(row, record_attempt)
            return

        key = RequestKey(row.tenant, "", f"{message_id(row)}-{row.tries}")

        def on_triggered(outcome: Outcome) -> None:
            if isinstance(outcome, Refused) and outcome.reason is Reason.REQUEST_ID_REUSED:
                # This attempt was already made, and the facts in its payload have changed since. Its result counts.
                outcome = self._machine.cached_result(key.tenant, key.name) or outcome
            # The trigger may have been applied, so record no attempt. The next poll then retries with the same request
            # key, which cannot trigger the job twice.
            if isinstance(outcome, Failed):
                release_queue(outcome)
            else:
                record_attempt(outcome.message if isinstance(outcome, Refused) else "")

        why = f"{row.job} {row.what}"
        command = TriggerJob(tenant=row.tenant, name=row.target, actor=BY_HOOK, reason=why, payload=encode_payload(row))
        self._propose(command, on_triggered, key)

    def _post(self, row: Told, record_attempt: Callable[[str], None]) -> None:
        message = Message(message_id(row), row.target, encode_payload(row), signed=True)
        self._send(message, lambda attempt: record_attempt(attempt.error))

    def _send_with_link(self, row: Told, record_attempt: Callable[[str], None]) -> None:
        link = new_link(row.approval)

        def on_link_added(outcome: Outcome) -> None:
            if isinstance(outcome, Failed):
                record_attempt("the cluster could not store the link")
            else:
                # The state machine rejects the link if the approval was decided in the meantime.
                self._post(row if isinstance(outcome, Refused) else replace(row, link=link), record_attempt)

        # For a fleet budget, the only trusted target is the budget's own, which an operator of all tenants has set.
        command = AddApprovalLink(
            tenant=row.tenant, approval=row.approval, digest=digest_of(link), actor=BY_HOOK, for_fleet=True
        )
        self._propose(command, on_link_added)

    def _check_late_jobs(self, now_s: float) -> None:
        if now_s >= self._list_s:
            self._list_s, self._expected = now_s + LATE_LIST_S, {}
            for tenant, name in self._machine.expected_jobs():
                self._expected.setdefault(tenant, []).append(name)
            self._unchecked = {tenant: self._unchecked.get(tenant, []) for tenant in self._expected}
        left = LATE_CHECK_BATCH
        # The smallest tenant goes first, so that larger ones get the part of the batch that it does not need.
        for done, tenant in enumerate(sorted(self._expected, key=lambda each: len(self._expected[each]))):
            names = self._unchecked[tenant] or self._expected[tenant]
            count = min(len(names), max(1, left // (len(self._expected) - done)))
            self._unchecked[tenant], left = names[count:], left - count
            for name in names[:count]:
                self._check_late(tenant, name)

    def _check_late(self, tenant: str, name: str) -> None:
        job = self._machine.job(tenant, name)
        by_ms = expected_ms(job) if job is not None else 0
        if job is None or not 0 < by_ms < self._clock.wall_ms() or self._machine.effective_switch(tenant, name):
            return
        notified_ms = self._machine.late_notified_ms(job)
        if notified_ms is not None and notified_ms < by_ms:
            self._propose(TellLate(tenant=tenant, name=name, met_ms=job.met_ms, by_ms=by_ms), lambda outcome: None)

    def _propose(self, command: Command, done: Callable[[Outcome], None], key: RequestKey | None = None) -> None:
        self._proposer.submit(command, done, timeout_ms=PROPOSE_TIMEOUT_MS, key=key)
