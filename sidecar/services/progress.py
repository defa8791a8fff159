"""Serves the calls that store and read an occurrence's steps. Also lists its steps and effects for ``explain``."""

from __future__ import annotations

import heapq
from itertools import islice

from google.protobuf.message import Message
from tenure.v1 import job_pb2, lease_pb2

from sidecar.core import commands
from sidecar.core.coordination.record_rows import ProgressKey, Record, RecordState
from sidecar.core.jobs.occurrence_rows import Occurrence
from sidecar.core.jobs.runs.rows import Run
from sidecar.core.jobs.runs.table import run_not_found
from sidecar.core.jobs.steps import LOST_NAMES_MAX, StoredStep
from sidecar.core.kernel import field_bounds
from sidecar.core.machine import Machine
from sidecar.services.calls import fields as check
from sidecar.services.calls import read_ahead
from sidecar.services.calls.caller import Answer, Caller
from sidecar.services.calls.errors import error_from_rejection
from sidecar.services.calls.resource import revision_response
from sidecar.services.diagnoses import doubts
from sidecar.services.machine_resource import MachineResource
from sidecar.text.brief_errors import shorten

ENTRIES_MAX = 1_000
WHOLE_ERRORS_MAX = 20

_EFFECT_STATES = {
    RecordState.IN_PROGRESS: job_pb2.PROGRESS_STATE_RUNNING,
    RecordState.COMPLETED: job_pb2.PROGRESS_STATE_DONE,
    RecordState.FAILED: job_pb2.PROGRESS_STATE_FAILED,
    RecordState.UNKNOWN: job_pb2.PROGRESS_STATE_IN_DOUBT,
    RecordState.RETRYABLE: job_pb2.PROGRESS_STATE_NOT_DONE,
}


class Steps(MachineResource):
    def save_step(self, request: job_pb2.SaveStepRequest, caller: Caller, answer: Answer) -> None:
        command = commands.SaveStep(
            **caller.as_holder(request),
            key=check.key(request.key),
            name=check.text(request.name, "name", field_bounds.INFO_FIELD_BYTES_MAX),
            detail=check.text(request.detail, "detail", field_bounds.NAME_BYTES_MAX),
            result=check.payload(request.result, "result", field_bounds.KEPT_BYTES_MAX),
            not_stored=check.text(request.not_stored, "not_stored", field_bounds.NOT_KEPT_BYTES_MAX),
            duration_ms=check.number(request.duration_ms, "duration_ms", 0, field_bounds.STEP_DURATION_MAX_MS),
            journal_page=check.number(request.journal_page, "journal_page", 0, field_bounds.COUNT_MAX),
        )
        self._change(command, request, caller, answer, revision_response(job_pb2.SaveStepResponse))

    def get_step(self, request: job_pb2.GetStepRequest, caller: Caller, answer: Answer) -> None:
        run_id = check.run_id(request.run_id)
        key = check.key(request.key)
        page_start = check.number(request.page_start, "page_start", 0, field_bounds.COUNT_MAX)

        def produce(info: lease_pb2.ReadInfo) -> Message:
            run = self._machine.run(run_id)
            if run is None or run.tenant != caller.tenant:
                raise error_from_rejection(run_not_found(run_id))
            response = self._find_step(run, key)
            response.read.CopyFrom(info)
            if request.HasField("page_start"):
                journal = self._machine.journal_of(run)
                steps = journal if key in journal else self._machine.steps_of(run)
                following = islice(steps.values(), page_start, page_start + read_ahead.ITEMS_MAX)
                items = (_page_item(each, key) for each in following)
                response.page.extend(read_ahead.fill(items, response.ByteSize()))
                response.step_count = len(steps)
            return response

        self._read(request, caller, answer, produce)

    def _find_step(self, run: Run, key: str) -> job_pb2.GetStepResponse:
        step = self._machine.steps_of(run).get(key) or self._machine.journal_of(run).get(key)
        if step is not None:
            return job_pb2.GetStepResponse(result=step.result, saved_ms=step.ended_ms, position=step.position)
        # Below feature level 3, clients stored a step as a dedup record whose key is the step's key.
        record = self._machine.live_record(run.tenant, key)
        if record is not None and record.state is RecordState.COMPLETED and not record.error:
            return job_pb2.GetStepResponse(result=record.result, saved_ms=record.ended_ms)
        return job_pb2.GetStepResponse()


def _page_item(step: StoredStep, requested_key: str) -> job_pb2.SavedStep:
    result = None if step.key == requested_key else step.result
    return job_pb2.SavedStep(key=step.key, result=result, saved_ms=step.ended_ms, position=step.position)


