"""The question that each cause of a doubt puts to a person, and its answers.

Viewers can read these texts, so they never contain an effect's detail or error.

An entry with ``stands_for`` is a call that was held before it ran, because it may repeat an earlier effect. One with
``whole_path`` asks whether the handler may leave its recorded path, or continue past one call (path_holds.py).
"""

from __future__ import annotations

from typing import NamedTuple

from tenure.v1 import job_pb2, story_pb2
from tenure.v1.dedup_pb2 import RESOLUTION_COMPLETED, RESOLUTION_FAILED, RESOLUTION_RETRY, ResolveRecordRequest
from tenure.v1.job_pb2 import DoubtCause, Occurrence, ProgressEntry
from tenure.v1.story_pb2 import Action, Question

from sidecar.story import actions, cautions, facts, path_holds, periods

_HAPPENED = Action(
    name="happened",
    label="It happened",
    brief_text="It happened (the handler gets None, unless you add --result JSON; changes to state are lost)",
    text="Choose this if the call took effect. It is not repeated. Without a result, the handler receives None, and a "
    f"model learns that its tool succeeded. {cautions.CHANGES_MISSING} If it needs the change, give the occurrence "
    "up first.",
    takes_result=True,
    resolve_record=ResolveRecordRequest(resolution=RESOLUTION_COMPLETED, reason="checked: it happened"),
)
_NOT_HAPPENED = Action(
    name="not_happened",
    label="It did not happen",
    brief_text="It did not happen, so run it again",
    text="Choose this if the call had no effect. The next attempt performs it, so a wrong answer repeats it.",
    resolve_record=ResolveRecordRequest(resolution=RESOLUTION_RETRY, reason="checked: it did not happen"),
)
_FAILED = Action(
    name="failed",
    label="Do not try again",
    brief_text="Do not try again (the handler gets an error)",
    text="If it would only fail again, or a fallback has replaced it, it is left undone. Its caller gets an error.",
    resolve_record=ResolveRecordRequest(resolution=RESOLUTION_FAILED, reason="checked: it must not be tried again"),
)
_STOPPED_BEFORE = Action(
    name="stopped_before",
    label="The old cluster stopped before it",
    text="If neither it nor any remaining effect of its occurrence happened, they run without new questions. Any that "
    "did happen is repeated, so check parallel work too.",
    resolve_record=ResolveRecordRequest(
        resolution=RESOLUTION_RETRY, stopped_before=True, reason="checked: the old cluster stopped before it"
    ),
)
_SAME_WORK = Action(
    name="happened",
    label="Same work",
    brief_text="Same work, so skip the new call",
    text="If the earlier call did this work, skip the new call, with any change that only it would make to a loop's "
    "state, and use the earlier result.",
    resolve_record=ResolveRecordRequest(
        resolution=RESOLUTION_COMPLETED, reason="checked: the earlier call did this work"
    ),
)
_NEW_WORK = Action(
    name="not_happened",
    label="New work",
    brief_text="New work, so run it too",
    text="If it is new work, run only this call. The next new call is held too, unless the earlier ones are reached.",
    resolve_record=ResolveRecordRequest(resolution=RESOLUTION_RETRY, reason="checked: it is new work"),
)
_ASK_MODEL = Action(
    name="not_happened",
    label="Ask the model",
    text="Ask the model, and hold its next new effect for review.",
    resolve_record=_NEW_WORK.resolve_record,
)
_NEW_PATH = Action(
    name="new_path",
    label="New path",
    text="If the earlier calls are obsolete, run this and all later calls. Any that is an earlier one in another form "
    "is repeated.",
    resolve_record=ResolveRecordRequest(
        resolution=RESOLUTION_RETRY, new_path=True, reason="checked: the earlier calls are obsolete"
    ),
)
_ACCEPT_PATH = Action(
    name="new_path",
    label="Accept the new path",
    text="If the effects that have happened are right, they stay as they are. All new calls run, even one that is an "
    "earlier effect in another form.",
    resolve_record=ResolveRecordRequest(
        resolution=RESOLUTION_RETRY, new_path=True, reason="checked: the earlier effects are still right"
    ),
)
_MERGE = Action(
    name="merge",
    label="Merge the calls into one",
    text="Merge the calls into one. The effect does not happen again, and this and any further identical call return "
    "its result.",
    resolve_record=ResolveRecordRequest(resolution=RESOLUTION_RETRY, new_path=True, reason="checked: once is right"),
)
_CALL_AGAIN = Action(
    name="call_again",
    label="Make this call too",
    text="Make this call too. The effect happens ONCE MORE, with its own record. A further identical call is held "
    "again, and so is this one on a client of 0.10.0 or older.",
    resolve_record=ResolveRecordRequest(
        resolution=RESOLUTION_FAILED, error=cautions.SEPARATE_CALLS, reason="checked: it should happen again"
    ),
)
_WITHOUT_CHANGE = Action(
    name="without_change",
    label="Continue without the change",
    text="Continue WITHOUT the change that the hold names. The call does not run again, so a field that it has set "
    "keeps its earlier value, which may be None. If the change is a new prompt, the recorded turns ignore it.",
    resolve_record=ResolveRecordRequest(
        resolution=RESOLUTION_RETRY, new_path=True, reason="checked: the change is not needed"
    ),
)
_STORED_OUTCOME = Action(
    name="stored_outcome",
    label="Accept the stored outcome",
    text="Accept the stored outcome if both are the same work. A finished call does NOT run with the new inputs. "
    "One whose last try has an unknown outcome is looked up, or repeated WITH them under the same idempotency key.",
    resolve_record=ResolveRecordRequest(
        resolution=RESOLUTION_RETRY, new_path=True, reason="checked: it is the same work"
    ),
)
_ADD_RESULT = Action(
    kind=story_pb2.NEXT_ACTION_ADD_RESULT,
    name="add_result",
    label="Add the result",
    text=f"If the handler needs the result, add it before you retry. {cautions.CHANGES_MISSING}",
    takes_result=True,
    resolve_record=_HAPPENED.resolve_record,
)
_OUTCOMES = (_HAPPENED, _NOT_HAPPENED, _FAILED)
_ONLY_READS = (
    "For the job's author: a function that changes nothing can be marked with @tenure.step (step() in TypeScript), "
    "and is then never held."
)
_KILLED_IN_DEPLOY = (
    "If a deploy killed the agent, give it longer to stop, or set its finish_timeout (finishTimeout in TypeScript) "
    "below the platform's grace period. A short one also hands over short runs, which rolls back any transaction "
    "around their effects."
)


