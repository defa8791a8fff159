"""Describes what a running attempt waits for, from the calls that it has reported."""

from __future__ import annotations

from collections import Counter

from tenure.v1 import job_pb2

from sidecar.core.jobs.occurrence_rows import Occurrence
from sidecar.core.jobs.runs.commands import CallState
from sidecar.core.machine import Machine
from sidecar.text.display import one_line

QUEUES_SHOWN_MAX = 3
# The clients' names for waits. Any other is "limit NAME".
BUDGET = "budget"
STEPS = "steps"


def describe_waits(machine: Machine, row: Occurrence) -> list[str]:
    """Return a clause for the attempt's own unfinished calls, and for each of its longest queues."""
    calls = (each.call for each in machine.calls_of(row) if each.attempt == row.attempt)
    waits = Counter(
        call.name for call in calls if call.kind == job_pb2.CALL_KIND_WAIT and call.state is CallState.RUNNING
    )
    texts = ["it waits for its own steps to finish, to keep their results"] if waits.pop(STEPS, 0) else []
    for name, count in waits.most_common(QUEUES_SHOWN_MAX):
        subject = "budget that other calls have reserved" if name == BUDGET else f"the {one_line(name)}"
        texts.append(_describe_queue(count, subject))
        del waits[name]
    if waits:
        texts.append(_describe_queue(waits.total(), "something else"))
    return texts


def _describe_queue(count: int, subject: str) -> str:
    return f"1 call waits for {subject}" if count == 1 else f"{count} calls wait for {subject}"
