"""``tenure job retry --from-step``: find the step that a person means, and show what dropping it does."""

from __future__ import annotations

from sidecar.cli.jobs import review
from sidecar.cli.jobs.progress import describe, progress_lines
from sidecar.cli.terminal import calls
from sidecar.cli.terminal.failures import USAGE, CliError
from sidecar.cli.terminal.stubs import Channel, job_pb2
from sidecar.cli.terminal.target import Target
from sidecar.story import cautions
from sidecar.text import display

CHOICES_MAX = 10


async def find_step(target: Target, channel: Channel, occurrence: job_pb2.Occurrence, text: str) -> str:
    """Return the key of the one stored step that ``text`` names."""
    # Pass a full key on for the sidecar to check. The list below has only the latest steps, and may lack it.
    if text.startswith(occurrence.idempotency_key):
        return text
    request = job_pb2.ExplainOccurrenceRequest(
        tenant=occurrence.tenant, job=occurrence.job, due_wall_ms=occurrence.due_wall_ms
    )
    rows = (await calls.send(target, request, channel)).occurrences
    progress = next((each for each in rows if each.sequence == occurrence.sequence), occurrence).progress
    stored = (job_pb2.PROGRESS_KIND_STEP, job_pb2.PROGRESS_STATE_DONE)
    steps = [each for each in progress.entries if (each.kind, each.state) == stored]

    # Prefer a key or a whole call to a bare name, which several steps can share.
    found = [each for each in steps if text in (each.key, describe(each.name, each.detail))]
    if not found:
        found = [each for each in steps if text == each.name]
    if len(found) == 1:
        return str(found[0].key)

    todo = _offer_steps(occurrence, found or steps, target.connection_flags)
    message = f"the occurrence has {display.pluralize(len(found), 'stored step')} named {display.pasteable(text)}"
    raise CliError(message, reason="STEP_AMBIGUOUS" if found else "STEP_NOT_FOUND", status=USAGE, todo="\n".join(todo))


def _offer_steps(occurrence: job_pb2.Occurrence, steps: list[job_pb2.ProgressEntry], flags: str) -> list[str]:
    """Return advice with a command that retries from each of the steps."""
    if not steps:
        return ["It has no stored steps, so a plain retry runs all of them:", review.retry_command(occurrence, flags)]
    lines = [f"Choose one of the latest {CHOICES_MAX}:" if len(steps) > CHOICES_MAX else "Choose one:"]
    for step in steps[-CHOICES_MAX:]:
        lines.append(f"{describe(step.name, step.detail)}, started {display.wall(step.started_wall_ms)}:")
        lines.append(review.retry_command(occurrence, flags, f" --from-step {display.pasteable(step.key)}"))
    return lines


def preview_lines(dropped: job_pb2.Progress) -> list[str]:
    """Return the steps that run again, the effects that followed the first one, and what becomes of those."""
    steps = [each for each in dropped.entries if each.kind == job_pb2.PROGRESS_KIND_STEP]
    effects = [each for each in dropped.entries if each.kind == job_pb2.PROGRESS_KIND_EFFECT]
    lines = ["These steps are dropped and run again. Earlier steps, also those inside them, keep their results:"]
    # [1:] drops the line with the totals.
    lines += progress_lines(job_pb2.Progress(steps=dropped.steps, entries=steps))[1:]
    if dropped.effects:
        lines.append(f"{display.pluralize(dropped.effects, 'effect')} followed that step:")
        lines += progress_lines(job_pb2.Progress(effects=dropped.effects, entries=effects), complete=True)[1:]
    return lines + cautions.drop_lines(dropped)
