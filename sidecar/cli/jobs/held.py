"""``tenure job held``: a few holds with their answers, or many as one line for each function and cause."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from sidecar.cli.explain_summary import choose_commands
from sidecar.cli.jobs import later_effects, repairs, review
from sidecar.cli.jobs.occurrences import Jobs, fetch_occurrences, print_occurrences, select_jobs
from sidecar.cli.terminal import job_helpers, output
from sidecar.cli.terminal.calls import calling
from sidecar.cli.terminal.options import AllTenants, Limit, OutputFormat
from sidecar.cli.terminal.patterns import Selection
from sidecar.cli.terminal.stubs import Channel, job_pb2
from sidecar.cli.terminal.target import Target
from sidecar.core.jobs import reasons
from sidecar.story import facts
from sidecar.story.cautions import loss_lines
from sidecar.text import display
from sidecar.text.brief_errors import error_with_remedy
from sidecar.text.reasons import in_words

# With more holds or doubts than this, they are grouped.
DETAILED_MAX = 3


class Doubt(NamedTuple):
    occurrence: job_pb2.Occurrence
    entry: job_pb2.ProgressEntry


@calling
async def list_held(target: Target, job: Jobs = "", limit: Limit = 0, everywhere: AllTenants = False) -> None:
    """List occurrences that are held for review and their effects in doubt, with the commands that settle them.

    More than three are grouped by function and cause. With -o wide, each is shown in full.
    """
    flags = target.connection_flags
    async with target.channel() as channel:
        selection = await select_jobs(target, channel, job, everywhere=everywhere)
        found = await fetch_held(target, channel, selection, limit)
        is_long = max(len(found), len(list_doubts(found))) > DETAILED_MAX
        if is_long and not target.json and target.output is not OutputFormat.WIDE:
            output.line(f"{display.pluralize(len(found), 'occurrence')} held for review (-o wide shows each)")
            output.lines([*group_lines(list_doubts(found), selection, flags), *_other_lines(found, flags)])
        else:
            print_occurrences(target, found, selection, empty="no occurrences are held for review")
            if target.json:
                return
            await _print_each(target, channel, found)
        grouped = dict.fromkeys((each.tenant, each.job) for each in found if each.group)
        jobs = [(await job_helpers.explain_at(target, channel, *each, 0)).job for each in grouped]
    if stopped := job_helpers.stopped_group_lines(jobs, flags, selection.name):
        output.lines(["", *stopped])
    elif sum(each.can_retry for each in found) > 1:
        output.lines(["", *repairs.list_footer(found, selection, "held", flags)])


async def fetch_held(target: Target, channel: Channel, jobs: Selection, limit: int = 0) -> list[job_pb2.Occurrence]:
    """Return the held occurrences, each with its effects in doubt and their causes."""
    from sidecar.story.doubts import cause_of

    found = await fetch_occurrences(target, channel, jobs, job_pb2.ListOccurrencesRequest(held_only=True), limit)
    for each in found:
        # ListOccurrences returns only the first few doubts of each occurrence.
        if len(each.progress.entries) < each.progress.effects_in_doubt:
            await _load_all_doubts(target, channel, each)
        # A newer sidecar may state a cause that this release does not know.
        for entry in each.progress.entries:
            entry.doubt_cause = cause_of(entry)
    return found


async def _load_all_doubts(target: Target, channel: Channel, occurrence: job_pb2.Occurrence) -> None:
    response = await job_helpers.explain_at(target, channel, occurrence.tenant, occurrence.job, occurrence.due_wall_ms)
    for current in response.occurrences:
        if current.sequence != occurrence.sequence:
            continue
        # Take the full progress, but keep only its entries in doubt.
        occurrence.progress.CopyFrom(current.progress)
        del occurrence.progress.entries[:]
        occurrence.progress.entries.extend(facts.list_doubts(current))


def list_doubts(occurrences: Iterable[job_pb2.Occurrence]) -> list[Doubt]:
    """Return the doubts, oldest first. A doubt that a backfill shares with the original occurrence appears once."""
    found = {(each.tenant, entry.key): Doubt(each, entry) for each in occurrences for entry in facts.list_doubts(each)}
    return sorted(found.values(), key=lambda doubt: (doubt.entry.started_wall_ms, doubt.entry.key))


def group_lines(doubts: Iterable[Doubt], jobs: Selection, flags: str) -> list[str]:
    """Return a line for each function and cause, and the command that previews it."""
    from sidecar.story.doubts import describe_cause

    groups = defaultdict(list)
    for doubt in doubts:
        groups[doubt.occurrence.tenant, facts.function_of(doubt.entry), doubt.entry.doubt_cause].append(doubt)

    if jobs.name != "*":
        flags = f" --job {display.pasteable(jobs.name)}{flags}"
    lines = ["", "In doubt. Each command lists its calls and the answers, and changes nothing:"] if groups else []
    largest_first = sorted(groups.items(), key=lambda item: -len(item[1]))
    for (tenant, function, cause), members in largest_first:
        text = f"{function or 'unnamed'} in {_name_jobs(each.occurrence for each in members)}: {describe_cause(cause)}"
        if cause == job_pb2.DOUBT_CAUSE_ERROR:
            commonest_error, _ = Counter(each.entry.error for each in members).most_common(1)[0]
            text += f", such as {error_with_remedy(commonest_error)}"
        lines += [
            f"{len(members):>5}  {display.one_line(text)}",
            *_example_lines(each.occurrence for each in members),
            review.preview_command(tenant, function, cause, flags),
        ]
    return lines


def _other_lines(occurrences: Iterable[job_pb2.Occurrence], flags: str) -> list[str]:
    """Return a line and a command for each reason that holds occurrences without an effect in doubt."""
    groups = defaultdict(list)
    for each in occurrences:
        if not each.progress.effects_in_doubt:
            reason = each.reason if each.reason == reasons.CRASHED else reasons.parse(each.reason).head
            groups[each.tenant, reason].append(each)
    lines = ["", "Held for other reasons. Each command explains one of them:"] if groups else []
    for (_, reason), members in groups.items():
        lines.append(f"{len(members):>5}  in {_name_jobs(members)}: {in_words(reason)}")
        lines += _error_lines(members[0], "       such as ")
        lines += _example_lines(members)
        lines.append(review.explain_command(members[0], flags))
    return lines


def _error_lines(occurrence: job_pb2.Occurrence, start: str) -> list[str]:
    has_failed = occurrence.state == job_pb2.OCCURRENCE_STATE_FAILED and occurrence.error
    return [start + display.one_line(error_with_remedy(occurrence.error))] if has_failed else []


def _example_lines(occurrences: Iterable[job_pb2.Occurrence]) -> list[str]:
    """Return a line that says which work a group is, or none if no payload tells."""
    excerpts = list({each.idempotency_key: each.payload_excerpt for each in occurrences}.values())
    first = next(filter(None, excerpts), "")
    more = f" and {len(excerpts) - 1} more" if len(excerpts) > 1 else ""
    return [f"       for {first}{more}"] if first else []


def _name_jobs(occurrences: Iterable[job_pb2.Occurrence]) -> str:
    names = {each.job for each in occurrences}
    return f"{len(names)} jobs" if len(names) > 1 else f"job {display.quote(names.pop())}"


async def _print_each(target: Target, channel: Channel, occurrences: Sequence[job_pb2.Occurrence]) -> None:
    """Print each held occurrence with its warnings and the commands that settle it."""
    if warnings := await later_effects.batch_lines(target, channel, occurrences):
        output.lines(["", *warnings])
    jobs: dict[str, job_pb2.Job] = {}
    for each in occurrences:
        name = f"{each.tenant}/{each.job}"
        # Unlike GetJob, explain_at also works for a deleted job.
        if name not in jobs:
            jobs[name] = (await job_helpers.explain_at(target, channel, each.tenant, each.job, each.due_wall_ms)).job
        output.lines(["", f"{name}, due {job_helpers.format_utc(each.due_wall_ms)}{job_helpers.format_excerpt(each)}:"])
        output.lines(f"  {line}" for line in loss_lines([each]))
        output.lines(_error_lines(each, job_helpers.label("error")))
        story = review.diagnose(each, jobs[name])
        output.lines(review.advice_lines(story, each, jobs[name], target.connection_flags, choose_commands(target)))
