"""Classifies effects in doubt, so that those with the same question can be listed and settled together."""

from __future__ import annotations

from typing import NamedTuple

from tenure.v1 import job_pb2

from sidecar.core.coordination.record_rows import Record, RecordState
from sidecar.core.jobs.runs.progress import UNRECORDED
from sidecar.story import path_holds
from sidecar.story.facts import is_held_turn


class DoubtKind(NamedTuple):
    function: str
    cause: job_pb2.DoubtCause.ValueType


def kind_of(record: Record) -> DoubtKind:
    return DoubtKind("" if record.effect is None else record.effect.name, cause_of(record))


def cause_of(record: Record) -> job_pb2.DoubtCause.ValueType:
    if record.state is not RecordState.UNKNOWN:
        return job_pb2.DOUBT_CAUSE_UNSPECIFIED
    if record.holds_whole_path:
        return path_holds.cause_of(record.key)
    if is_held_turn(record.key):
        return job_pb2.DOUBT_CAUSE_HELD_TURN
    if record.effect is not None and record.effect.placement.stands_for:
        return job_pb2.DOUBT_CAUSE_CHANGED_CALL
    if record.error == UNRECORDED:
        return job_pb2.DOUBT_CAUSE_RESTORED
    # A record from below feature level 5 lacks ``orphaned``. A lost agent then shows only in the missing error.
    agent_was_lost = record.orphaned or not record.error
    return job_pb2.DOUBT_CAUSE_AGENT_LOST if agent_was_lost else job_pb2.DOUBT_CAUSE_ERROR
