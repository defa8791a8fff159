"""Reads from the sentences of released sidecars what newer ones send in a field.

A pattern applies only if that field is absent, so it never meets today's wording.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING

from sidecar.core.jobs.reasons import ADVICE
from sidecar.text import display

if TYPE_CHECKING:
    from tenure.v1.election_pb2 import Election, SickReplica
    from tenure.v1.job_pb2 import DueTime, ExplainOccurrenceResponse, Occurrence
    from tenure.v1.story_pb2 import Period, Story

_SESSION = r" \(session [\w-]+\)"
_REPLICA_LEFT = (
    "Its replica was lost",
    "Its replica shut down",
    "Handed over, because its replica was stopping (not counted)",
)
_ANSWERS_BY_LABEL = {
    "It happened": "It happened (the handler gets None, unless you add --result JSON; changes to state are lost)",
    "It did not happen": "It did not happen, so run it again",
    "Do not try again": "Do not try again (the handler gets an error)",
    "Same work": "Same work, so skip the new call",
    "New work": "New work, so run it too",
}


def brief_explanation(response: ExplainOccurrenceResponse) -> str:
    if response.HasField("brief_explanation"):
        return response.brief_explanation
    return _without_repeats(response.explanation)


def _without_repeats(explanation: str) -> str:
    """Remove from an occurrence's explanation what its state, its error and its attempts show. Other text stays."""
    error = r""" with (?:'(?:[^'\\]|\\.)*'|"(?:[^"\\]|\\.)*"|an error)"""
    for repeat in (
        f"; the last attempt ended{error}",
        f"(?:(?<= ended)|(?<= deferred it)){error}",
        r"; it (is held for review|waits) until (every \w+ is settled|an operator resolves it)",
        r"; it stays queued, and is held for review if it has not started in \d+ d( \d+ h)?",
        r", \d+ [a-z ]+ \(not counted\)",
        r"; 0 of \d+ attempts are used up",
        r"^(succeeded|failed|cancelled|skipped|missed|held( for review)?|it waits for the budget)([:;.] |$)",
        r"^an effect is in doubt([;.] |$)",
    ):
        explanation = re.sub(repeat, "", explanation)
    return explanation


def add_brief_forms(story: Story) -> Story:
    """Fill in the fields that a summary needs, unless the story has them. Return the story."""
    if story.HasField("brief_advice"):
        return story
    story.brief_advice = re.sub(r"(?<=not repeated\.) .*, retry from that step\.$", "", story.advice)
    story.brief_explanation = _without_repeats(story.explanation)
    for period in story.periods:
        _complete_period(period)
    has_come_back = any(each.text.startswith("Settled") for each in story.periods)
    for question in story.questions:
        question.brief_notes.extend(
            each for at, each in enumerate(question.notes) if at < 2 or has_come_back or each.startswith("Warning")
        )
        for action in question.actions:
            action.brief_text = _ANSWERS_BY_LABEL.get(action.label, "")
    return story


def _complete_period(period: Period) -> None:
    text = period.text
    if display.enum(period, "kind") == "event":
        is_from_program = text.endswith(": triggered by a program")
        period.routine = is_from_program or text.startswith(("Due by its schedule", "Checkpoint saved"))
    elif ": " in text:
        period.brief_text = text.partition(": ")[0]
    period.replica_left = text in _REPLICA_LEFT


def election_cause(election: Election) -> str:
    return election.cause or election.explanation.partition("; if it is no longer needed, run `")[0]


def brief_election_cause(election: Election) -> str:
    if election.brief_cause:
        return election.brief_cause
    cause = re.sub(_SESSION, "", election_cause(election)).partition("; another term")[0]
    return cause.replace("it has no", "there is no", 1)


def brief_sickness(sick: SickReplica) -> str:
    pid = f" (pid {sick.replica.pid})" if sick.replica.pid else ""
    return sick.brief_explanation or re.sub(_SESSION, pid, sick.explanation)


def is_moved_from_gap(due: DueTime) -> bool:
    return due.moved_from_gap if due.HasField("moved_from_gap") else "in the gap" in due.clock_change


def is_capped_by_unconfirmed(occurrence: Occurrence) -> bool:
    """A sidecar before 0.5.0 blames an unconfirmed cost only by advising to settle it."""
    if occurrence.HasField("capped_by_unconfirmed"):
        return occurrence.capped_by_unconfirmed
    return ADVICE in occurrence.error


def list_host_warnings(warnings: tuple[str, ...], start: int | None) -> tuple[str, ...]:
    """Return the warnings of a health report that are about disks and clocks. A newer node states their ``start``."""
    if start is not None:
        return warnings[start:]
    subjects = ("a write to the disk of ", "the clock of ")
    return tuple(each for each in warnings if each.startswith(subjects))
