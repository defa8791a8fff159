"""Retry many occurrences: check each with a dry run, show a preview, ask for confirmation, and send the retries."""

from __future__ import annotations

import asyncio
import re
import time
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from sidecar.cli.jobs import later_effects, retry_advice
from sidecar.cli.terminal import calls, failures, output, prompts
from sidecar.cli.terminal.batches import CONCURRENCY, NOT_SENT
from sidecar.cli.terminal.failures import DONE, REFUSED, UNKNOWN, UNREACHABLE, USAGE, CliError
from sidecar.cli.terminal.job_helpers import format_excerpt
from sidecar.cli.terminal.options import OutputFormat
from sidecar.cli.terminal.stubs import Channel, job_pb2
from sidecar.cli.terminal.target import Target
from sidecar.files import times
from sidecar.story import cautions, facts
from sidecar.text import display
from sidecar.text.brief_errors import brief_error
from sidecar.text.money import round_quoted
from sidecar.text.reasons import in_words

# The number of groups, and of single occurrences, that a preview shows without -o wide.
GROUPS_MAX = 8
EXAMPLES_MAX = 5
EXAMPLE_NOTE = " (one example; the others are similar)"


@dataclass
class Item:
    """One selected occurrence, and the error of the last call for it."""

    occurrence: job_pb2.Occurrence
    failure: CliError | None = None

    @property
    def superseded(self) -> bool:
        """True if the occurrence has succeeded or was queued again since it was selected, so it needs no retry."""
        return self.failure is not None and self.failure.facts.get("cause") in ("state", "superseded")

    @property
    def rejected(self) -> bool:
        return self.failure is not None and not self.superseded


def build_request(
    template: job_pb2.RetryOccurrenceRequest, occurrence: job_pb2.Occurrence, *, dry_run: bool
) -> job_pb2.RetryOccurrenceRequest:
    """Build the retry request for one occurrence from ``template``.

    The request includes the attempt number. The sidecar rejects it if another attempt has started since ``occurrence``
    was read.
    """
    request = job_pb2.RetryOccurrenceRequest(
        tenant=occurrence.tenant, job=occurrence.job, due_wall_ms=occurrence.due_wall_ms, sequence=occurrence.sequence,
        attempt=occurrence.attempt, request_id=calls.new_request_id(), dry_run=dry_run,
    )  # fmt: skip
    request.MergeFrom(template)
    return request


async def retry_all(
    target: Target,
    channel: Channel,
    occurrences: Sequence[job_pb2.Occurrence],
    template: job_pb2.RetryOccurrenceRequest,
    *,
    yes: bool,
) -> int:
    """Preview and retry the occurrences, and return the exit status."""
    items = [Item(each) for each in occurrences]
    await _send_all(target, channel, items, template, dry_run=True)
    accepted = [item for item in items if item.failure is None]
    if not target.json:
        output.lines(_preview_lines(target, accepted))
        output.lines(_rejection_lines(target, [item for item in items if item.failure]))
        output.lines(await retry_advice.notes(target, channel, [item.occurrence for item in accepted], template))
        output.lines(await later_effects.batch_lines(target, channel, [item.occurrence for item in accepted]))
        if accepted and template.repeat_at_most_once:
            output.line(f"Warning for at_most_once jobs: {cautions.REPEAT}")

    if accepted and not template.dry_run:
        if not yes:
            confirm(target, len(accepted))
        await _send_all(target, channel, accepted, template, dry_run=False)
        if not target.json:
            output.lines(_rejection_lines(target, [item for item in accepted if item.failure]))

    if target.json:
        target.print(as_json(items, dry_run=template.dry_run))
    else:
        if accepted and template.dry_run:
            output.line("To retry them, replace --dry-run with: --yes --reason 'the cause is fixed'")
        output.line(_summary(items, dry_run=template.dry_run))
    return _exit_status(items)


