"""Serves the reports of runs about their calls, and the story of an occurrence with its stored values."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from google.protobuf.message import Message
from msgspec.structs import asdict, replace
from tenure.v1 import job_pb2, lease_pb2, story_pb2

from sidecar.core import commands
from sidecar.core.jobs.holds import occurrence_not_found
from sidecar.core.jobs.jobs import Job
from sidecar.core.jobs.occurrence_rows import ENDED, WAITING, Occurrence, OccurrenceState, Origin
from sidecar.core.jobs.reasons import SWITCHED, WaitCause
from sidecar.core.kernel import field_bounds
from sidecar.services.calls import fields as check
from sidecar.services.calls.access.secret_text import mark_stored
from sidecar.services.calls.caller import Answer, Caller
from sidecar.services.calls.errors import error_from_rejection
from sidecar.services.calls.resource import revision_response
from sidecar.services.diagnoses import doubtful_successes
from sidecar.services.diagnoses.explain import Explainer
from sidecar.services.diagnoses.later_effects import find_later_effects
from sidecar.services.machine_resource import MachineResource
from sidecar.services.progress import list_progress
from sidecar.services.runtime import Runtime
from sidecar.services.translate import unconfirmed_costs
from sidecar.services.translate.excerpts import excerpt_of
from sidecar.services.translate.job_views import Views
from sidecar.services.translate.reported_calls import read_calls, write_call
from sidecar.story import effect_lists, facts
from sidecar.story.actions import supports_retry
from sidecar.story.calls import SettledDoubt
from sidecar.story.causes import Obstacle
from sidecar.story.periods import capitalize
from sidecar.story.story import build_story
from sidecar.text.durations import utc
from sidecar.text.frozen.stored import without_advice
from sidecar.text.short_keys import hide_key


class Stories(MachineResource):
    def _set_up(self) -> None:
        self._reader = StoryReader(self._runtime)

    def report_calls(self, request: job_pb2.ReportCallsRequest, caller: Caller, answer: Answer) -> None:
        calls = read_calls(request.calls, field_bounds.CALLS_MAX, field_bounds.CALLS_BYTES_MAX)
        command = commands.ReportCalls(**caller.as_holder(request), calls=calls)
        self._change(command, request, caller, answer, revision_response(job_pb2.ReportCallsResponse))

    def get_story(self, request: story_pb2.GetStoryRequest, caller: Caller, answer: Answer) -> None:
        def produce(row: Occurrence, info: lease_pb2.ReadInfo) -> Message:
            response = self._reader.tell(row, info, quotes_keys=not caller.is_viewer)
            # Webhooks quote stories too, so the excerpt is added only here.
            response.occurrence.payload_excerpt = excerpt_of(row.payload)
            return response

        self._read_occurrence(request, caller, answer, produce)

    def get_stored_value(self, request: story_pb2.GetStoredValueRequest, caller: Caller, answer: Answer) -> None:
        """Return the result of the step or effect ``key``, or the occurrence's payload if the key is empty."""
        key = check.text(request.key, "key", field_bounds.KEY_BYTES_MAX)

        def produce(row: Occurrence, info: lease_pb2.ReadInfo) -> Message:
            value = self._reader.results(row).get(key) if key else self._reader.payload(row)
            return story_pb2.GetStoredValueResponse(value=value, read=info)

        self._read_occurrence(request, caller, answer, produce)

    def _read_occurrence(
        self, request: Any, caller: Caller, answer: Answer, build: Callable[[Occurrence, lease_pb2.ReadInfo], Message]
    ) -> None:
        job = check.job_name(request.job, "job")
        due_ms = check.wall_ms(request.due_wall_ms, "due_wall_ms")

        def produce(info: lease_pb2.ReadInfo) -> Message:
            if (row := self._machine.occurrence(caller.tenant, job, due_ms, request.sequence)) is None:
                raise error_from_rejection(occurrence_not_found(job))
            return build(row, info)

        self._read(request, caller, answer, produce)


