"""Approvals: occurrences that wait for a person's decision. actions.py has the rules for single calls of a run.

Rules
  * An ``ApprovalRequest`` is stored in the occurrence's row. It takes no worker slot, and ends with the occurrence.
  * The first decision counts. If there is none by the deadline, the policy's default decision applies.
  * A rejected occurrence is skipped. If nobody decided and the default decision rejects it, the occurrence is recorded
    as missed, so that webhooks and alerts report it.
  * An approval covers one occurrence, including its retries. It is valid for only one revision of the job. Changing the
    job withdraws the open requests and creates new ones with new ids. So an approver approves only the definition that
    they saw.
  * Whether a change to a job needs an approval depends on the job's policy before that change. So a change cannot
    exempt itself by removing the policy.
  * An approval to exceed a budget covers one attempt, one budget and the requested amount. Its default decision is
    always to reject. Accepted work (such as a trigger or a backfill) is then held for review, because an exhausted
    budget must not drop it.
  * A timeout never approves a change that weakens the policy (policies.py).
  * With ``after_change``, a payload that differs from the job's needs an approval too, unless an operator triggered it.
  * Only a target that an operator has chosen gets approval links and payloads: the budget's ``notify``, or else the
    job's trusted ``approval.notify`` (changes.py). Any other target is notified without them.
  * The trusted target is notified even if an agent has since replaced or removed it.
  * The state stores only the hash of each approval link.

Terms
  * ``question`` is an open approval request (``ApprovalRequest``).
  * ``job.unapproved`` is the approval policy from before a change that awaits approval, or None without such a change.
  * ``special`` lists a job's unfinished occurrences, without the triggers and backfills that are merely queued.
"""

from __future__ import annotations

from msgspec.structs import replace

from sidecar.core.extensions.approvals.actions import Actions
from sidecar.core.extensions.approvals.changes import JobChanges
from sidecar.core.extensions.approvals.commands import AddApprovalLink, DecideApproval, TrustApprovalTarget
from sidecar.core.extensions.approvals.policies import DEFAULT_POLICY, policy_for_change
from sidecar.core.extensions.budgets.budgets import Budgets
from sidecar.core.extensions.notifications.webhooks import Notifications
from sidecar.core.jobs import reasons
from sidecar.core.jobs.jobs import Job, Jobs
from sidecar.core.jobs.occurrence_rows import Occurrence, OccurrenceState
from sidecar.core.jobs.occurrences import Occurrences
from sidecar.core.jobs.reasons import Why
from sidecar.core.jobs.specification import ApprovalCondition, ApprovalPolicy, Decision, Mode, notify_of
from sidecar.core.jobs.waits import ApprovalCause, ApprovalRequest, Wait
from sidecar.core.kernel.context import Context
from sidecar.core.kernel.events import Kind
from sidecar.core.kernel.levels import Feature
from sidecar.core.kernel.part import Handlers, Part
from sidecar.core.kernel.results import ActionDecided, Done, Reason, Rejected, job_not_found, reject

LINKS_MAX = 64  # The most approval links per approval request. Creating one more link removes the oldest.