def _exit_status(items: Sequence[Item]) -> int:
    """Return the most serious status of any rejected item. An unknown outcome comes first."""
    statuses = {item.failure.status for item in items if item.failure and item.rejected}
    if UNKNOWN in statuses:
        return UNKNOWN
    if UNREACHABLE in statuses and all(item.failure for item in items):  # This status means that nothing was done.
        return UNREACHABLE
    return REFUSED if statuses else DONE


async def _send_all(
    target: Target,
    channel: Channel,
    items: Sequence[Item],
    template: job_pb2.RetryOccurrenceRequest,
    *,
    dry_run: bool,
) -> None:
    """Send one call for each item and record its result. Stop sending when the cluster does not respond."""
    import grpc

    remaining = iter(items)

    async def work() -> None:
        """Send items from the iterator that all workers share. Draining it stops the other workers too."""
        for item in remaining:
            try:
                request = build_request(template, item.occurrence, dry_run=dry_run)
                excerpt = item.occurrence.payload_excerpt  # The response has none.
                item.occurrence = (await _send_with_backoff(target, channel, request)).occurrence
                item.occurrence.payload_excerpt = excerpt
            except grpc.RpcError as error:
                item.failure = failures.explain_call(error)
                if item.failure is None:
                    raise
                if dry_run and item.failure.status != REFUSED:
                    raise  # Nothing has changed yet, so there is no partial result to report.
                if item.failure.status in (UNKNOWN, UNREACHABLE):
                    for other in remaining:
                        other.failure = NOT_SENT

    # Let all workers finish their calls before an error is raised.
    for result in await asyncio.gather(*(work() for _ in range(CONCURRENCY)), return_exceptions=True):
        if result is not None:
            raise result


async def _send_with_backoff(target: Target, channel: Channel, request: job_pb2.RetryOccurrenceRequest) -> Any:
    """Send the request, and repeat it while the sidecar asks to try again later, for up to --timeout."""
    import grpc

    until = time.monotonic() + target.timeout
    while True:
        try:
            return await calls.send(target, request, channel)
        except grpc.RpcError as error:
            failure = failures.explain_call(error)
            delay_s = failure.retry_delay_ms / 1_000 if failure and failure.status != UNKNOWN else 0
            if not delay_s or time.monotonic() + delay_s > until:
                raise
        await asyncio.sleep(delay_s)
        request.request_id = calls.new_request_id()  # No try was applied, and the old id may keep its rejection.


def confirm(target: Target, count: int) -> None:
    what = display.pluralize(count, "occurrence")
    if not prompts.is_interactive(target):
        todo = "add --yes to confirm, or --dry-run to see only the preview"
        raise CliError(f"retrying {what} needs confirmation", reason="NOT_CONFIRMED", status=USAGE, todo=todo)
    if not prompts.confirm(target, f"Retry {what}?"):
        raise CliError("nothing was retried", reason="NOT_CONFIRMED")


def _preview_lines(target: Target, items: Sequence[Item]) -> list[str]:
    if not items:
        return []
    occurrences = [item.occurrence for item in items]
    jobs = display.pluralize(len({each.job for each in occurrences}), "job")
    first, last = (times.rfc3339(each.due_wall_ms) for each in (occurrences[0], occurrences[-1]))
    due = first if first == last else f"{first} to {last}"
    lines = [f"{display.pluralize(len(items), 'occurrence')} of {jobs} can be retried, due {due}:"]
    lines += _cause_lines(target, occurrences)
    lines += _example_lines(target, occurrences)
    if given_up := list(filter(facts.is_resolved, occurrences)):
        lines.append(
            f"Warning: this includes {display.pluralize(len(given_up), 'occurrence')} that an operator gave up:"
        )
        lines += _example_lines(target, given_up)
    return lines


