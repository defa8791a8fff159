"""The risks of a retry, for the story and for all previews. Loading this module does not load protobuf."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING

from sidecar.core.jobs import reasons
from sidecar.story import facts
from sidecar.text import display

if TYPE_CHECKING:
    from tenure.v1.job_pb2 import BackfilledDueTime, Job, Occurrence, Progress

REPEAT = (
    "The handler starts again from the beginning. Stored steps and completed effects are not repeated, but anything "
    "else that it has already done happens twice."
)
AT_MOST_ONCE = f"This job is at_most_once. {REPEAT}"
FALLBACK = (
    "A call whose error the handler caught may be tried again. If a fallback has already done its work, both happen."
)
CRASHES = "An occurrence that is held for crashing its replicas will crash five more, unless the cause is fixed."
CHANGES_MISSING = (
    "The function does not run again, so a change that it makes to an argument or a loop's state is lost. The handler "
    "continues without that change, and nobody is asked again."
)
# The error with which an answer declines a merge, so that the held call happens (dedup.proto).
SEPARATE_CALLS = "the calls are separate"
AFTER_BACKUP = "may have run after the backup that this cluster was restored from."
RESTORED = (
    "In a retry, each effect that the backup has no record of is in doubt, until you answer that the old cluster "
    "stopped before one of them."
)


def list_warnings(occurrence: Occurrence, job: Job) -> list[str]:
    """Return the ways in which a retry can repeat work."""
    warnings = []
    if facts.repeats_at_most_once(occurrence, job):
        warnings.append(AT_MOST_ONCE)
    if facts.count_not_done(occurrence):
        warnings.append(FALLBACK)
    if occurrence.restored:
        warnings.append(f"It {AFTER_BACKUP} {RESTORED}")
    return warnings


def list_notes(occurrences: Sequence[Occurrence]) -> list[str]:
    """Return the lesser risks, which only a preview shows."""
    has_effects = any(each.progress.effects for each in occurrences)
    has_crashed = any(each.reason == reasons.CRASHED for each in occurrences)
    return loss_lines(occurrences) + ([FALLBACK] if has_effects else []) + ([CRASHES] if has_crashed else [])


def loss_lines(items: Iterable[Occurrence | BackfilledDueTime]) -> list[str]:
    """Return a warning if any of these occurrences lacks step results."""
    lost = [display.one_line(each.lost_steps) for each in items if each.lost_steps]
    if not lost:
        return []
    what = lost[0] if len(lost) == 1 else f"results of {len(lost)} occurrences, such as {lost[0]}"
    return [
        f"Evicted from the full step store, or never stored: {what}.",
        "Those steps run again. If a later effect then changes or is skipped, the occurrence is held for review.",
    ]


def drop_lines(dropped: Progress) -> list[str]:
    """Say what becomes of the effects in a retry from a step."""
    if not dropped.effects:
        return ["No effect followed that step. Earlier effects are not repeated."]
    return [
        "Finished effects stay finished, so a step inside one does not run again.",
        "If the retry skips one of them or changes its arguments, the occurrence is held for review, also with key=.",
        "You can then accept the new path, or give the occurrence up.",
    ]