class StoryReader:
    """Reads stories from this node's state, for the API and for notifications."""

    def __init__(self, runtime: Runtime) -> None:
        self._machine = runtime.proposer.machine
        self._views = Views(runtime)
        self._explainer = Explainer(runtime)

    def tell(
        self, row: Occurrence, info: lease_pb2.ReadInfo | None = None, *, quotes_keys: bool = False
    ) -> story_pb2.GetStoryResponse:
        """Build an occurrence's story: its attempts and calls, why it is in its state, and what a person can do."""
        machine = self._machine
        views = self._views
        job = machine.job(row.tenant, row.job)
        occurrence = views.occurrence(row)
        shown = None if job is None else views.job(job, listed=True)
        entries = list_progress(machine, row, views.now_ms())
        if not quotes_keys:  # The sentences name a call that has no name by its key.
            for entry in (*entries, *(each.stands_for for each in entries if each.HasField("stands_for"))):
                entry.name = facts.function_of(entry) or hide_key(entry.key, machine.key_salt(row.tenant))
        if entries:
            occurrence.progress.entries.extend(entries)
        for step in occurrence.steps:
            step.reason = mark_stored(step.reason)

        may_continue = row.held or row.awaits_actions or supports_retry(occurrence, shown or job_pb2.Job())
        story = build_story(
            occurrence,
            shown or job_pb2.Job(),
            same_time=[views.occurrence(each, listed=True) for each in machine.sharing_progress(row)],
            now_ms=views.wall_ms(),
            reported=[(each.attempt, write_call(each.call)) for each in machine.calls_of(row)],
            settled={each.key for each in machine.effects_of(row) if each.resolved},
            with_result=self.results(row),
            settle_command="" if job is None else unconfirmed_costs.blocking_command(machine, row, job),
            later_effects=find_later_effects(machine, row) if row.attempt and may_continue else None,
            can_drop=lambda key: machine.can_drop_step(row, key),
            past_doubts=self._list_past_doubts(row),
            obstacle=None if job is None else self._find_obstacle(row, job),
        )

        for call in doubtful_successes.list_calls(machine, row, views.now_ms()):
            if not machine.has_call_notice(row, call.notice):
                story.notices.append(effect_lists.list_evicted_notice(call))
        if facts.count_not_done(occurrence):
            unused = [each.function for each in machine.unused_approvals(row)]
            story.notices.extend(effect_lists.list_unused_approvals(unused))
        unconfirmed_costs.add_to_story(machine, row, story)
        for action in story.actions:
            is_raise = action.kind == story_pb2.NEXT_ACTION_RAISE_BUDGET
            if is_raise and job is not None and (shortage := unconfirmed_costs.find_shortage(machine, row, job)):
                action.subject = "/".join(shortage.budget.key)
        # Leave the error out of the explanation if the story reports it as a failed call or a changed path.
        brief = replace(row, error="") if story.failed_call.error or occurrence.progress.path_holds else row
        explanation = self._explainer.explain_occurrence(job, brief)
        story.explanation = capitalize(without_advice(explanation.full))
        story.brief_explanation = without_advice(explanation.brief)
        story.has_payload = bool(self.payload(row))

        # The story now has the timeline and the calls. The occurrence keeps only the effects that need a decision.
        del occurrence.steps[:], occurrence.progress.entries[:]
        occurrence.progress.entries.extend(
            each for each in entries if each.lacks_result or each.state == job_pb2.PROGRESS_STATE_IN_DOUBT
        )
        return story_pb2.GetStoryResponse(
            story=story, occurrence=occurrence, job=shown, wall_ms=views.wall_ms(), read=info
        )

    def _find_obstacle(self, row: Occurrence, job: Job) -> Obstacle | None:
        """Ask the core what the occurrence would wait for without its delay, its hold and its wait for a budget."""
        machine = self._machine
        if row.state not in WAITING and not row.held:
            return None
        state = OccurrenceState.RETRYING if row.held else row.state
        waiting = machine.waits_for(replace(row, state=state, ready_ms=0, wait=None))
        assert waiting is not None
        shortage = unconfirmed_costs.find_shortage(machine, row, job)
        first = machine.first_of_group(row)[0] if waiting.cause is WaitCause.GROUP else None
        return Obstacle(
            waiting.cause,
            switch=waiting.subject if waiting.cause in SWITCHED else "",
            lacks_budget=bool(job.spec.budget) and not machine.budgets.keys_for_name(job.tenant, job.spec.budget),
            exceeds_budget=shortage is not None and not shortage.can_ever_fit,
            awaited=f"the occurrence of {utc(first.due_ms)} (sequence {first.sequence})" if first else "",
            awaits_hold=first is not None and first.held,
        )

    def _list_past_doubts(self, row: Occurrence) -> list[SettledDoubt]:
        effects = ((each.key, each.effect) for each in self._machine.effects_of(row) if each.effect is not None)
        return [SettledDoubt(key, **asdict(doubt)) for key, effect in effects for doubt in effect.past_doubts]

    def results(self, row: Occurrence) -> dict[str, bytes]:
        """Return the stored results of an occurrence's steps and effects, by key."""
        steps = {key: step.result for key, step in self._machine.steps_of(row).items() if step.result is not None}
        return steps | {each.key: each.result for each in self._machine.effects_of(row) if each.result}

    def payload(self, row: Occurrence) -> bytes | None:
        """Return the occurrence's own payload, or else its job's. Return None if the payload is no longer known."""
        if row.fixed_payload is not None:
            return row.fixed_payload
        keeps_own_payload = row.state not in ENDED or row.resumable or row.state is OccurrenceState.UNKNOWN
        if row.origin is Origin.TRIGGER and not keeps_own_payload:
            return None  # The trigger may have had its own payload, so the job's could be the wrong one.
        spec = self._views.spec_of(row.tenant, row.job, row.job_revision)
        return None if spec is None else spec.payload
