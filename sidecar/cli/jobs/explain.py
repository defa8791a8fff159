"""``tenure explain JOB [TIME]``: show what happened to an occurrence, why, and what to do next."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated, Any

from sidecar.cli.approval_facts import fact_lines
from sidecar.cli.jobs import review
from sidecar.cli.jobs.progress import loss_lines, progress_lines
from sidecar.cli.jobs.retry_selection import is_unsuccessful
from sidecar.cli.terminal import calls, job_helpers, output, sidecar_clock
from sidecar.cli.terminal.calls import calling
from sidecar.cli.terminal.commands import Argument
from sidecar.cli.terminal.failures import UsageError
from sidecar.cli.terminal.job_helpers import JobName, format_cap, format_cost, format_outcome, format_zoned_time, label
from sidecar.cli.terminal.options import OutputFormat
from sidecar.cli.terminal.stubs import Channel, approval_pb2, job_pb2
from sidecar.cli.terminal.target import Target
from sidecar.core.jobs import reasons
from sidecar.core.jobs.reasons import OVERLAPPED, EndCause, Why
from sidecar.files import times
from sidecar.text import display, sentences

# If a clock change skips the local time that the user asked for, the job is due at another time instead. This many due
# times are fetched to find that time.
PREVIEW_COUNT = 200
OTHER_HELD_MAX = 5
DATE_LENGTH = len("2026-03-29")
ORIGINS = {
    1: "by its schedule", 2: "caught up after a delay", 3: "triggered manually", 4: "backfilled manually",
}  # fmt: skip


@calling
async def explain(
    target: Target,
    job: JobName,
    time: Annotated[
        str,
        Argument(
            "TIME",
            help="A due time: RFC 3339; or, in the job's time zone, 09:00 (today), 'yesterday 09:00' or "
            "'2026-03-29 09:00'; or milliseconds since 1970.",
            show_default="the last one",
        ),
    ] = "",
) -> None:
    """Explain an occurrence: who ran it, what happened and its outcome, or why it did not run and what to do."""
    tenant, name = job_helpers.split_name(target, job)
    async with target.channel() as channel:
        due_ms = 0
        if time:
            zone = (await job_helpers.get_job(target, channel, tenant, name)).spec.schedule.zone
            due_ms = await resolve_due_time(target, channel, (tenant, name), zone, time)
        response = await job_helpers.explain_at(target, channel, tenant, name, due_ms)
        flags = target.connection_flags
        approvals = await fetch_approvals(target, channel, response)
        if target.json:
            pending = {"approvals": [calls.as_dict(each) for each in approvals]} if approvals else {}
            target.print(as_json(response, flags) | pending)
            return
        listed = job_pb2.ListOccurrencesResponse()
        if not time or lacks_definer(response.job):
            held = job_pb2.ListOccurrencesRequest(tenant=tenant, job=name, held_only=True, page_size=OTHER_HELD_MAX)
            listed = await calls.send(target, held, channel)
        complete, has_held = target.output is OutputFormat.WIDE, bool(listed.occurrences)
        output.lines(
            explanation_lines(
                response, f"{tenant}/{name}", due_ms, flags, complete=complete, has_held=has_held, approvals=approvals
            )
        )
        if not time:
            output.lines(other_held_lines(response, listed, flags))


async def fetch_approvals(
    target: Target, channel: Channel, response: job_pb2.ExplainOccurrenceResponse
) -> list[approval_pb2.Approval]:
    """Return the approval requests that the explained occurrences are waiting for."""
    if not any(each.approval_id for each in response.occurrences):
        return []
    request = approval_pb2.ListApprovalsRequest(tenant=response.job.tenant, job=response.job.name)
    listed = await calls.fetch_all(target, request, "approvals", channel)
    explained = {(each.due_wall_ms, each.sequence) for each in response.occurrences}
    return [each for each in listed if (each.due_wall_ms, each.sequence) in explained]


def as_json(response: job_pb2.ExplainOccurrenceResponse, flags: str) -> dict[str, Any]:
    """Return the response as JSON. Add the commands that record whether each effect in doubt happened."""
    value = calls.as_dict(response)
    for occurrence in value["occurrences"]:
        for entry in occurrence.get("progress", {}).get("entries", ()):
            if entry["state"] == "PROGRESS_STATE_IN_DOUBT":
                tenant, key = occurrence["tenant"], entry["key"]
                entry["commands"] = review.settle_commands(
                    tenant, key, entry["record_attempt"], flags, changed_path="stands_for" in entry
                )
    return value


def other_held_lines(
    response: job_pb2.ExplainOccurrenceResponse, listed: job_pb2.ListOccurrencesResponse, flags: str
) -> list[str]:
    """Return lines that point to the job's other occurrences that are held for review.

    Without these lines, a user who sees only the latest occurrence would overlook the held ones.
    """
    explained = {(each.due_wall_ms, each.sequence) for each in response.occurrences}
    others = [each for each in listed.occurrences if (each.due_wall_ms, each.sequence) not in explained]
    if not others:
        return []
    commands = list(dict.fromkeys(review.explain_command(each, flags) for each in others))
    if listed.next_page_token:
        name = display.quote(f"{others[0].tenant}/{others[0].job}")
        commands += ["  To list all of them:", f"tenure job held {name}{flags}"]
    return [f"{label('held')}Earlier occurrences of this job need review:", *commands]


async def resolve_due_time(target: Target, channel: Channel, job: tuple[str, str], zone: str, time: str) -> int:
    """Parse the TIME argument. If a clock change skips that local time, return when the job is due instead."""
    await sidecar_clock.adopt(target, channel)
    try:
        times.parse_when(time, zone or "UTC", sidecar_clock.now_ms())
    except times.SkippedTimeError as left_out:
        tenant, name = job
        request = job_pb2.PreviewJobRequest(
            tenant=tenant, name=name, from_wall_ms=left_out.from_ms, count=PREVIEW_COUNT
        )
        response = await calls.send(target, request, channel)
        for due in response.due:
            if due.due_wall_ms <= left_out.until_ms and sentences.is_moved_from_gap(due.clock_change):
                target.print_notice(f"{left_out}; the job is due at {format_zoned_time(due.due_wall_ms, zone)} instead")
                return int(due.due_wall_ms)
        message = f"TIME: {left_out}, and the job is not due in its place"
        command = f"tenure job preview {display.quote(f'{tenant}/{name}')} --from {left_out.from_ms}"
        todo = f"to see when it is due:\n{command}{target.connection_flags}"
        raise UsageError(message, todo=todo) from left_out
    except ValueError:
        pass
    return job_helpers.parse_time(time, zone, "TIME")


def explanation_lines(
    response: job_pb2.ExplainOccurrenceResponse,
    name: str,
    due_ms: int,
    flags: str = "",
    *,
    complete: bool = False,
    has_held: bool = False,
    approvals: Sequence[approval_pb2.Approval] = (),
) -> list[str]:
    """Return the lines of the explanation. ``due_ms`` is the requested due time, or 0 for the latest.

    ``has_held`` is true if the job has occurrences that are held for review.
    """
    zone = response.job.spec.schedule.zone
    lines = []
    if not response.occurrences:
        requested = format_zoned_time(due_ms, zone) if due_ms else "no time so far"
        lines.append(f"{name}: {requested}")
    for occurrence in response.occurrences:
        lines += [*([""] if lines else []), *occurrence_lines(occurrence, zone, response.explanation)]
        lines += progress_lines(occurrence.progress, complete=complete)
        lines += [f"  {line}" for line in loss_lines([occurrence])]
        key = (occurrence.due_wall_ms, occurrence.sequence)
        own = [each for each in approvals if (each.due_wall_ms, each.sequence) == key]
        for approval in own[:APPROVALS_SHOWN_MAX]:
            lines += [f"{label('approval')}{approval.approval_id}"] if approval.function else []
            lines += fact_lines(approval, flags)
        if len(own) > APPROVALS_SHOWN_MAX:
            lines += [f"  And {len(own) - APPROVALS_SHOWN_MAX} more. To list them:"]
            lines += [f"tenure approval ls --tenant {display.quote(occurrence.tenant)}{flags}"]
    # Omit an explanation that only repeats the state, such as "succeeded".
    if response.explanation and response.explanation not in (
        display.enum(each, "state") for each in response.occurrences
    ):
        lines.append(
            f"{label('why' if not response.occurrences or all_ended(response) else 'now')}{response.explanation}"
        )
    advice = advice_lines(response, flags, has_held=has_held)
    return [*lines, *adjacent_due_lines(response, zone), *advice, *review_lines(response, flags)]


def review_lines(response: job_pb2.ExplainOccurrenceResponse, flags: str) -> list[str]:
    lines: list[str] = []
    listed = set()
    for occurrence in filter(review.needs_review, response.occurrences):
        # A backfill shares its idempotency key, and so its effects, with the scheduled occurrence that it repeats. List
        # the effects only once for each key.
        if occurrence.idempotency_key not in listed:
            lines += review.doubt_lines(occurrence, flags)
            listed.add(occurrence.idempotency_key)
        if outcome := review.outcome_lines(occurrence, response.job, flags):
            lines += ["", *outcome]
    return lines


def all_ended(response: job_pb2.ExplainOccurrenceResponse) -> bool:
    return all(each.state >= job_pb2.OCCURRENCE_STATE_SUCCEEDED for each in response.occurrences)


def occurrence_lines(occurrence: job_pb2.Occurrence, zone: str, explanation: str) -> list[str]:
    """Return the occurrence's timeline and outcome, without the text that ``explanation`` or a deferral repeats."""
    flags = "".join(f", {flag}" for flag in ("canary", "shadow") if getattr(occurrence, flag))
    number = f" (sequence {occurrence.sequence})" if occurrence.sequence else ""
    due = format_zoned_time(occurrence.due_wall_ms, zone)
    if occurrence.count > 1:
        due = f"{format_zoned_time(occurrence.first_due_wall_ms, zone)} to {due}, {occurrence.count} times"
    origin = ORIGINS.get(occurrence.origin, "")
    lines = [
        f"{occurrence.tenant}/{occurrence.job}: {format_outcome(occurrence)}",
        f"{label('due')}{due}",
        f"{label('origin')}{origin}{number}{flags}, revision {occurrence.job_revision} of the job",
    ]
    # Only the step that assigns a run names the agent. Index those steps by run, so that the run's other steps can show
    # the agent too.
    agents = {step.run_id: step for step in occurrence.steps if step.agent or step.host}
    day = display.wall(occurrence.due_wall_ms)[:DATE_LENGTH]
    for step in occurrence.steps:
        before, day = day, display.wall(step.wall_ms)[:DATE_LENGTH]
        brief = step.what == Why.OVER_BUDGET and step.reason in explanation
        lines += [*([f"  {day}"] if day != before else []), step_line(step, agents.get(step.run_id), brief=brief)]
    if occurrence.error not in ("", *(step.reason for step in occurrence.steps if step.cause == EndCause.DEFERRED)):
        error = sentences.without_command(occurrence.error) if occurrence.progress.effects else occurrence.error
        lines.append(f"{label('error')}{error}")
    if occurrence.result:
        lines.append(f"{label('result')}{display.content(occurrence.result)}")
    if occurrence.HasField("cost"):
        lines.append(f"{label('cost')}{format_cost(occurrence.cost)}")
    if occurrence.attempt > 1:
        lines.append(f"{label('attempts')}{occurrence.attempt}")
    return lines


