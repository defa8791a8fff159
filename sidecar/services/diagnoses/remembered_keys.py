"""Describes what a trigger's key still shows of its work, which may have left the history."""

from __future__ import annotations

from tenure.v1 import job_pb2

from sidecar.core.coordination.record_rows import Record, TriggerEnd
from sidecar.core.jobs import reasons
from sidecar.core.jobs.occurrence_rows import OccurrenceKey, OccurrenceState
from sidecar.core.jobs.reasons import Why
from sidecar.core.machine import Machine
from sidecar.services.diagnoses.doubtful_successes import NOTICE_WORDS
from sidecar.text.display import pluralize
from sidecar.text.durations import utc
from sidecar.text.reasons import in_words

_NOT_RECORDED = "end unknown (it left the history before the upgrade to 0.7.0 was finished)"


def describe_key(machine: Machine, record: Record) -> job_pb2.RememberedKey:
    assert record.triggered is not None, f"{record.key} is no trigger's key"
    tenant, job, due_ms, sequence = record.triggered
    found = job_pb2.RememberedKey(tenant=tenant, job=job, due_wall_ms=due_ms, sequence=sequence)
    if row := machine.occurrence(*record.triggered):
        found.in_history = True
        found.state = job_pb2.OccurrenceState.ValueType(row.state)
        found.ended_wall_ms = row.ended_wall_ms
    elif end := record.trigger_end:
        found.state = job_pb2.OccurrenceState.ValueType(end.state)
        found.ended_wall_ms = end.wall_ms
        found.reason = end.why
        found.effects_not_done = end.effects_not_done
        found.notices.extend(map(job_pb2.CallNotice.ValueType, end.notices))
        found.outcome = _describe_end(end)
    else:
        found.outcome = _NOT_RECORDED
    return found


def describe_removed(machine: Machine, key: OccurrenceKey) -> job_pb2.Occurrence:
    """Return the message of an occurrence that is not in the history. It has no state, because it has no result."""
    tenant, job, due_ms, sequence = key
    message = job_pb2.Occurrence(tenant=tenant, job=job, due_wall_ms=due_ms, sequence=sequence)
    if record := machine.trigger_key_of(key):
        message.remembered.CopyFrom(describe_key(machine, record))
        message.reason = message.remembered.outcome
        message.ended_wall_ms = message.remembered.ended_wall_ms
    return message


def explain_removed(key: job_pb2.RememberedKey) -> str:
    if not key.state:
        return "it is no longer in the history, so its outcome and result are no longer kept"
    ended = f"it ended at {utc(key.ended_wall_ms)}: {key.outcome}"
    return f"{ended}. It has left the history, so its result or error is no longer kept"


def _describe_end(end: TriggerEnd) -> str:
    state = "outcome unknown" if end.state == OccurrenceState.UNKNOWN else OccurrenceState(end.state).name.lower()
    doubts = [NOTICE_WORDS[each] for each in end.notices]
    if end.effects_not_done:
        doubts.insert(0, f"{pluralize(end.effects_not_done, 'effect')} not known to be done")
    text = f"{state} with {' and '.join(doubts)}" if doubts else state
    why = reasons.parse(end.why).why
    if why in (None, Why.EFFECTS_NOT_DONE):
        return text
    return f"{text} ({'resolved by an operator' if why is Why.RESOLVED else in_words(end.why)})"
