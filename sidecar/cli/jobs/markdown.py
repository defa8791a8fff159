"""Format the changes of an apply, their risks and their rollback commands as Markdown, for a pull request."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Any

from sidecar.cli.terminal.stubs import job_pb2
from sidecar.files import job_files, job_yaml
from sidecar.text import clauses, display

if TYPE_CHECKING:
    from sidecar.cli.jobs.budget_changes import Change

INFORMATIONAL = ("owner", "runbook_url", "description", "labels", "history_count", "history_age")
# The risk of changing a key of a job. Any other key that is not informational gets a general sentence.
RISKS = {
    "schedule": "It runs at other times. An edit never repeats or loses an occurrence.",
    "jitter": "It starts earlier or later within its jitter.",
    "payload": "The next run gets another payload.",
    "timeout": "A run that takes longer than {timeout} is interrupted.",
    "interrupt_grace": "An interrupted run has {interrupt_grace} to stop. Then the next attempt may begin.",
    "mode": "It stops or starts running: the mode is {mode}.",
    "delivery": "After the loss of an agent: {delivery}. At least once means that effects may be repeated.",
    "on_holder_loss": "After the loss of an agent: {on_holder_loss}.",
    "expected_by": "It counts as late at another time of day.",
    "expected_within": "It counts as late sooner or later after its due time.",
    "on_failure": "Failure notifications go to a different target.",
    "on_missed": "Notifications of missed occurrences go to a different target.",
    "on_recovery": "Recovery notifications go to a different target.",
    "retry": "Failed runs are retried differently.",
    "replica_backoff": "This changes whether its work waits for a busy replica while the free ones keep failing.",
    "overlap_policy": "Occurrences that overlap a run are handled differently: {overlap_policy}.",
    "concurrent_max": "Up to {concurrent_max} runs can be in progress at the same time.",
    "selector": "Only agents that match the selector run it.",
    "canary": "Other agents get a share of its runs.",
    "priority": "Its order among other jobs changes when agents are busy.",
    "misfire_policy": "After an outage, different occurrences are caught up.",
    "catch_up_max": "After an outage, more or fewer occurrences are caught up.",
    "catch_up_window": "After an outage, occurrences of the last {catch_up_window} are caught up.",
    "starting_deadline": "An occurrence that has not started after {starting_deadline} is missed.",
    "buffer_max": "Up to {buffer_max} occurrences can be queued.",
    "pause_after_failures": "After {pause_after_failures} failures in a row it pauses itself.",
    "limits": "It waits for other shared limits.",
    "remove_when_over": "This changes whether the job is deleted after its last occurrence.",
    "estimated_cost_micros": "Its runs count differently in estimates of the cost.",
    "estimated_tokens": "Its runs reserve {estimated_tokens} tokens until one has reported its cost.",
    "free": "This changes whether its runs start under an exhausted budget.",
    "max_cost_micros": "The cap on the cost of one occurrence changes. An occurrence that reaches it fails.",
    "max_tokens": "The cap on the model tokens of one occurrence changes. An occurrence that reaches it fails.",
    "enabled": "Its schedule stops or resumes. Nothing is caught up, and triggers still run.",
    "protected": "This changes whether agents can change, delete and stop it.",
    "budget": "Its runs count in another budget, which may stop them.",
    "approval": "Different occurrences need approval.",
}


def markdown(jobs: Sequence[job_pb2.AppliedJob], budgets: Sequence[Change] = (), *, dry_run: bool) -> str:
    changes = [display.enum(job, "change") for job in jobs]
    counts = ", ".join(f"{changes.count(word)} {word}" for word in ("created", "changed", "unchanged"))
    parts = ["\n".join(job_section(job)) for job, change in zip(jobs, changes, strict=True) if change != "unchanged"]
    parts += ["\n".join(budget_section(change)) for change in budgets]
    return "\n\n".join([f"## Scheduled jobs: {counts}{' (dry run)' if dry_run else ''}", *parts])


def budget_section(change: Change) -> Iterator[str]:
    yield f"### Budget {format_inline_code(change.after.name)}: {'changed' if change.before else 'new'}\n"
    yield format_code_block("diff", "\n".join(change.diff()))
    yield "\n**Risk**\n\n* A lower cap may stop its jobs at once. A higher cap lets them spend more."
    yield "\n**Rollback**\n"
    yield format_code_block("sh", change.undo())


def job_section(job: job_pb2.AppliedJob) -> Iterator[str]:
    name = f"{job.tenant}/{job.name}"
    created = not job.HasField("before")
    after = job_yaml.spec_fields(job.after)
    before = {} if created else job_yaml.spec_fields(job.before)
    yield f"### {format_inline_code(name)}: {'new' if created else f'revision {job.revision - 1} to {job.revision}'}\n"
    yield f"{format_inline_code(clauses.split(job.schedule_text)[0])}\n"
    if created:
        shown = job_yaml.spec_fields(job_yaml.without_secrets(job.after))
        yield format_code_block("yaml", job_yaml.dump(shown).rstrip())
    else:
        old = f"revision {job.revision - 1}"
        new = f"revision {job.revision}"
        yield format_code_block("diff", "\n".join(job_yaml.spec_diff(name, job.before, job.after, old, new)))
    yield "\n**Risk**\n"
    yield from (f"* {line}" for line in list_risks(before, after, created=created))
    yield from (f"* Warning: {job_files.to_file_notation(warning)}" for warning in job.warnings)
    quoted = display.quote(name)
    back = f"tenure job delete {quoted}" if created else f"tenure job rollback {quoted} --to {job.revision - 1}"
    yield "\n**Rollback**\n"
    yield format_code_block("sh", f"{back} --reason '...'")


def list_risks(before: dict[str, Any], after: dict[str, Any], *, created: bool) -> list[str]:
    """Return the risks of a change. ``before`` and ``after`` hold the job's keys, as written in a job file."""
    if created:
        manual = "manual" in after["schedule"] or after.get("enabled") is False
        return ["It runs only when it is triggered." if manual else "It starts running on its schedule."]
    changed = [key for key in {**before, **after} if before.get(key) != after.get(key)]
    # The several keys that can hold a payload count as one change.
    kinds = dict.fromkeys("payload" if key.startswith("payload") else key for key in changed)
    new_values = {key: after.get(key, "the default") for key in RISKS}
    risks = [
        RISKS.get(kind, f"Its {kind} changes.").format(**new_values) for kind in kinds if kind not in INFORMATIONAL
    ]
    return risks or ["None: it runs as before."]


def format_inline_code(text: str) -> str:
    """Format untrusted text as inline code. Backticks are replaced, so that the text cannot close the span."""
    safe = display.one_line(text).replace("`", "'")
    return f"`{safe}`"


def format_code_block(language: str, text: str) -> str:
    """Format a code block. Its fence is longer than any fence in ``text``, so that the text cannot close it."""
    fences = [word for word in text.split() if set(word) == {"`"}]
    longest = max(map(len, fences), default=0)
    marks = "`" * max(3, longest + 1)
    return f"{marks}{language}\n{text}\n{marks}"