def _cause_lines(target: Target, occurrences: Sequence[job_pb2.Occurrence]) -> list[str]:
    """Count the occurrences by cause. Causes that differ only in numbers or in the job's name form one group."""
    groups: dict[str, list[str]] = {}
    for occurrence in occurrences:
        cause = _cause(occurrence)
        key = re.sub(r"\d+", "", cause.replace(occurrence.job, ""))
        groups.setdefault(key, []).append(cause)
    shown = sorted(groups.values(), key=len, reverse=True)
    if target.output is not OutputFormat.WIDE:
        shown = shown[:GROUPS_MAX]
    lines = []
    for causes in shown:
        note = EXAMPLE_NOTE if len(set(causes)) > 1 else ""
        lines.append(f"{len(causes):>7}  {causes[0]}{note}")
    if others := len(occurrences) - sum(map(len, shown)):
        lines.append(f"{others:>7}  with other causes")
    return lines


def _cause(occurrence: job_pb2.Occurrence) -> str:
    """Return the occurrence's state with its error or reason, shortened to one line."""
    state = "held" if occurrence.held else display.enum(occurrence, "state")
    cause = round_quoted(occurrence.error) or in_words(occurrence.reason)
    return f"{state}: {brief_error(cause)}" if cause else state


def _example_lines(target: Target, occurrences: Sequence[job_pb2.Occurrence]) -> list[str]:
    shown = occurrences if target.output is OutputFormat.WIDE else occurrences[:EXAMPLES_MAX]
    lines = [f"  {display.quote(each.job)}  {times.rfc3339(each.due_wall_ms)}{format_excerpt(each)}" for each in shown]
    more = len(occurrences) - len(shown)
    return [*lines, f"  and {more} more (-o wide lists all)"] if more else lines


def _rejection_lines(target: Target, items: Sequence[Item]) -> list[str]:
    """Return lines that group the rejected occurrences by cause. Each group has advice for its first occurrence."""
    groups: dict[tuple[str, str], list[Item]] = {}
    for item in items:
        if item.failure is not None:
            groups.setdefault((item.failure.reason, item.failure.facts.get("cause", "")), []).append(item)
    lines = []
    for first, *others in groups.values():
        assert first.failure is not None
        count = display.pluralize(1 + len(others), "occurrence")
        if first.superseded:
            lines.append(f"No retry is needed for {count}: {first.failure.message}")
            continue
        verb = "may or may not have been retried" if first.failure.status == UNKNOWN else "cannot be retried"
        lines.append(f"{count} {verb}: {first.failure.message}")
        lines += _example_lines(target, [item.occurrence for item in (first, *others)])
        if step := retry_advice.next_step(target, first.occurrence, first.failure):
            lines += [f"  {line}" for line in step.splitlines()]
    return lines


def _summary(items: Sequence[Item], *, dry_run: bool) -> str:
    if not items:
        return "no matching occurrences"
    retried = sum(item.failure is None for item in items)
    rejected = sum(item.rejected for item in items)
    start = f"dry run, nothing is changed: {retried} would be retried" if dry_run else f"{retried} queued again"
    superseded = len(items) - retried - rejected
    if unknown := sum(item.failure is not None and item.failure.status == UNKNOWN for item in items):
        start += f", {unknown} may still be queued"
    return f"{start}, {rejected - unknown} not retried" + (
        f", {superseded} already done or queued" if superseded else ""
    )


def as_json(items: Sequence[Item], *, dry_run: bool) -> dict[str, Any]:
    def describe(item: Item) -> dict[str, Any]:
        value: dict[str, Any] = {"occurrence": calls.as_dict(item.occurrence)}
        if item.failure is not None:
            value |= {"reason": item.failure.reason, "message": item.failure.message, "outcome": item.failure.outcome}
            value["cause"] = item.failure.facts.get("cause", "")
        return value

    return {
        "dry_run": dry_run,
        "retried": [describe(item) for item in items if item.failure is None],
        "rejected": [describe(item) for item in items if item.rejected],
        "superseded": [describe(item) for item in items if item.superseded],
    }
