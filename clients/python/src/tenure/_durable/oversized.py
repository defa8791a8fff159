"""Ends an occurrence whose attempts would all fail for a result that exceeds the size limit.

The size alone proves nothing. A step runs again, and may then repeat its last answer. A handler may catch an effect's
ResultNotKept, or skip that effect after a checkpoint. So a failure is final only if a replay has ended with that
error, the next one must reach the same effect, and this one has done nothing that could lead it elsewhere.
"""

from __future__ import annotations

import re

from tenure._base import errors
from tenure._base.remedies import STORE_ELSEWHERE
from tenure._base.tracebacks import identify_error
from tenure._durable import decisions
from tenure._durable.calls import Call
from tenure._durable.explanations import explain_unreachable
from tenure._durable.journal.entries import Outcome
from tenure._durable.records import hold_try
from tenure._durable.state import RunState
from tenure.v1.dedup_pb2 import RECORD_STATE_IN_PROGRESS, RECORD_STATE_RETRYABLE

# Only a record's text tells the size limit from a full store. These are the released wordings of both clients.
SIZE = re.compile(r"cannot be stored: it has (\d+) bytes, (?:more than|and the limit is) (\d+)")


def explain_not_kept(error: errors.ResultNotKept, call: Call) -> errors.ResultNotKept:
    """Return the error of a replayed effect. If its result was oversized, add the effect's name and the remedy."""
    found = SIZE.search(error.message)
    if found is None:
        return error
    size, limit = found.groups()
    message = (
        f"the effect {call} was done, but a replay lacks its result: it has {int(size):,} bytes, and the limit is "
        f"{int(limit):,}. {STORE_ELSEWHERE}. The effect is not repeated, so a retry cannot restore that result"
    )
    return errors.ResultNotKept(message, reason=error.reason, facts={**error.facts, "size": size})


async def give_up(run: RunState, error: BaseException) -> bool:
    """Return whether the handler's error is final. If so, first put the tries that no replay can reach in doubt."""
    members = list(errors.flatten_group(error))
    if not all(_is_unavoidable(run, each) for each in members) or _may_end_otherwise(run, members):
        return False
    try:
        for record in decisions.list_skipped(run.facts):
            if record.state == RECORD_STATE_RETRYABLE:
                await hold_try(run, record, explain_unreachable(record))
    except errors.TenureError:
        return False
    return True


def _is_unavoidable(run: RunState, error: BaseException) -> bool:
    if not isinstance(error, errors.ResultNotKept) or "size" not in error.facts:
        return False
    # A work list may lose an item whose effect belongs to another occurrence.
    return error.facts["key"] in run.facts.effects


def _may_end_otherwise(run: RunState, members: list[BaseException]) -> bool:
    if run.last_tries or run.active.checkpoint != run.message.checkpoint:
        return True
    # An agent loop that stops makes its error a rejection.
    if run.active.rejection is not None and not _is_unavoidable(run, run.active.rejection):
        return True
    if any(each.state == RECORD_STATE_IN_PROGRESS for each in run.facts.effects.values()):
        return True
    # Another call has failed, and may be the handler's way to get the result after all.
    replay = run.replay
    ending = set(map(identify_error, members))
    with replay.lock:
        others = [each for error, entries in replay.raised.items() if error not in ending for each in entries]
        return any(each.outcome == Outcome.ERROR and each not in replay.replayed for each in others)
