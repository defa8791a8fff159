"""Builds the API message for an approval request, with the facts that an approver needs.

The core calls an open approval request a ``question``. ``actions_of`` lists the calls that need approval.
"""

from __future__ import annotations

from tenure.v1 import approval_pb2, job_pb2

from sidecar.core.extensions.approvals.approvals import describe_change
from sidecar.core.extensions.approvals.facts import ApprovalFacts, Requester, format_payload
from sidecar.core.jobs.occurrence_rows import Occurrence, progress_key
from sidecar.core.jobs.waits import ApprovalCause
from sidecar.core.machine import Machine
from sidecar.services.translate.budget_specs import cost_message
from sidecar.text.durations import utc

# A list has hundreds of approvals, so it includes only this much of each.
LISTED_CHARACTERS_MAX = 120
LISTED_CHANGES_MAX = 8
OCCURRENCES_COMPARED_MAX = 200


def approval(machine: Machine, row: Occurrence, *, listed: bool) -> approval_pb2.Approval:
    """Build an approval's message. With ``listed``, shorten long facts and mark what was left out."""
    _, question = row.approval_request()
    job = machine.job(row.tenant, row.job)
    assert job is not None, "a job that is deleted ends its questions"
    complete = machine.approval_facts(row)
    facts = _shorten_facts(complete) if listed else complete
    payload = format_payload(facts.payload)
    shown = _shorten(payload) if listed else payload
    return approval_pb2.Approval(
        approval_id=question.approval,
        tenant=row.tenant,
        job=row.job,
        due_wall_ms=row.due_ms,
        sequence=row.sequence,
        cause=approval_pb2.ApprovalCause.ValueType(question.cause),
        # Rebuild the description. Below feature level 3, the stored text presents the unverified actor as the author.
        explanation=describe_change(job) if question.cause is ApprovalCause.CHANGE else question.text,
        asked_wall_ms=question.wall_ms,
        # ``start_by_ms`` is a cluster time, so convert it to wall time.
        deadline_wall_ms=machine.stamp.wall_ms + row.start_by_ms - machine.stamp.cluster_ms,
        otherwise=job_pb2.Decision.ValueType(question.otherwise),
        estimate=cost_message(facts.estimate),
        job_revision=job.revision,
        owner=job.spec.owner,
        runbook_url=job.spec.runbook_url,
        description=job.spec.description,
        warnings=facts.warnings if listed else [*facts.warnings, *_warn_of_twin(machine, row)],
        triggered_by=approval_pb2.Requester(**facts.triggered_by._asdict()) if facts.triggered_by else None,
        payload_text=shown,
        payload_size_bytes=len(facts.payload),
        payload_differs=facts.payload_differs,
        approved_revision=facts.approved_revision,
        changed_by=[approval_pb2.Requester(**each._asdict()) for each in facts.changed_by],
        revisions_omitted=facts.revisions_omitted,
        changes=[approval_pb2.FieldChange(**each._asdict()) for each in facts.changes],
        changes_omitted=len(complete.changes) - len(facts.changes),
        function=facts.function,
        arguments=facts.arguments,
        shortened=facts != complete or shown != payload,
    )


def _warn_of_twin(machine: Machine, row: Occurrence) -> list[str]:
    """Return a warning if an overlapping occurrence has an open or approved request for the same effect as ``row``."""
    own = next((each for each in machine.actions_of(row) if each.question == row.question), None)
    if own is None or not own.effect or own.job_scope:  # With job scope, the effect happens only once anyway.
        return []
    # An effect's key starts with its occurrence's key. The rest is the same in every occurrence.
    suffix = own.effect.removeprefix(machine.idempotency_key(row))
    for listed in machine.list_newest(row.tenant, row.job, OCCURRENCES_COMPARED_MAX):
        ended_before_this_one = 0 < listed.ended_ms < row.created_ms
        if (
            progress_key(listed) == progress_key(row)
            or ended_before_this_one
            or not (other := machine.get_whole(listed))
        ):
            continue
        effect = machine.idempotency_key(other) + suffix
        twins = (each for each in machine.actions_of(other) if each.effect == effect)
        if any(each.question or each.approved for each in twins):
            return [
                f"The occurrence due {utc(other.due_ms)} has asked for the same effect. If both are approved, it "
                'happens twice. With key= and scope="job", it happens once.'
            ]
    return []


def _shorten_facts(facts: ApprovalFacts) -> ApprovalFacts:
    """Shorten the facts for a list: cut long texts, keep the first changes, and the first and last author."""
    authors = facts.changed_by
    first_and_last = (authors[0], authors[-1]) if len(authors) > 2 else authors
    return facts._replace(
        triggered_by=_shorten_reason(facts.triggered_by) if facts.triggered_by else None,
        arguments=_shorten(facts.arguments),
        changed_by=tuple(map(_shorten_reason, first_and_last)),
        revisions_omitted=facts.revisions_omitted + len(facts.changed_by) - len(first_and_last),
        changes=tuple(
            each._replace(before=_shorten(each.before), after=_shorten(each.after))
            for each in facts.changes[:LISTED_CHANGES_MAX]
        ),
    )


def _shorten_reason(requester: Requester) -> Requester:
    return requester._replace(reason=_shorten(requester.reason))


def _shorten(text: str) -> str:
    more = len(text) - LISTED_CHARACTERS_MAX
    return f"{text[:LISTED_CHARACTERS_MAX]}… ({more:,} more characters)" if more > 0 else text
