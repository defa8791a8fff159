"""The changes of a job that await approval, and which of its approval settings an operator has chosen.

Rules
  * If changes of a job need an approval, only an operator can delete it, and a job with an unapproved change is never
    deleted automatically. Otherwise an agent could bypass the approval by creating the job again.
  * While a change awaits approval, the last approved revision and the first change after it are kept, so that further
    changes cannot hide them. A rollback to a revision that still awaits approval does not approve it.
  * ``approval.notify`` is trusted if an operator has introduced the target, or has confirmed it. An
    operator's edit or rollback that merely carries an agent's target along does not make it trusted. The trusted
    target outlasts an agent's change of it, unless a person approves that change.
  * An operator can also trust a target for a pattern of names. A matching job trusts it whenever it names that target,
    unless it has a trusted target that no pattern covers.

Terms
  * A *target* is the webhook URL or job that receives approval requests. Only a *trusted* one gets approval links.
  * ``job.unapproved`` is the approval policy from before a change that awaits approval, or None without such a change.
"""

from __future__ import annotations

from typing import NamedTuple

from msgspec.structs import replace

from sidecar.core.extensions.approvals.commands import TrustApprovalPattern
from sidecar.core.extensions.approvals.policies import within_ms_of
from sidecar.core.jobs.jobs import ChangeReview, Job, Jobs
from sidecar.core.jobs.specification import ApprovalCondition, notify_of
from sidecar.core.kernel.context import Context
from sidecar.core.kernel.identity import Role
from sidecar.core.kernel.levels import Feature
from sidecar.core.kernel.part import Handlers, Part
from sidecar.core.kernel.results import Done, Reason, Rejected, reject
from sidecar.core.kernel.snapshot import Saved, Table

PATTERNS_MAX = 100  # per tenant


class TrustedPattern(NamedTuple):
    prefix: str
    notify: str


PATTERNS = Table(41, list[tuple[str, tuple[TrustedPattern, ...]]], since=Feature.TRUSTED_PATTERNS)