APPROVALS_SHOWN_MAX = 10  # for each occurrence
# An occurrence that was skipped or missed for one of these reasons may only have lacked a worker.
NO_WORKER_REASONS = (*OVERLAPPED, Why.STARTING_DEADLINE)
STEPS = {
    "created": "created", "assigned": "attempt {attempt} assigned to {who}", "checkpointed": "checkpoint by {who}",
    "interrupted": "{who} was interrupted", "acknowledged": "{who} has stopped",
    "run_ended": "attempt {attempt} ended", "retrying": "will be retried", "ended": "ended",
    "resolved": "settled manually", "over_budget": "waits for its budget", "retried": "queued again by a retry",
}  # fmt: skip


def step_line(
    step: job_pb2.OccurrenceStep, assigned: job_pb2.OccurrenceStep | None = None, *, brief: bool = False
) -> str:
    """Format a step, such as ``09:00:01.250Z  attempt 1 assigned to crawler on host-3 (session s12, run r7)``."""
    holder = assigned or step
    who = display.one_line(f"{holder.agent or 'an agent'}{f' on {holder.host}' if holder.host else ''}")
    text = STEPS.get(step.what, step.what.replace("_", " ")).format(attempt=step.attempt, who=who)
    ids = [f"session {step.session_id}" if step.session_id else "", f"run {step.run_id}" if step.run_id else ""]
    known = ", ".join(filter(None, ids))
    about = f" ({known})" if known else ""
    why = f": {step.cause}" if step.cause and step.what != "created" else ""
    why += "; its work may still be running" if reasons.parse(step.cause).unacknowledged else ""
    by = f", by {display.author(step.identity, step.actor)}" if step.actor else ""
    reason = f": {sentences.without_command(step.reason)}" if step.reason and not brief else ""
    return f"  {display.wall(step.wall_ms)[DATE_LENGTH + 1 :]}  {text}{about}{why}{by}{reason}"


