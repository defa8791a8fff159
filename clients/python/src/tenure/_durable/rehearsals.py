"""Keeps a person from being asked to approve a call that the next attempt would not make.

A decision is followed by a replay. If a result was not stored, that replay may come to another request, and ask again
forever. It may as well come to the same one. So such an attempt withholds its requests, and an uncounted attempt
replays as a *rehearsal*. Only the requests that both have made are filed.
"""

from __future__ import annotations

from tenure._durable.calls import call_id
from tenure._durable.state import RunState
from tenure.v1 import job_pb2

__all__ = ["choose_requests", "needs_rehearsal"]


def choose_requests(run: RunState) -> list[job_pb2.ActionRequest]:
    """Return the requests to file. If there are none, note the withheld ones in the journal."""
    replay = run.replay
    requests = list(run.requests.values())
    if not replay.why_unreplayable or not replay.is_on:
        return requests
    # A replay may differ, so file only the requests that the previous attempt has made too, and has withheld.
    rehearsed = [each for each in requests if call_id(each.key) in replay.journal.last_page.withheld]
    if not rehearsed:
        with replay.lock:
            replay.journal.withheld = [call_id(each.key) for each in requests]
            replay.journal.needs_saving = True
    return rehearsed


def needs_rehearsal(run: RunState) -> bool:
    """Return whether this attempt has withheld its requests, and was not itself a rehearsal."""
    journal = run.replay.journal
    return bool(journal.withheld) and not journal.last_page.withheld
