"""Adds to the notifications of one message what a person should do about them. It is read when the message is sent."""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence

from msgspec.structs import replace
from tenure.v1.story_pb2 import CAUSE_LEFT_PATH, GetStoryResponse

from sidecar.core.extensions.notifications import notifications as kinds
from sidecar.core.extensions.notifications.notifications import Notification
from sidecar.core.jobs.occurrence_rows import ENDED, Occurrence, OccurrenceState
from sidecar.core.machine import Machine
from sidecar.services.translate.unconfirmed_costs import Settlement, find_blocking
from sidecar.story.path_holds import OF_ONE_CALL
from sidecar.story.tracebacks import name_error
from sidecar.text import display

# A story reads all calls of its occurrence, on the leader's thread. A larger message gets no advice.
STORIES_MAX = 20


def diagnose(
    machine: Machine, tell: Callable[[Occurrence], GetStoryResponse], rows: Sequence[Notification]
) -> list[Notification]:
    """Return the rows with advice and unconfirmed costs added to their facts. ``tell`` reads an occurrence's story."""
    diagnosed = []
    for row in rows:
        facts = json.loads(row.facts or b"{}")
        occurrence = _find_occurrence(machine, row)
        # An approval request needs no advice, because its message already says how to decide.
        if occurrence is not None and not row.approval and len(rows) <= STORIES_MAX:
            response = tell(occurrence)
            facts["diagnosis"] = _summarize(response)
            facts["named_error"] = name_error(response.story.failed_call)  # It replaces the error's text.
        if row.what == kinds.NEEDS_REVIEW and any(stopped := machine.count_stopped(row.tenant, row.job)):
            facts["stopped_groups"], facts["waiting_behind_holds"] = stopped
        found = _find_unconfirmed(machine, row, occurrence)
        if found and found.causes:
            facts["unconfirmed"] = {"tenant": found.tenant, "causes": dict(found.causes)}
        diagnosed.append(replace(row, facts=json.dumps(facts).encode()) if facts else row)
    return diagnosed


def _summarize(told: GetStoryResponse) -> dict[str, object]:
    story = told.story
    progress = told.occurrence.progress
    is_call_hold = story.cause == CAUSE_LEFT_PATH and progress.hold_cause in OF_ONE_CALL
    cause = display.enum(progress, "hold_cause") if is_call_hold else display.enum(story, "cause")
    answers = [action for question in story.questions for action in question.actions]
    return {
        "cause": cause.replace(" ", "_"),
        "advice": story.advice,
        "actions": list(dict.fromkeys(each.label for each in (*answers, *story.actions) if not each.blocked)),
    }


def _find_occurrence(machine: Machine, row: Notification) -> Occurrence | None:
    """Return the occurrence that a notification is about, or None if there is none or its state has changed."""
    if not row.job or row.is_ending or row.what == kinds.LATE:
        return None
    found = list(machine.occurrences_at(row.tenant, row.job, row.due_ms))
    # If the notification merges several events, its sequence and its due time belong to different occurrences.
    if row.times == 1:
        found = [each for each in found if (each.sequence, each.attempt) == (row.sequence, row.attempt)]
    if row.what == kinds.NEEDS_REVIEW:
        found = [each for each in found if each.held]
    elif row.what in (kinds.FAILED, kinds.MISSED):
        found = [each for each in found if each.state in ENDED]
    elif row.what == kinds.HELD:
        # If the whole job is blocked, the time is that of the report, which may lie within a range of missed due times.
        found = [each for each in found if each.due_ms == row.due_ms or each.state is not OccurrenceState.MISSED]
    return found[0] if len(found) == 1 else None


def _find_unconfirmed(machine: Machine, row: Notification, occurrence: Occurrence | None) -> Settlement | None:
    """Return the unconfirmed costs that block the notification's occurrence, or that count towards its budget's cap."""
    job = machine.job(row.tenant, row.job)
    if occurrence is not None and job is not None:
        return find_blocking(machine, occurrence, job)
    budget = machine.budgets.table.get((row.tenant, row.budget))
    if budget is None or row.is_ending:
        return None
    for cap in budget.spec.caps:
        account = budget.seen_by("").account(cap)  # without any tenant's overruns
        is_meant = (cap.unit.name.lower(), cap.window.name.lower()) == (row.unit, row.window)
        if is_meant and account.unconfirmed_in(cap.unit):
            return Settlement(budget.tenant, account.causes)
    return None