def count_progress(machine: Machine, row: Occurrence) -> job_pb2.Progress | None:
    """Return the numbers of steps and effects, or None if the occurrence has neither."""
    steps = len(machine.steps_of(row))
    effects, in_doubt = machine.effect_counts(row)
    if not (steps or effects or in_doubt):
        return None
    holds = machine.path_holds(row)
    return job_pb2.Progress(
        steps=steps,
        effects=effects,
        effects_in_doubt=in_doubt,
        path_holds=len(holds),
        hold_cause=doubts.cause_of(holds[0]) if holds else job_pb2.DOUBT_CAUSE_UNSPECIFIED,
    )


def describe_loss(machine: Machine, occurrence: ProgressKey) -> str:
    """Name the step results of an occurrence that were evicted or never stored. Return "" if there are none."""
    if (loss := machine.loss_of(occurrence)) is None:
        return ""
    others = " and others" if len(loss.names) > LOST_NAMES_MAX else ""
    results = "1 step result" if loss.count == 1 else f"{loss.count} step results"
    return f"{results} ({', '.join(loss.names[:LOST_NAMES_MAX])}{others})"


def list_progress(machine: Machine, row: Occurrence, now_ms: int) -> list[job_pb2.ProgressEntry]:
    """Return the steps and effects in the order in which they started."""
    return list_entries(machine, [*machine.steps_of(row).values(), *machine.effects_of(row)], now_ms)


def preview_drop(machine: Machine, row: Occurrence, key: str, now_ms: int) -> job_pb2.Progress:
    """Return the steps that a retry from a step would drop, and the effects that followed that step."""
    first = machine.steps_of(row)[key]
    steps = machine.steps_since(row, first)
    effects = [each for each in machine.effects_of(row) if first.precedes(each) and not each.holds_whole_path]
    entries = list_entries(machine, [*steps, *effects], now_ms)
    return job_pb2.Progress(steps=len(steps), effects=len(effects), entries=entries)


def list_entries(machine: Machine, items: list[StoredStep | Record], now_ms: int) -> list[job_pb2.ProgressEntry]:
    """Convert steps and effects, in starting order. Beyond ENTRIES_MAX, keep those in doubt and then the newest."""
    if len(items) > ENTRIES_MAX:
        items = heapq.nlargest(ENTRIES_MAX, items, key=lambda item: (_is_in_doubt(item), _start(item)))
    items.sort(key=_start)
    entries = [
        _step_entry(item) if isinstance(item, StoredStep) else _effect_entry(item, now_ms, machine.stood_for(item))
        for item in items
    ]
    # The error of an open question ends with its remedy. A thousand whole errors would not fit into a response.
    pairs = zip(entries, items, strict=True)
    questions = ((entry, item) for entry, item in pairs if isinstance(item, Record) and _is_in_doubt(item))
    for entry, record in islice(questions, WHOLE_ERRORS_MAX):
        entry.error = record.error
    return entries


def _is_in_doubt(item: StoredStep | Record) -> bool:
    return isinstance(item, Record) and item.state is RecordState.UNKNOWN


def _start(item: StoredStep | Record) -> tuple[int, str]:
    """Return a sort key: the item's start time, and its key to break ties."""
    started_ms = item.ended_ms - item.duration_ms if isinstance(item, StoredStep) else item.begun_ms
    return started_ms, item.key


def _step_entry(step: StoredStep) -> job_pb2.ProgressEntry:
    return job_pb2.ProgressEntry(
        kind=job_pb2.PROGRESS_KIND_STEP,
        state=job_pb2.PROGRESS_STATE_NOT_STORED if step.not_stored else job_pb2.PROGRESS_STATE_DONE,
        name=step.name,
        detail=step.detail,
        key=step.key,
        started_wall_ms=step.ended_wall_ms - step.duration_ms,
        duration_ms=step.duration_ms,
        error=shorten(step.not_stored),
    )


def _effect_entry(record: Record, now_ms: int, earlier: Record | None = None) -> job_pb2.ProgressEntry:
    """Build an effect's entry. If the effect is held as a possible repeat, ``earlier`` is the one it may repeat."""
    effect = record.effect
    assert effect is not None, f"{record.key} is listed as an effect"
    # ``stopped_ms`` is when the effect came into doubt. If its agent reported the outcome later, it ran beyond that.
    was_reported_late = record.late and not record.resolved
    if effect.stopped_ms and not was_reported_late:
        until_ms = effect.stopped_ms
    elif record.ended_ms:
        until_ms = record.ended_ms
    else:
        until_ms = now_ms
    return job_pb2.ProgressEntry(
        kind=job_pb2.PROGRESS_KIND_EFFECT,
        state=_EFFECT_STATES[record.state],
        name=effect.name or record.key,
        detail=effect.detail,
        key=record.key,
        record_attempt=record.attempt,
        started_wall_ms=effect.begun_wall_ms,
        duration_ms=max(0, until_ms - record.begun_ms),
        error=shorten(record.error),
        lacks_result=record.lacks_result,
        whole_path=record.holds_whole_path,
        doubt_cause=doubts.cause_of(record),
        stands_for=None if earlier is None else _effect_entry(earlier, now_ms),
    )