class _Doubt(NamedTuple):
    """The words for one cause. The function's name replaces the braces in ``question`` and ``notes``."""

    why: str
    answers: tuple[Action, ...]
    notes: tuple[str, ...] = ()
    heading: str = "in doubt"
    question: str = "Did {} happen?"
    remark: str = ""


_DOUBTS = {
    job_pb2.DOUBT_CAUSE_AGENT_LOST: _Doubt(
        why="its agent was lost or disconnected",
        answers=_OUTCOMES,
        remark=f"{_KILLED_IN_DEPLOY} {_ONLY_READS}",
    ),
    job_pb2.DOUBT_CAUSE_ERROR: _Doubt("it ended without a definite outcome", _OUTCOMES, remark=_ONLY_READS),
    job_pb2.DOUBT_CAUSE_RESTORED: _Doubt(
        why="it may have happened after the restored backup",
        notes=("Each later effect of the occurrence is held too, until you answer where the old cluster stopped.",),
        answers=(_HAPPENED, _STOPPED_BEFORE, _NOT_HAPPENED, _FAILED),
    ),
    job_pb2.DOUBT_CAUSE_CHANGED_CALL: _Doubt(
        why="it may be an earlier call in another form",
        heading="new call",
        question="Is {} the same work as the earlier call?",
        notes=(
            "The new call has not started, because its attempt did not reach the earlier call.",
            "Calls of an effect with a key are not held for their wording. A call for another item is new work.",
            "If a tool has changed a row that identifies its agent loop, pass the row's ID as key= to the adapter.",
            "An answer covers only these arguments. If they change in every attempt, compute them in a step first.",
        ),
        answers=(_SAME_WORK, _NEW_WORK, _NEW_PATH),
    ),
    job_pb2.DOUBT_CAUSE_HELD_TURN: _Doubt(
        why="the model's recorded answer is lost",
        heading="new call",
        question="Ask the model again for {}?",
        notes=("The model has not been asked again, because it may choose the earlier call in another form.",),
        answers=(_ASK_MODEL, _NEW_PATH),
    ),
    job_pb2.DOUBT_CAUSE_LEFT_PATH: _Doubt(
        why="the handler has left its recorded path",
        heading="new path",
        question="Are the effects that have happened still right?",
        notes=("This hold is not about an effect in doubt.",),
        answers=(_ACCEPT_PATH,),
    ),
    job_pb2.DOUBT_CAUSE_IDENTICAL_CALL: _Doubt(
        why="it was called twice with identical arguments",
        heading="repeated",
        question="Should {} happen again?",
        notes=("The earlier call has happened, and this one has not.",),
        answers=(_MERGE, _CALL_AGAIN),
    ),
    job_pb2.DOUBT_CAUSE_UNRESTORED_STATE: _Doubt(
        why="its replay lacks a change",
        heading="replayed",
        question="Can the handler continue without the change at {}?",
        notes=("No answer restores the change. If it is needed, give the occurrence up.",),
        answers=(_WITHOUT_CHANGE,),
    ),
    job_pb2.DOUBT_CAUSE_OTHER_INPUTS: _Doubt(
        why="it has a stored outcome for other inputs",
        heading="changed",
        question="Is the stored outcome of {} right for its new inputs?",
        notes=("If the new inputs are other work, give the occurrence up, and do that work by hand.",),
        answers=(_STORED_OUTCOME,),
        remark="For the job's author: name an input that may differ for the same work in varies=, and add one that "
        "makes it other work to key=.",
    ),
}