def adjacent_due_lines(response: job_pb2.ExplainOccurrenceResponse, zone: str) -> list[str]:
    lines = []
    # When the output shows an occurrence, omit the previous due time if the job did not exist yet at that time. The
    # user could mistake it for a missed run.
    if response.previous_due_wall_ms > (response.job.created_wall_ms if response.occurrences else 0):
        lines.append(f"{label('before')}due {format_zoned_time(response.previous_due_wall_ms, zone)}")
    if response.next_due_wall_ms:
        lines.append(f"{label('after')}due {format_zoned_time(response.next_due_wall_ms, zone)}")
    return lines


def advice_lines(response: job_pb2.ExplainOccurrenceResponse, flags: str, *, has_held: bool) -> list[str]:
    """Return the job's runbook and owner, and the suggested commands. Each command has a line to itself."""
    job = response.job
    if not job.name:
        return [f"{label('job')}it has been deleted"]
    name, do = display.quote(f"{job.tenant}/{job.name}"), label("do")
    lines = [f"{label('runbook')}{job.spec.runbook_url}", f"{label('owner')}{job.spec.owner}"]
    if job.switch_id:
        lines += [f"{do}A switch stops the job. To see who set it and why:"]
        lines += [f"tenure switch show {job.switch_id}{flags}"]
    has_work = bool(job.pending) or has_held
    if lacks_worker(response) or (has_work and lacks_definer(job)):
        lines += [f"{do}No worker can run the job now. Start its agent. To list the connected agents:"]
        lines += [f"tenure session ls --tenant {display.quote(job.tenant)}{flags}"]
    for occurrence in response.occurrences:
        if occurrence.state < job_pb2.OCCURRENCE_STATE_SUCCEEDED:
            lines += unfinished_lines(occurrence, flags)
            # An attempt that a budget has stopped shows that the job has a cost.
            if waits_for_budget(occurrence) and not (
                occurrence.attempt or job.spec.free or job.cost.total.ListFields()
            ):
                lines += ["  The job has never reported a cost. If it has none, set its option `free`."]
        elif needs_repair(occurrence, response.occurrences):
            reason = reasons.parse(occurrence.reason)
            if Why.OVER_CAP in (reason.why, reason.detail) and (job.spec.max_cost_micros or job.spec.max_tokens):
                lines += [f"{do}The job's cap is {format_cap(job.spec)}, over all attempts."]
                lines += ["  Raise its max_cost_micros or max_tokens before a retry."]
            lines += repair_lines(occurrence, job, flags)
    if lacks_definer(job) and not has_work:  # a delete would cancel queued work, and held work could not continue
        lines += [f"{do}No running code defines the job. If its agents are down, start them."]
        lines += ["  Only if the job was removed from the code, delete it:"]
        lines += [f"tenure job delete {name} --reason '...'{flags}", "  To list all such jobs:"]
        lines += [f"tenure job prune --tenant {display.quote(job.tenant)} --dry-run{flags}"]
    if not response.occurrences and job.spec.schedule.HasField("manual"):
        lines += [f"{do}To run it:", f"tenure job trigger {name} --reason '...'{flags}"]
    return lines


