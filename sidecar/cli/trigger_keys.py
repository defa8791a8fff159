"""``--key``: find occurrences by the key of their trigger."""

from __future__ import annotations

from contextlib import suppress
from typing import Annotated

from sidecar.cli.jobs import review
from sidecar.cli.terminal import calls, job_helpers
from sidecar.cli.terminal.commands import Option
from sidecar.cli.terminal.failures import CliError, UsageError
from sidecar.cli.terminal.stubs import Channel, job_pb2, story_pb2
from sidecar.cli.terminal.target import Target
from sidecar.text import display

CHOICES_MAX = 5
NO_MATCH = "no occurrence in the history has this trigger key; one that has left the history may still have run"

TriggerKey = Annotated[
    str | None,
    Option("--key", metavar="TEXT", help="Find by trigger key. Except for viewers, a word or number of it is enough."),
]


def check_key(key: str) -> str:
    """Reject an empty key, which the sidecar would take for no filter."""
    if not key.strip():
        raise UsageError("--key is empty")
    return key


async def find_one(target: Target, channel: Channel, tenant: str, job: str, key: str) -> job_pb2.Occurrence:
    """Return the one occurrence that the key finds. An empty ``job`` means all jobs of the tenant."""
    request = job_pb2.ListOccurrencesRequest(tenant=tenant, job=job, trigger_key=check_key(key), newest_first=True)
    found: list[job_pb2.Occurrence] = await calls.fetch_all(target, request, "occurrences", channel)
    if len(found) == 1:
        return found[0]
    if not found:
        if job:
            await job_helpers.explain_at(target, channel, tenant, job, 0)  # This reports a mistyped job.
        raise CliError(NO_MATCH, reason="OCCURRENCE_NOT_FOUND", todo="viewers must give the whole key")
    # The whole key "order-7" wins over "order-7-refund", which only contains it.
    if len({each.job for each in found}) == 1 and (exact := await _find_whole(target, channel, found[0], key)):
        return exact
    lines = ["keys are stored only as hashes, so none can be listed; give more of yours, or choose among the newest:"]
    for each in found[:CHOICES_MAX]:
        # A payload never starts a line, where it could pass for a command.
        lines.append(f"{job_helpers.format_outcome(each)}{job_helpers.format_excerpt(each)}:")
        lines.append(review.explain_command(each, target.connection_flags))
    raise UsageError(f"--key {display.pasteable(key)} matches {len(found)} occurrences", todo="\n".join(lines))


async def _find_whole(
    target: Target, channel: Channel, match: job_pb2.Occurrence, key: str
) -> job_pb2.Occurrence | None:
    """Return the occurrence of the same job that has exactly this key."""
    import grpc

    with suppress(grpc.RpcError):
        request = job_pb2.GetOccurrenceRequest(tenant=match.tenant, job=match.job, key=key)
        exact: job_pb2.Occurrence = (await calls.send(target, request, channel)).occurrence
        if exact.state:
            return exact
    return None


async def match_lines(target: Target, channel: Channel, match: job_pb2.Occurrence, key: str) -> list[str]:
    """Say whether the text is the occurrence's key, or only known to be a part of it."""
    exact = await _find_whole(target, channel, match, key)
    is_whole = exact is not None and (exact.due_wall_ms, exact.sequence) == (match.due_wall_ms, match.sequence)
    text = key if is_whole else f"contains {key} (the whole key is stored only as a hash)"
    return [job_helpers.label("key") + display.one_line(text)]


async def keep_only(
    target: Target, channel: Channel, response: job_pb2.ExplainOccurrenceResponse, wanted: job_pb2.Occurrence
) -> None:
    """Remove the other occurrences of the same millisecond from ``response``, and explain the wanted one."""
    others = [each for each in response.occurrences if each.sequence != wanted.sequence]
    for each in others:
        response.occurrences.remove(each)
    if others:
        request = story_pb2.GetStoryRequest(
            tenant=wanted.tenant, job=wanted.job, due_wall_ms=wanted.due_wall_ms, sequence=wanted.sequence
        )
        response.explanation = (await calls.send(target, request, channel)).story.explanation