class Approvals(Part):
    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._jobs = context.part(Jobs)
        self._occurrences = context.part(Occurrences)
        self._budgets = context.part(Budgets)
        self._notifier = context.part(Notifications)
        self._changes = context.part(JobChanges)
        self._actions = context.part(Actions)

    def handlers(self) -> Handlers:
        return {DecideApproval: self.decide, AddApprovalLink: self.add_link, TrustApprovalTarget: self.trust_target}

    def find(self, approval: str) -> Occurrence | None:
        """Return the occurrence that waits for this approval, with that request as its ``question``, or None."""
        action = self._actions.by_approval.get(approval)
        key = self._occurrences.by_approval.get(approval) if action is None else action.occurrence
        if key is None or self._occurrences.is_ending(self._occurrences.table[key]):
            return None
        return self._occurrences.table[key] if action is None else self._actions.view(action)

    def _find_open(self, command: DecideApproval | AddApprovalLink) -> Occurrence | Rejected:
        name = command.approval
        row = self.find(name)
        facts = (("approval_id", name),)
        if row is None or row.tenant != command.tenant:
            message = f"there is no open approval {name}: it was decided, its time is over, or its job has changed"
            return Rejected(reason=Reason.APPROVAL_NOT_FOUND, message=message, facts=facts)
        wait, _ = row.approval_request()
        if wait.concerns_fleet and not command.for_fleet:
            message = f"approval {name} is about a budget of the fleet, so it needs an operator of all tenants"
            return Rejected(reason=Reason.APPROVAL_PROTECTED, message=message, facts=facts)
        return row

    # ---- requesting approvals ----------------------------------------------------------------------------------------

    def review(self, row: Occurrence, job: Job) -> bool:
        """Request an approval if the job requires one for this occurrence. Return whether a request was made."""
        # The policy from before an unapproved change applies, so that a change cannot exempt itself.
        policy = job.unapproved or job.spec.approval
        if policy is None or job.spec.mode is Mode.SHADOW:
            return False
        is_already_approved = row.approved_revision == job.revision
        if is_already_approved:
            return False

        if job.unapproved is not None:
            self._ask_about_change(row, job, policy)
            return True
        if policy.required is ApprovalCondition.ALWAYS:
            self._ask(row, job, policy, Wait(), ApprovalCause.RUN, "each due time of this job needs an approval")
            return True
        if self._has_unapproved_payload(row, job):
            self._ask(
                row, job, policy, Wait(), ApprovalCause.RUN, "its payload differs from the job's approved payload"
            )
            return True
        return False

    def _ask_about_change(self, row: Occurrence, job: Job, policy: ApprovalPolicy) -> None:
        """Request the approval of the job's revision. ``policy`` is the one from before the change."""
        if self._context.has(Feature.STRICT_APPROVALS):
            text = describe_change(job)
            policy = policy_for_change(policy, job.spec.approval)
            policy = replace(policy, notify=job.trusted_notify or policy.notify)
        else:
            text = f"{job.changed_by} has changed the job, and nobody has approved revision {job.revision} yet"
        self._ask(row, job, policy, Wait(), ApprovalCause.CHANGE, text)

    def _has_unapproved_payload(self, row: Occurrence, job: Job) -> bool:
        """Return whether a payload needs an approval because it would bypass the policy ``after_change``."""
        if not self._context.has(Feature.STRICT_APPROVALS):
            return False
        policy = job.spec.approval
        if policy is None or policy.required is not ApprovalCondition.AFTER_CHANGE:
            return False
        has_other_payload = row.payload not in (None, job.spec.payload)
        return has_other_payload and not row.by_operator

    def ask_to_exceed(self, row: Occurrence, job: Job, wait: Wait, text: str) -> None:
        """Request an approval to exceed a budget. A timeout always rejects it, and an agent cannot shorten its time."""
        policy = replace(job.spec.approval or DEFAULT_POLICY, otherwise=Decision.REJECT)
        policy = replace(policy, within_ms=max(policy.within_ms, job.within_floor_ms))
        self._ask(row, job, policy, wait, ApprovalCause.BUDGET, text)

    def _ask(
        self, row: Occurrence, job: Job, policy: ApprovalPolicy, wait: Wait, cause: ApprovalCause, text: str
    ) -> None:
        """Open an approval request, set the occurrence aside until it is decided, and notify each target once."""
        context = self._context
        name = f"a{context.revision + 1}"
        self._occurrences.emit(Kind.APPROVAL_ASKED, row, cause=cause.name.lower(), reason=name)
        question = ApprovalRequest(
            approval=name, cause=cause, text=text, wall_ms=context.stamp.wall_ms, otherwise=policy.otherwise
        )
        row = self._occurrences.with_timeline_entry(row, "approval_asked", cause=name, reason=text)
        self._occurrences.set_aside(row, replace(wait, question=question), context.now_ms + policy.within_ms)
        for target in dict.fromkeys((self._budget_target(wait), job.trusted_notify, policy.notify)):
            self._notifier.on_approval_requested(job, row, question, target)

    # ---- links -------------------------------------------------------------------------------------------------------

    def _budget_target(self, wait: Wait) -> str:
        budget = None if wait.budget is None else self._budgets.table.get(wait.budget)
        return "" if budget is None else budget.spec.notify

    def trusted_target(self, row: Occurrence) -> str:
        """Return the only notification target that may decide the occurrence's open request, or "" if there is none."""
        wait, _ = row.approval_request()
        if wait.concerns_fleet:
            # A job's target belongs to one tenant, so it may not decide about a budget of the fleet.
            return self._budget_target(wait)
        job = self._jobs.table[(row.tenant, row.job)]
        return self._budget_target(wait) or job.trusted_notify

    def trust_target(self, command: TrustApprovalTarget) -> Done | Rejected:
        job = self._jobs.table.get((command.tenant, command.name))
        if job is None:
            return job_not_found(command.name)
        if notify_of(job.spec) != command.notify:
            message = f"that address is not the approval.notify of job {job.name}"
            return reject(Reason.APPROVAL_TARGET_MISMATCH, message, job=job.name)
        self._changes.trust_notify(job)
        return Done(revision=self._context.revision)

    def add_link(self, command: AddApprovalLink) -> Done | Rejected:
        row = self._find_open(command)
        if isinstance(row, Rejected):
            return row
        wait, question = row.approval_request()
        by = command.actor if self._context.by is None else self._context.by.identity
        # Beyond ``LINKS_MAX``, the new link replaces the oldest.
        question = replace(question, links=(*question.links, (command.digest, by))[-LINKS_MAX:])
        # A request about an action is stored with that action, and any other one in the occurrence's row.
        if row.awaits_actions:
            self._actions.replace_question(question)
        else:
            self._occurrences.put(replace(row, wait=replace(wait, question=question)))
        return Done(revision=self._context.revision)

    # ---- decisions ---------------------------------------------------------------------------------------------------

    def decide(self, command: DecideApproval) -> Done | ActionDecided | Rejected:
        row = self._find_open(command)
        if isinstance(row, Rejected):
            return row
        if row.awaits_actions:
            return self._actions.decide(command.approval, command.decision, command.actor, command.reason)
        self._decide(row, command.decision, command.actor, command.reason)
        return Done(revision=self._context.revision)

    def on_timeout(self, row: Occurrence) -> None:
        reason = "nobody decided in time"
        if row.awaits_actions:
            self._actions.expire(row, reason)
        else:
            _, question = row.approval_request()
            self._decide(row, question.otherwise, "", reason)

    def _decide(self, row: Occurrence, decision: Decision, actor: str, reason: str) -> None:
        """Apply a decision. ``actor`` is empty if it is the default decision after a timeout."""
        _, question = row.approval_request()
        word = "approved" if decision is Decision.APPROVE else "rejected"
        self._occurrences.emit(Kind.APPROVAL_DECIDED, row, cause=word, actor=actor, reason=reason)
        row = self._occurrences.with_timeline_entry(row, word, actor=actor, reason=reason)
        if decision is Decision.APPROVE:
            self._approve(row, self._jobs.table[(row.tenant, row.job)])
        elif actor:
            self._occurrences.end(row, OccurrenceState.SKIPPED, reasons.write(Why.REJECTED, f"by {actor}"))
        elif question.cause is ApprovalCause.BUDGET and self._occurrences.is_accepted(row):
            # An exhausted budget must not drop work that no later occurrence would do.
            self._occurrences.end(row, OccurrenceState.UNKNOWN, Why.NOT_APPROVED, held=True)
        else:
            self._occurrences.end(row, OccurrenceState.MISSED, Why.NOT_APPROVED)

    def _approve(self, row: Occurrence, job: Job) -> None:
        """Resume an approved occurrence. The approval of a change also covers the job's revision."""
        wait, question = row.approval_request()
        if wait.budget is not None:
            # The request was to exceed this budget, which the next attempt may do with the requested amount.
            row = replace(row, may_exceed=(*row.may_exceed, wait.budget), needed=wait.need)
        self._occurrences.resume(replace(row, approved_revision=job.revision))
        if question.cause is ApprovalCause.CHANGE:
            self._approve_change(job)

    def _approve_change(self, job: Job) -> None:
        """Mark the job's revision as approved, and resume the other occurrences that waited for that approval."""
        job = self._changes.mark_approved(job)
        # If every occurrence needs its own approval, the others keep waiting.
        if job.spec.approval is not None and job.spec.approval.required is ApprovalCondition.ALWAYS:
            return
        for other in self._occurrences.special((job.tenant, job.name)):
            awaits_approval_to_start = other.question is not None and not other.awaits_actions
            if not awaits_approval_to_start:
                continue
            resumed = self._occurrences.resume(other)
            # The approval of the change does not cover a trigger's own payload, which needs a new request.
            if self._has_unapproved_payload(resumed, job):
                self.review(resumed, job)


def describe_change(job: Job) -> str:
    return f"the job has changed, and nobody has approved revision {job.revision} yet"
