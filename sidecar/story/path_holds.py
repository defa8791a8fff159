"""The holds that are stored like an effect in doubt, but are none: those of the whole path, and those of one call."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import NamedTuple

from tenure.v1 import job_pb2
from tenure.v1.story_pb2 import Period


class Words(NamedTuple):
    why: str  # follows "The occurrence is held, because"
    until: str  # follows "until an operator"
    accepted: str
    advice: str


_GIVE_UP = "Otherwise give the occurrence up, and repair its work by hand."
WORDS = {
    job_pb2.DOUBT_CAUSE_LEFT_PATH: Words(
        why="it cannot follow its recorded path",
        until="accepts the new path or gives it up",
        accepted="the new path is accepted",
        advice=f"If the effects that have happened are still right, accept the new path. {_GIVE_UP}",
    ),
    job_pb2.DOUBT_CAUSE_IDENTICAL_CALL: Words(
        why="it called an effect twice with identical arguments",
        until="merges the calls, allows the second or gives it up",
        accepted="the calls are merged or the second is allowed",
        advice="If the effect should not happen again, merge the calls. If it should, make this call too.",
    ),
    job_pb2.DOUBT_CAUSE_UNRESTORED_STATE: Words(
        why="its replay lacks a change",
        until="lets it continue without that change or gives it up",
        accepted="the loss of the change is accepted",
        advice=f"Continue only if the remaining work does not need that change. {_GIVE_UP}",
    ),
    job_pb2.DOUBT_CAUSE_OTHER_INPUTS: Words(
        why="a call has a stored outcome for other inputs",
        until="accepts that outcome or gives it up",
        accepted="the stored outcome is accepted",
        advice=f"If the call is the same work as before, accept its stored outcome. {_GIVE_UP}",
    ),
}
_CAUSES = {
    "merge": job_pb2.DOUBT_CAUSE_IDENTICAL_CALL,
    "state": job_pb2.DOUBT_CAUSE_UNRESTORED_STATE,
    "inputs-state": job_pb2.DOUBT_CAUSE_OTHER_INPUTS,
}
OF_ONE_CALL = frozenset(_CAUSES.values())
# A hold for other inputs also ends like one for state, so that older clients take it for a hold of one call.
_CALL_KEY = re.compile(r"-(merge|state|inputs-state)-(\d+)\Z")
_ACCEPTANCES = ("answered_new_path", "answered_new_work", "answered_same_work")


def cause_of(key: str) -> job_pb2.DoubtCause.ValueType:
    """Return what a record with ``whole_path`` asks. The end of its key states that (dedup.proto)."""
    found = _CALL_KEY.search(key)
    return _CAUSES[found[1]] if found else job_pb2.DOUBT_CAUSE_LEFT_PATH


def words_for(progress: job_pb2.Progress) -> Words:
    """Return the words for an occurrence's open hold."""
    return WORDS.get(progress.hold_cause, WORDS[job_pb2.DOUBT_CAUSE_LEFT_PATH])


def rename_answers(occurrence: job_pb2.Occurrence) -> list[job_pb2.OccurrenceStep]:
    """Return the timeline, with an entry of its own for each accepted hold of one call. The core knows only paths."""
    attempts = {step.run_id: step.attempt for step in occurrence.steps if step.run_id}
    kinds = {}
    for entry in occurrence.progress.entries:
        if entry.whole_path and (found := _CALL_KEY.search(entry.key)):
            kinds[attempts.get(f"r{found[2]}"), entry.name] = found[1].removesuffix("-state")
    steps = list(job_pb2.Occurrence(steps=occurrence.steps).steps)
    for step in steps:
        kind = kinds.get((step.attempt, step.cause))
        if kind and step.what in _ACCEPTANCES:
            step.what = f"answered_{kind}"
        elif kind == "merge" and step.what == "answered_failed":
            step.what = "answered_no_merge"
    return steps


def mark_attempts(attempts: Sequence[Period], entries: Sequence[job_pb2.ProgressEntry]) -> None:
    """Show an attempt as held, not as failed, if it stopped for such a hold."""
    for hold in (each for each in entries if each.whole_path):
        # The hold belongs to the last attempt that started before it.
        attempt = next((each for each in reversed(attempts) if each.started_wall_ms <= hold.started_wall_ms), None)
        if attempt is None or attempt.open:
            continue
        attempt.text = attempt.brief_text = f"Held, because {WORDS[cause_of(hold.key)].why}"
        attempt.failed = attempt.replica_left = False
        # While the question is open, show the call that ended the attempt as held, not as failed.
        if hold.state == job_pb2.PROGRESS_STATE_IN_DOUBT:
            for call in (each for each in attempt.calls if each.fatal):
                call.state = job_pb2.CALL_STATE_HELD
