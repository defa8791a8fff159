"""Facts about an occurrence that the story and the CLI both need. Loading this module does not load protobuf."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING

from sidecar.core.jobs import reasons
from sidecar.text import display

if TYPE_CHECKING:
    from tenure.v1.job_pb2 import Job, Occurrence, Progress, ProgressEntry
    from tenure.v1.story_pb2 import Story

# As in core/jobs/runs/crashes.py, which would take the CLI too long to load.
_LOSSES_MIN = 2
_SOON_MS = 65_000


def is_resolved(occurrence: Occurrence) -> bool:
    """Return whether an operator has given the occurrence its outcome."""
    return reasons.parse(occurrence.reason).why is reasons.Why.RESOLVED


def is_held_for_group(occurrence: Occurrence) -> bool:
    """Return whether the occurrence has a known outcome, and is held only so that its group does not overtake it."""
    return occurrence.held and display.enum(occurrence, "state") != "unknown"


def describe_hold(occurrence: Occurrence) -> str:
    outcome = f"{display.enum(occurrence, 'state')} and " if is_held_for_group(occurrence) else ""
    return f"{outcome}held for review"


def count_not_done(occurrence: Occurrence) -> int:
    """Return how many effects a success has left undone."""
    # The count is parsed from the end of the reason. In these cases, the reason can end with a user's text instead.
    if is_resolved(occurrence) or display.enum(occurrence, "state") != "succeeded":
        return 0
    _, count = reasons.split_not_done(occurrence.reason)
    return count


def keeps_losing_replicas(occurrence: Occurrence, story: Story) -> bool:
    """Return whether the latest attempts have each soon lost their replica, and no run has lasted longer since."""
    if occurrence.run_id and any(each.open and each.duration_ms > _SOON_MS for each in story.periods):
        return False
    started = {step.run_id: step.cluster_ms for step in occurrence.steps if step.what == "assigned"}
    ends = [step for step in occurrence.steps if step.what in ("run_ended", "ended")][-_LOSSES_MIN:]
    lost = [step for step in ends if step.cause == reasons.EndCause.LOST and step.run_id in started]
    return sum(step.cluster_ms <= started[step.run_id] + _SOON_MS for step in lost) == _LOSSES_MIN


def count_doubts(progress: Progress) -> int:
    """Return how many effects are in doubt. The API also counts a hold of the whole path, which is no effect."""
    return progress.effects_in_doubt - progress.path_holds


def is_only_path_held(progress: Progress) -> bool:
    """Return whether the only open question is a handler that left its recorded path, with no effect in doubt."""
    return progress.path_holds > 0 and not count_doubts(progress)


def is_held_turn(key: str) -> bool:
    """Return whether a record's key names a model call of an agent loop that is held because its answer was lost."""
    return re.search(r"-turn-[0-9a-f]+-lost$", key) is not None


def list_doubts(occurrence: Occurrence) -> list[ProgressEntry]:
    return [entry for entry in occurrence.progress.entries if display.enum(entry, "state") == "in doubt"]


def function_of(entry: ProgressEntry) -> str:
    """Return the name of an effect's function, or "" if it has none and is listed under its key."""
    return "" if entry.name == entry.key else entry.name


def is_at_most_once(job: Job) -> bool:
    return display.enum(job.spec, "delivery") == "at most once"


def repeats_at_most_once(occurrence: Occurrence, job: Job) -> bool:
    """Return whether a retry may start an at-most-once handler for the second time."""
    return is_at_most_once(job) and occurrence.may_have_started