class JobChanges(Part, ChangeReview):
    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._jobs = context.part(Jobs)
        self.patterns = dict(context.stored.rows(PATTERNS))  # by tenant

    def handlers(self) -> Handlers:
        return {TrustApprovalPattern: self.trust_pattern}

    def collect_state(self) -> Saved:
        return {PATTERNS: list(self.patterns.items())}

    def is_reviewed(self, job: Job) -> bool:
        """Return whether changes of the job need an approval. Every policy but OVER_BUDGET requires that."""
        # The policy from before an unapproved change applies, so that a change cannot exempt itself.
        policy = job.unapproved or job.spec.approval
        return policy is not None and policy.required is not ApprovalCondition.OVER_BUDGET

    def before_change(self, job: Job) -> Job:
        """At the first change that needs an approval, remember the approved revision and the policy that judges it."""
        if job.unapproved is not None or not self.is_reviewed(job):
            return job
        approved = job.revision if self._context.has(Feature.AUTHORS) else job.approved_revision
        return replace(job, unapproved=job.spec.approval, approved_revision=approved)

    def before_rollback(self, job: Job, to_revision: int) -> Job:
        """Return the job as approved, because only an operator can roll back, unless the target is unapproved too."""
        # After two unapproved changes, the previous revision is also unapproved, and the operator may not know that.
        awaits_approval = job.approved_revision > 0
        is_unapproved_target = awaits_approval and to_revision > job.approved_revision
        if is_unapproved_target:
            return job
        return replace(job, unapproved=None, approved_revision=0)

    def after_change(self, job: Job, before: Job | None, *, from_code: bool) -> Job:
        """Record which parts of a new revision's approval policy an operator has chosen, and store the job."""
        if not self._context.has(Feature.AUTHORS):
            return job
        by = self._context.by
        notify = notify_of(job.spec)
        by_operator = by is not None and by.role >= Role.OPERATOR and not from_code

        # A target becomes trusted when an operator introduces it, but not when an operator's edit or rollback merely
        # carries an agent's target along.
        trusted = job.trusted_notify
        has_new_target = before is None or notify != notify_of(before.spec)
        if by_operator and has_new_target and not self._was_untrusted(job, notify):
            trusted = notify

        within_floor_ms = _decision_time_min_ms(job, before, by_operator=by_operator)
        job = replace(job, trusted_notify=self._apply_patterns(job, trusted), within_floor_ms=within_floor_ms)
        self._jobs.put(job)
        return job

    def _was_untrusted(self, job: Job, notify: str) -> bool:
        """Return whether a target was untrusted when the job last named it. A rollback must not make it trusted."""
        if not notify:
            return False
        for revision in reversed(self._jobs.revisions.get((job.tenant, job.name), ())):
            if notify_of(revision.spec) == notify:
                return not revision.notify_trusted
        return False

    def trust_notify(self, job: Job) -> None:
        """Record that an operator has confirmed the job's current ``approval.notify``."""
        key = (job.tenant, job.name)
        *earlier, current = self._jobs.revisions[key]
        self._jobs.revisions[key] = (*earlier, replace(current, notify_trusted=True))
        self._jobs.put(replace(job, trusted_notify=notify_of(job.spec)))

    def mark_approved(self, job: Job) -> Job:
        """Record that the job's current revision is approved. That does not make a new ``approval.notify`` trusted."""
        trusted = job.trusted_notify
        # If the change replaces the trusted target, that target loses its trust. Only a person approves such a change.
        named_trusted_before = job.unapproved is not None and job.unapproved.notify == trusted
        if named_trusted_before and notify_of(job.spec) != trusted:
            trusted = ""
        job = replace(job, unapproved=None, approved_revision=0, trusted_notify=self._apply_patterns(job, trusted))
        self._jobs.put(job)
        return job

    def trust_pattern(self, command: TrustApprovalPattern) -> Done | Rejected:
        """Trust a target for all jobs with a name prefix. A command without a target withdraws the prefix."""
        new = TrustedPattern(command.name.removesuffix("*"), command.notify)
        if not new.notify:
            return self._withdraw(command.tenant, new.prefix)
        patterns = tuple(dict.fromkeys((*self.patterns.get(command.tenant, ()), new)))
        if len(patterns) > PATTERNS_MAX:
            most = f"{PATTERNS_MAX} addresses by pattern{self._context.fixed_note}"
            message = f"a tenant can trust at most {most}; withdraw a pattern first"
            return reject(Reason.INVALID_COMMAND, message)
        self.patterns[command.tenant] = patterns

        # Also trust the target in the existing jobs that name it. One page of this size has them all.
        for job in self._jobs.page(command.tenant, new.prefix, after="", limit=len(self._jobs.table)):
            if notify_of(job.spec) == new.notify:
                self.trust_notify(job)
        return Done(revision=self._context.revision)

    def _withdraw(self, tenant: str, prefix: str) -> Done | Rejected:
        """Remove a prefix's patterns. Its jobs stop trusting their targets, unless another pattern covers them."""
        patterns = self.patterns.get(tenant, ())
        targets = [each.notify for each in patterns if each.prefix == prefix]
        if not targets:
            names = sorted(dict.fromkeys(f"{each.prefix}*" for each in patterns))
            known = ", ".join(names[:10]) or "none"
            message = f"no address is trusted for the pattern {prefix}*; trusted patterns: {known}"
            return reject(Reason.APPROVAL_TARGET_MISMATCH, message, job=f"{prefix}*")

        self.patterns[tenant] = tuple(each for each in patterns if each.prefix != prefix)
        for job in self._jobs.page(tenant, prefix, after="", limit=len(self._jobs.table)):
            self._distrust(job, targets)
        return Done(revision=self._context.revision)

    def _distrust(self, job: Job, targets: list[str]) -> None:
        """End a job's trust in the targets of a withdrawn pattern."""
        key = (job.tenant, job.name)
        # A rollback must not bring the trust back.
        self._jobs.revisions[key] = tuple(
            replace(each, notify_trusted=False) if notify_of(each.spec) in targets else each
            for each in self._jobs.revisions[key]
        )
        if job.trusted_notify in targets and not self._is_covered(job, job.trusted_notify):
            # The job loses its trusted target, but a remaining pattern may cover the target that it names now.
            self._jobs.put(replace(job, trusted_notify=self._apply_patterns(job, trusted="")))

    def _apply_patterns(self, job: Job, trusted: str) -> str:
        """Return the job's trusted target. ``trusted`` is its trusted target so far, or "" if it has none.

        The job's current ``approval.notify`` replaces ``trusted`` if a trusted pattern covers it.
        """
        is_chosen_for_this_job = bool(trusted) and not self._is_covered(job, trusted)
        if is_chosen_for_this_job:
            return trusted  # An operator's choice for a single job takes precedence over patterns.
        notify = notify_of(job.spec)
        return notify if self._is_covered(job, notify) else trusted

    def _is_covered(self, job: Job, notify: str) -> bool:
        """Return whether an operator has trusted the target for a pattern that matches the job's name."""
        patterns = self.patterns.get(job.tenant, ())
        return any(each.notify == notify and job.name.startswith(each.prefix) for each in patterns)


def _decision_time_min_ms(job: Job, before: Job | None, *, by_operator: bool) -> int:
    """Return the least time for decisions about budgets after a change of the job, or 0 if there is no minimum."""
    if before is None or within_ms_of(job.spec) == within_ms_of(before.spec):
        return job.within_floor_ms
    if by_operator:
        return 0
    # An agent must not shorten the time, so the time from before the first change by an agent stays as a minimum.
    return job.within_floor_ms or within_ms_of(before.spec)