def cause_of(entry: ProgressEntry) -> DoubtCause.ValueType:
    """Return the cause of a doubt. Infer it if a newer sidecar reports one that this release does not know."""
    if entry.doubt_cause in _DOUBTS:
        return entry.doubt_cause
    if entry.whole_path:
        return job_pb2.DOUBT_CAUSE_LEFT_PATH
    if entry.HasField("stands_for"):
        return job_pb2.DOUBT_CAUSE_HELD_TURN if facts.is_held_turn(entry.key) else job_pb2.DOUBT_CAUSE_CHANGED_CALL
    return job_pb2.DOUBT_CAUSE_ERROR if entry.error else job_pb2.DOUBT_CAUSE_AGENT_LOST


def describe_cause(cause: DoubtCause.ValueType) -> str:
    return _DOUBTS[cause].why


def ask_group(cause: DoubtCause.ValueType, function: str) -> Question:
    """Return the question about any call of ``function`` that is in doubt for this cause."""
    doubt = _DOUBTS[cause]
    name = function or "the effect"
    question = Question(heading=doubt.heading, text=doubt.question.format(name), actions=doubt.answers)
    question.notes.append(f"{doubt.why.capitalize()}.")
    question.notes.extend(note.format(name) for note in doubt.notes)
    question.remark = doubt.remark
    for action in question.actions:
        action.kind = story_pb2.NEXT_ACTION_SETTLE_EFFECT
    return question


def ask(occurrence: Occurrence, entry: ProgressEntry) -> Question:
    """Return the question about one effect in doubt, with answers that are ready to send."""
    question = _address(ask_group(cause_of(entry), facts.function_of(entry)), occurrence, entry)
    # The first notes give the cause. The others say how to avoid the hold, which matters once it has come back.
    has_come_back = any(step.what == "resolved" or step.what in periods.ANSWERS for step in occurrence.steps)
    question.brief_notes.extend(question.notes if has_come_back else question.notes[:2])
    if entry.whole_path and occurrence.held:
        question.actions.append(actions.give_up(occurrence))
    if entry.HasField("stands_for") and occurrence.restored and cause_of(entry) not in path_holds.OF_ONE_CALL:
        warning = f"Warning: the new call {cautions.AFTER_BACKUP}"
        question.notes.append(warning)
        question.brief_notes.append(warning)
    return question


def ask_for_result(occurrence: Occurrence, entry: ProgressEntry) -> Question:
    question = Question(heading="no result", text=f"What did {entry.name} return?", actions=[_ADD_RESULT])
    question.notes.append(f"It is done, and gives the handler {'an error' if entry.error else 'None'}.")
    question.brief_notes.extend(question.notes)
    return _address(question, occurrence, entry)


def _address(question: Question, occurrence: Occurrence, entry: ProgressEntry) -> Question:
    """Point the question and the requests of its answers at this effect's record, and return the question."""
    question.entry.CopyFrom(entry)
    for action in question.actions:
        action.resolve_record.tenant = occurrence.tenant
        action.resolve_record.key = entry.key
        action.resolve_record.attempt = entry.record_attempt
    return question