def lacks_definer(job: job_pb2.Job) -> bool:
    """Return whether the job was defined in code, and no connected agent defines or serves it."""
    return job.defined_by_code and not job.definers and not job.workers


def lacks_worker(response: job_pb2.ExplainOccurrenceResponse) -> bool:
    """Return whether an occurrence is waiting, or did not run, while the job has no workers."""
    waiting = (job_pb2.OCCURRENCE_STATE_PENDING, job_pb2.OCCURRENCE_STATE_RETRYING)
    affected = (
        each.state in waiting or reasons.parse(each.reason).why in NO_WORKER_REASONS for each in response.occurrences
    )
    return bool(response.job.name) and not response.job.workers and any(affected)


def waits_for_budget(occurrence: job_pb2.Occurrence) -> bool:
    return bool(occurrence.steps) and occurrence.steps[-1].what == Why.OVER_BUDGET


def unfinished_lines(occurrence: job_pb2.Occurrence, flags: str) -> list[str]:
    do, tenant = label("do"), display.quote(occurrence.tenant)
    if occurrence.approval_id:
        approval = f"{tenant}/{occurrence.approval_id}{flags}"
        approve, reject = f"tenure approval approve {approval}", f"tenure approval reject {approval}"
        return [f"{do}To approve it:", approve, "  To reject it:", reject]
    if waits_for_budget(occurrence):
        advice = "Raise the budget, or wait for a window that can hold the run. To list the budgets:"
        return [f"{do}{advice}", f"tenure budget ls --tenant {tenant}{flags}"]
    if occurrence.run_id:
        return [f"{do}To stop it:", f"tenure interrupt {occurrence.run_id} --tenant {tenant} --reason '...'{flags}"]
    return []


