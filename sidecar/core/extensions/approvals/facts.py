"""The facts that an approver needs: who asks, with which payload, and what has changed since the last approval.

The API and the notifications are both built from these facts. They are derived from the state and never stored.

Terms
  * ``job.unapproved`` is the approval policy from before a change that awaits approval, or None without such a change.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from enum import IntEnum
from typing import NamedTuple

import msgspec

from sidecar.core.extensions.approvals.action_rows import Action
from sidecar.core.extensions.approvals.policies import weakenings
from sidecar.core.extensions.budgets.windows import format_utc
from sidecar.core.jobs.jobs import Job, JobRevision
from sidecar.core.jobs.occurrence_rows import Occurrence, Origin
from sidecar.core.jobs.specification import JobSpec, ScheduleKind, notify_of
from sidecar.core.kernel.costs import NOTHING, Cost

# The keys that job files use, where they are not simply the field's name without "_ms".
_FILE_KEYS = {
    "misfire": "misfire_policy",
    "overlap": "overlap_policy",
    "schedule.dst": "schedule.dst_policy",
    "schedule.interval_ms": "schedule.every",
    "schedule.at_ms": "schedule.once",
    "schedule.kind": "schedule.manual",
}
_TIMES = ("at_ms", "anchor_ms", "origin_ms", "start_ms", "end_ms")
_UNITS = (("d", 86_400_000), ("h", 3_600_000), ("m", 60_000), ("s", 1_000), ("ms", 1))


class Requester(NamedTuple):
    """The author of a trigger, a backfill or a change. ``identity`` is empty if none was recorded."""

    identity: str
    unverified_actor: str
    reason: str
    wall_ms: int
    job_revision: int = 0


class FieldChange(NamedTuple):
    field: str
    before: str
    after: str


class ApprovalFacts(NamedTuple):
    triggered_by: Requester | None
    payload: bytes
    payload_differs: bool
    # The revision that ``changes`` starts from. It is 0 if nothing has changed, or if that revision is not known.
    approved_revision: int
    changed_by: tuple[Requester, ...]
    # The number of unapproved revisions that are no longer kept. ``changes`` includes their effect.
    revisions_omitted: int
    changes: tuple[FieldChange, ...]
    warnings: tuple[str, ...]
    estimate: Cost
    # Only for an action.
    function: str = ""
    arguments: str = ""


def collect(row: Occurrence, job: Job, revisions: Sequence[JobRevision], estimate: Cost) -> ApprovalFacts:
    """Gather the facts for an occurrence's approver, with warnings about changes that are easy to overlook."""
    payload = job.spec.payload if row.fixed_payload is None else row.fixed_payload
    changes = []
    unapproved = []
    approved = next((each for each in revisions if each.revision == job.approved_revision), None)
    if job.unapproved is not None:
        unapproved = [each for each in revisions if each.revision > job.approved_revision]
        changes = list(_compare(approved.spec if approved else None, job.spec))

    revisions_omitted = 0
    if approved is not None:
        # A job keeps only some of its revisions, so ``unapproved`` may be incomplete.
        revisions_since_approval = job.revision - approved.revision
        revisions_omitted = revisions_since_approval - len(unapproved)

    triggered_by = None
    if row.origin in (Origin.TRIGGER, Origin.BACKFILL):
        creation = row.steps[0]  # the first entry of the timeline
        triggered_by = Requester(row.triggered_by, creation.actor, creation.reason, row.created_wall_ms)
    return ApprovalFacts(
        triggered_by=triggered_by,
        payload=payload,
        payload_differs=payload != job.spec.payload,
        approved_revision=approved.revision if approved else 0,
        changed_by=tuple(Requester(r.identity, r.actor, r.reason, r.wall_ms, r.revision) for r in unapproved),
        revisions_omitted=revisions_omitted,
        changes=tuple(changes),
        warnings=tuple(_warnings(job, approved, payload)),
        estimate=estimate,
    )


def _warnings(job: Job, approved: JobRevision | None, payload: bytes) -> Iterator[str]:
    """Yield the warnings for an occurrence with ``payload``. ``approved`` is the job's last approved revision."""
    if job.unapproved is not None:
        yield from weakenings(job.unapproved, job.spec.approval)
        if approved is None:
            yield "The last approved revision is not known, so the whole definition is shown as changed."

    notify = notify_of(job.spec)
    has_lost_trusted_target = job.trusted_notify not in ("", notify)
    # If the unapproved change has replaced the trusted target, ``weakenings`` has already warned about that.
    is_listed_as_change = job.unapproved is not None and job.unapproved.notify == job.trusted_notify
    if has_lost_trusted_target and not is_listed_as_change:
        verb = "replaced" if notify else "removed"
        yield f"An agent or code has {verb} the approval.notify that an operator had set."
    if job.spec.payload and payload != job.spec.payload:
        yield "This occurrence has its own payload, which differs from the job's."


def collect_for_action(facts: ApprovalFacts, action: Action) -> ApprovalFacts:
    """Add the call. Leave out the job's changes and the estimate, because the decision covers neither."""
    facts = facts._replace(approved_revision=0, changed_by=(), revisions_omitted=0, changes=(), warnings=())
    return facts._replace(estimate=NOTHING, function=action.function, arguments=action.arguments)


def _compare(before: JobSpec | None, after: JobSpec) -> Iterator[FieldChange]:
    """Yield every field that differs. The approval policy and the payload come first, because lists are cut short."""
    old = dict(_flatten(before)) if before else {}
    new = dict(_flatten(after))
    for name in sorted(old | new, key=lambda name: (not name.startswith(("approval", "payload")), name)):
        if before is None and not new[name]:
            continue  # The whole definition is listed, apart from its empty fields.
        if old.get(name) != new.get(name):
            label = _FILE_KEYS.get(name, name.removesuffix("_ms"))
            yield FieldChange(label, _format(name, old.get(name)), _format(name, new.get(name)))


def _flatten(struct: msgspec.Struct, prefix: str = "") -> Iterator[tuple[str, object]]:
    """Yield the dotted name and the value of each field that is set, including those of nested structs."""
    for name in struct.__struct_fields__:
        value = getattr(struct, name)
        if isinstance(value, msgspec.Struct):
            yield from _flatten(value, f"{prefix}{name}.")
        elif isinstance(value, ScheduleKind):
            # Only a manual schedule has no field of its own, such as ``cron``, that shows its kind.
            if value is ScheduleKind.MANUAL:
                yield prefix + name, True
        elif name in (*_TIMES, "interval_ms", "after_ms", "from_midnight") and value <= 0:
            continue  # not set
        elif value not in (None, "", (), b""):
            yield prefix + name, value


def _format(name: str, value: object) -> str:
    """Format a field's value for an approver. A duration gets the largest unit that divides it."""
    if value is None:
        return "true" if name == "enabled" else ""
    if isinstance(value, bytes):
        return format_payload(value)
    if isinstance(value, IntEnum):
        return value.name.lower()
    if isinstance(value, int) and name.endswith(_TIMES):
        return format_utc(value)
    if isinstance(value, int) and value > 0 and name.endswith("_ms"):
        return next(f"{value // size}{unit}" for unit, size in _UNITS if value % size == 0)
    return value if isinstance(value, str) else msgspec.json.encode(value).decode()


def format_payload(payload: bytes) -> str:
    """Return the whole payload as text. If it is not UTF-8, say so, and escape the bytes that are not ASCII."""
    try:
        return payload.decode()
    except UnicodeDecodeError:
        escaped = repr(payload)[2:-1]  # without the enclosing b'...'
        return f"(binary, {len(payload):,} bytes) {escaped}"
