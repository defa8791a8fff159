"""Actions: single calls of a run that wait for a person's decision.

Rules
  * A run ends by reporting the actions that it needs. Each is an approval request with its own id, links and decision.
    The requests of one report share a deadline, and an expiry always rejects.
  * The occurrence waits without a slot or an attempt, and its overlap policy ignores it. It is accepted work from then
    on (occurrences.py). It continues when all requests are decided, whatever the decisions are.
  * A change of the job leaves the requests alone, and a decision approves neither a revision nor a budget. If the
    occurrence ends, its requests are withdrawn.
  * The occurrence keeps the payload of the run that asked, so that an edit of the job cannot lose an approved call.
  * Decisions are kept, without the arguments, for all later attempts. A retry by command forgets only the expired ones.
  * Only the first ``NOTIFIED_MAX`` open requests of an occurrence are notified. Each decision makes room for the next.
  * Requests and decisions count against ``job_bytes_max``. A decision can always be stored.

Terms
  * ``question`` is an open approval request. An ``Action`` without one is decided.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from itertools import islice

import msgspec
from msgspec.structs import replace

from sidecar.core.extensions.approvals.action_rows import Action
from sidecar.core.extensions.approvals.claims import Claims
from sidecar.core.extensions.approvals.policies import within_ms_of
from sidecar.core.extensions.notifications.webhooks import Notifications
from sidecar.core.jobs.bundles import Bundle
from sidecar.core.jobs.interfaces import JobListener
from sidecar.core.jobs.job_records import JobRecords
from sidecar.core.jobs.jobs import Job, Jobs
from sidecar.core.jobs.occurrence_rows import Occurrence, OccurrenceKey, OccurrenceState, progress_key, row_key
from sidecar.core.jobs.occurrences import Occurrences
from sidecar.core.jobs.runs.call_log import CallLog
from sidecar.core.jobs.runs.commands import ActionRequest, CallState
from sidecar.core.jobs.specification import Decision, Delivery, notify_of
from sidecar.core.jobs.waits import ApprovalCause, ApprovalRequest, Wait
from sidecar.core.kernel.context import Context
from sidecar.core.kernel.events import Kind
from sidecar.core.kernel.levels import Feature
from sidecar.core.kernel.ordering import unindex
from sidecar.core.kernel.results import ActionDecided
from sidecar.core.kernel.snapshot import Saved, Table

# A run carries all decisions of its occurrence. These bounds keep them under 2 MB: the reasons of rejections are
# shortened once an occurrence has ``FULL_REASONS_MAX`` decisions.
ACTIONS_MAX = 5_000
FULL_REASONS_MAX = 400
SHORT_REASON_BYTES = 100
AUDITED_BYTES_MAX = 1_000  # of the arguments
NOTIFIED_MAX = 20
_CALL_KIND_EFFECT = 2


ACTIONS = Table(36, list[Action], since=Feature.ACTION_APPROVALS)


class Actions(JobListener):
    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._jobs = context.part(Jobs)
        self._occurrences = context.part(Occurrences)
        self._notifier = context.part(Notifications)
        self._table: dict[OccurrenceKey, dict[str, Action]] = {}
        # Derived: the open requests by approval id, and those of each occurrence in the order of its report.
        self.by_approval: dict[str, Action] = {}
        self._open: dict[OccurrenceKey, dict[str, ApprovalRequest]] = {}
        self.claims = Claims(context)
        for action in context.stored.rows(ACTIONS):
            self._put(action)

    def collect_state(self) -> Saved:
        return {ACTIONS: [action for actions in self._table.values() for action in actions.values()]}

    def of(self, row: Occurrence) -> list[Action]:
        return list(self._table.get(row_key(row), {}).values())

    def decisions(self, row: Occurrence) -> list[Action]:
        return [action for action in self.of(row) if action.question is None]

    def open_requests(self, row: Occurrence) -> Mapping[str, ApprovalRequest]:
        return self._open.get(row_key(row), {})

    def is_only_rejected(self, row: Occurrence) -> bool:
        """Return whether a person's rejection has ended the last attempt, no other call failed, and none expired."""
        actions = self.of(row)
        rejected = {each.effect: True for each in actions if each.actor}
        if not rejected or any(each.is_expired for each in actions):
            return False
        logged = self._context.part(CallLog).of(row_key(row))
        latest = {each.call.key or each.call.number: each.call for each in logged if each.attempt == row.attempt}
        failed = [call for call in latest.values() if call.state is CallState.FAILED]
        if "" in rejected:  # A request of release 0.4.0 names no effect, but a rejected effect never gets a record.
            rejected = {call.key: True for call in failed if call.kind == _CALL_KIND_EFFECT}
            rejected |= {each.key: False for each in self._context.part(JobRecords).effects(progress_key(row))}
        rejected |= {each.effect: False for each in actions if each.approved}  # It was approved with other arguments.
        # A rejection also fails the calls that it passes through, with the same error.
        errors = {call.error: None for call in failed if rejected.get(call.key)}
        is_fatal = any(call.fatal and rejected.get(call.key) for call in failed)
        return is_fatal and all(call.error in errors for call in failed)

    def count_further_requests(self, tenants: Collection[str], job: str, prefix: str) -> int:
        """Count the open requests beyond each occurrence's first one. Job "" means all jobs."""
        count = 0
        # Lists call this for each job, so read only the job's own occurrences if those are fewer.
        orders = [self._occurrences.approval_order.get((tenant, job), ()) for tenant in tenants]
        is_fewer = sum(map(len, orders)) < len(self._open)
        for key in (key for order in orders for _, key in order) if is_fewer else self._open:
            requests = self._open.get(key, ())
            tenant, name, _, _ = key
            has_further = len(requests) > 1 and tenant in tenants and job in ("", name) and name.startswith(prefix)
            if has_further and not self._occurrences.is_ending(self._occurrences.table[key]):
                count += len(requests) - 1
        return count

    def view(self, action: Action) -> Occurrence:
        """Return the action's occurrence as if it waited only for this request. The result must not be stored."""
        return replace(self._occurrences.table[action.occurrence], wait=Wait(question=action.question))

    # ---- requests ----------------------------------------------------------------------------------------------------

    def undecided(self, row: Occurrence, requests: Iterable[ActionRequest]) -> list[ActionRequest]:
        """Return the requests without a decision. Of several with the same key, the first counts."""
        known = self._table.get(row_key(row), {})
        found = dict[str, ActionRequest]()
        for request in requests:
            if request.key not in known:
                found.setdefault(request.key, request)
        return list(found.values())

    def ask(self, row: Occurrence, job: Job, requests: list[ActionRequest]) -> str:
        """Make the occurrence of an ended run wait for these requests. Return why that is impossible, or ""."""
        if job.spec.delivery is Delivery.AT_MOST_ONCE:
            return "an at-most-once job cannot continue after a decision; set its delivery to at_least_once and retry"
        if len(self._table.get(row_key(row), ())) + len(requests) > ACTIONS_MAX:
            most = f"{ACTIONS_MAX:,} actions{self._context.fixed_note}"
            return f"an occurrence may ask for at most {most}; split the work, or ask for fewer"
        size = sum(each.size for each in requests)
        if self._occurrences.table[row_key(row)].kept_payload is None:
            size += len(row.kept_payload or b"")
        # With SPACE_WAITS, the run has reserved the space (runs/ends.py).
        if not self._context.has(Feature.SPACE_WAITS) and self._occurrences.free_bytes_for(row.tenant, size):
            return "the arguments do not fit into job_bytes_max; raise that limit or the tenant's quota, and retry"

        self._store_requests(row, requests)
        self._wait_for_decisions(row, job)
        return ""

    def _store_requests(self, row: Occurrence, requests: list[ActionRequest]) -> None:
        context = self._context
        for number, request in enumerate(requests, 1):
            approval_id = f"a{context.revision + 1}"
            self._occurrences.emit(Kind.APPROVAL_ASKED, row, cause="action", reason=approval_id)
            place = f" (request {number} of {len(requests)})" if len(requests) > 1 else ""
            question = ApprovalRequest(
                approval=approval_id,
                cause=ApprovalCause.ACTION,
                text=f"its run wants to call {request.function}{place}",
                wall_ms=context.stamp.wall_ms,
                otherwise=Decision.REJECT,
            )
            self._put(Action(occurrence=row_key(row), question=question, **msgspec.structs.asdict(request)))

    def _wait_for_decisions(self, row: Occurrence, job: Job) -> None:
        """Set the occurrence aside until its open requests are decided, and notify the approvers."""
        context = self._context
        # The row holds only the first open request. ``asked`` exempts the ended attempt from ``attempts_max``.
        questions = list(self.open_requests(row).values())
        row = self._occurrences.with_timeline_entry(
            row, "approval_asked", cause=questions[0].approval, reason=questions[0].text
        )
        row = replace(row, state=OccurrenceState.RETRYING, run="", error="", despite_pause=False, asked=row.asked + 1)
        row = replace(row, ready_ms=context.now_ms)
        self._occurrences.set_aside(row, Wait(question=questions[0]), context.now_ms + within_ms_of(job.spec))
        self._notify(row, questions[:NOTIFIED_MAX])

    def _notify(self, row: Occurrence, questions: Iterable[ApprovalRequest]) -> None:
        job = self._jobs.table[(row.tenant, row.job)]
        # The target that an operator has trusted is notified too, even if an agent has since named another one.
        for question in questions:
            for target in dict.fromkeys((job.trusted_notify, notify_of(job.spec))):
                self._notifier.on_approval_requested(job, row, question, target)

    def replace_question(self, question: ApprovalRequest) -> None:
        self._put(replace(self.by_approval[question.approval], question=question))

    # ---- decisions ---------------------------------------------------------------------------------------------------

    def decide(self, approval: str, decision: Decision, actor: str, reason: str) -> ActionDecided:
        """Store a person's decision about one action, and continue the occurrence if no other request is open."""
        action = self.by_approval[approval]
        approved = decision is Decision.APPROVE
        row = self._occurrences.table[action.occurrence]
        word = "approved" if approved else "rejected"
        was_notified = approval in islice(self.open_requests(row), NOTIFIED_MAX)
        revision = self._occurrences.emit(Kind.APPROVAL_DECIDED, row, cause=word, actor=actor, reason=reason)
        row = self._occurrences.with_timeline_entry(row, word, cause=approval, actor=actor, reason=reason)

        earlier_decisions = len(self._table[action.occurrence]) - len(self.open_requests(row))
        if earlier_decisions >= FULL_REASONS_MAX:
            # Each run carries all decisions of its occurrence, so their total size must stay bounded.
            reason = _shorten(reason, SHORT_REASON_BYTES)
        decided = replace(action.closed(), approved=approved)
        if not approved:
            decided = replace(decided, actor=actor, reason=reason)
        self._put(decided)
        self.claims.on_decided(decided)

        if was_notified:
            self._advance_notifications(row, approval)
        self._continue_if_decided(row)
        if self._context.by is not None and self._context.has(Feature.ERASURE):
            # An erasure finds the audit row by its job, which a proposing node that was behind could not name.
            self._context.by = replace(self._context.by, object=row.job)
        arguments = _shorten(action.arguments, AUDITED_BYTES_MAX)
        return ActionDecided(summary=f"{word} {approval}: {action.function}", arguments=arguments, revision=revision)

    def _advance_notifications(self, row: Occurrence, decided_approval: str) -> None:
        """Replace the notification about a decided request with one about the next open request."""
        # A program that decides hundreds of requests must not fill the outbox with obsolete notifications.
        self._notifier.withdraw_request(row.tenant, decided_approval)
        # Only the first NOTIFIED_MAX open requests are notified, and one more may now be among them.
        moved_up = islice(self.open_requests(row).values(), NOTIFIED_MAX - 1, NOTIFIED_MAX)
        self._notify(row, moved_up)

    def expire(self, row: Occurrence, reason: str) -> None:
        """Reject all open requests of an occurrence whose deadline has passed, and continue it."""
        for approval in list(self.open_requests(row)):
            self._occurrences.emit(Kind.APPROVAL_DECIDED, row, cause="rejected", reason=reason)
            self._put(self.by_approval[approval].closed())
        self._continue_if_decided(self._occurrences.with_timeline_entry(row, "rejected", reason=reason))

    def _continue_if_decided(self, row: Occurrence) -> None:
        """Queue the occurrence's next attempt if all its requests are decided. Otherwise keep it waiting."""
        question = next(iter(self.open_requests(row).values()), None)
        if question is not None:
            # The row holds a copy of its first open request. The approval links stay with the action.
            self._occurrences.put(replace(row, wait=Wait(question=replace(question, links=()))))
            return
        now_ms = self._context.now_ms
        self._notifier.end_approval_alerts(row)
        self._occurrences.queue(replace(row, wait=None, waited=False, ready_ms=now_ms, start_by_ms=now_ms))

    # ---- the table ---------------------------------------------------------------------------------------------------

    def on_occurrence_queued(self, job: Job, row: Occurrence) -> None:
        """Forget the expired requests of a retried occurrence, so that it can ask for them again."""
        if row.asked and row.state is OccurrenceState.PENDING:  # only a retry by command makes it pending again
            self._forget([each for each in self.of(row) if each.is_expired])

    def on_occurrence_ended(self, row: Occurrence) -> None:
        """Withdraw the occurrence's open requests. Keep its decisions only if a later attempt may need them."""
        actions = self.of(row)
        if actions and row.can_continue:
            self._forget([each for each in actions if each.question is not None])
        else:
            self._forget(actions)

    def on_occurrence_removed(self, key: OccurrenceKey) -> None:
        self._forget(list(self._table.get(key, {}).values()))

    def take_out(self, rows: Sequence[Occurrence]) -> Saved:
        actions = [action for row in rows for action in self.of(row)]
        self._forget(actions)
        return {ACTIONS: actions}

    def put_back(self, bundle: Bundle) -> None:
        for action in bundle.rows(ACTIONS):
            self._put(action)

    def _put(self, action: Action) -> None:
        """Store an open request or a decision. A decision removes its request from the indexes of open requests."""
        actions = self._table.setdefault(action.occurrence, {})
        before = actions.get(action.key)
        actions[action.key] = action
        replaced_size = 0 if before is None else _size_of(before)
        self._occurrences.count_bytes(action.occurrence, _size_of(action) - replaced_size)
        self.claims.put(action)
        if action.question is not None:
            self.by_approval[action.question.approval] = action
            self._open.setdefault(action.occurrence, {})[action.question.approval] = action.question
        elif before is not None:
            self._close(before)

    def _forget(self, actions: list[Action]) -> None:
        for action in actions:
            unindex(self._table, action.occurrence, action.key)
            self._occurrences.count_bytes(action.occurrence, -_size_of(action))
            self._close(action)
            self.claims.remove(action)

    def _close(self, action: Action) -> None:
        """Remove an action from the indexes of open requests, if it is one."""
        if action.question is not None:
            del self.by_approval[action.question.approval]
            unindex(self._open, action.occurrence, action.question.approval)


def _size_of(action: Action) -> int:
    return len(f"{action.key}{action.function}{action.arguments}{action.actor}{action.reason}{action.effect}".encode())


def _shorten(text: str, bytes_max: int) -> str:
    data = text.encode()
    return text if len(data) <= bytes_max else f"{data[:bytes_max].decode(errors='ignore')}…"