def needs_repair(occurrence: job_pb2.Occurrence, same_time: Sequence[job_pb2.Occurrence]) -> bool:
    """Return whether to advise running the occurrence again.

    If its due time was later backfilled, the advice applies only to the latest backfill.
    """
    sharing = [each for each in same_time if each.idempotency_key == occurrence.idempotency_key]
    if any(review.needs_review(each) or not is_unsuccessful(each) for each in sharing):
        return False
    return occurrence.sequence == max(each.sequence for each in sharing)


def repair_lines(occurrence: job_pb2.Occurrence, job: job_pb2.Job, flags: str) -> list[str]:
    """Advise a retry. Advise a backfill or a trigger only if a retry cannot work."""
    do = label("do")
    if review.supports_retry(occurrence):
        what = "continue it without repeating its completed steps and effects" if occurrence.attempt else "run it"
        return review.retry_lines(occurrence, job, flags, f"{do}To {what}:")
    if occurrence.count > 1:
        return [f"{do}To run these due times:", review.backfill_command(occurrence, flags)]
    why = f"{do}It cannot be retried: {occurrence.why_no_retry or 'the sidecar is older than release 0.3.0'}."
    if occurrence.origin != job_pb2.OCCURRENCE_ORIGIN_TRIGGER:
        backfill = review.backfill_command(occurrence, flags)
        return [why, "  To run it again with the same keys, but without its checkpoint:", backfill]
    warning = (
        "  A new trigger has new keys, so it repeats any effects. It uses the job's payload unless you add --payload:"
    )
    return [why, warning, f"tenure job trigger {display.quote(f'{job.tenant}/{job.name}')} --reason '...'{flags}"]
