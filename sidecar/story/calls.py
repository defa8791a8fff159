"""Combines the calls that attempts have reported with the stored steps and effects.

Rules
  * What is stored wins over a report, which can be a second old, and cannot know what was settled later.
  * A stored step or effect that has no report is listed in the attempt in which it started. Older clients report
    nothing, and a replica that is killed does not report its last calls.
  * A client reports an effect in doubt as failed. It is shown as in doubt, because a failure invites a repeat.

A "call" is what an attempt has reported, and an "entry" is a stored step or effect. An entry with ``whole_path`` is
neither: it holds an occurrence whose handler has left its recorded path. A ``fatal`` call has ended its attempt.
"""

from __future__ import annotations

import re
from bisect import bisect_right
from collections.abc import Container, Iterable, Sequence
from typing import NamedTuple

from tenure.v1 import job_pb2
from tenure.v1.job_pb2 import Call, ProgressEntry
from tenure.v1.story_pb2 import Period

from sidecar.text.frozen import stored

_STATES = {
    job_pb2.PROGRESS_STATE_RUNNING: job_pb2.CALL_STATE_RUNNING,
    job_pb2.PROGRESS_STATE_DONE: job_pb2.CALL_STATE_DONE,
    job_pb2.PROGRESS_STATE_IN_DOUBT: job_pb2.CALL_STATE_IN_DOUBT,
    job_pb2.PROGRESS_STATE_NOT_STORED: job_pb2.CALL_STATE_NOT_STORED,
}
UNSETTLED = (job_pb2.CALL_STATE_IN_DOUBT, job_pb2.CALL_STATE_HELD)
FINISHED = (job_pb2.CALL_STATE_DONE, job_pb2.CALL_STATE_REUSED, job_pb2.CALL_STATE_SETTLED)
UNFINISHED = job_pb2.CALL_STATE_UNFINISHED
_NO_OUTCOME = (job_pb2.CALL_STATE_FAILED, UNFINISHED)


class SettledDoubt(NamedTuple):
    key: str
    begun_wall_ms: int
    duration_ms: int
    settled_wall_ms: int


def add_stored(attempts: Sequence[Period], entries: Sequence[ProgressEntry], settled: Container[str]) -> None:
    """Merge each stored step and effect into the calls of the attempt that stored it.

    ``settled`` has the keys of the effects that an operator has resolved.
    """
    starts = [each.started_wall_ms for each in attempts]
    reported = [_index_by_key(each.calls) for each in attempts]
    last_reported_ms = [each.calls[-1].offset_ms if each.calls else -1 for each in attempts]
    for each in attempts:
        # Calls are numbered from 1, so the last number is how many there were.
        each.calls_omitted = each.calls[-1].number - len(each.calls) if each.calls else 0

    for entry in entries:
        if entry.whole_path or _is_loop_fact(entry):
            continue
        attempt_index = bisect_right(starts, _stored_wall_ms(entry)) - 1
        if attempt_index < 0:
            continue  # An earlier occurrence of the due time has stored the entry.
        attempt = attempts[attempt_index]
        # Keep the call inside the attempt, even if its recorded start is earlier.
        offset_ms = max(0, entry.started_wall_ms - starts[attempt_index])

        call = reported[attempt_index].get(entry.key)
        state = _state_of(entry, entry.key in settled)
        if call is None:
            is_counted_as_omitted = offset_ms <= last_reported_ms[attempt_index]
            needs_review = state in UNSETTLED
            if is_counted_as_omitted and not needs_review:
                continue
            call = _add_call(attempt, entry, offset_ms)
        # A reused call only replayed the entry, so the entry's outcome is not its own.
        if call.state != job_pb2.CALL_STATE_REUSED:
            _adopt_outcome(call, entry, state)

    for attempt in attempts:
        _finish(attempt)


def _index_by_key(calls: Sequence[Call]) -> dict[str, Call]:
    """Return the call that each key's entry describes: the one that finished, or else the last.

    A later call with the key of a finished one was merged or rejected, and keeps its own outcome.
    """
    finished = {call.key: call for call in calls if call.state == job_pb2.CALL_STATE_DONE}
    return {call.key: call for call in calls} | finished


def _stored_wall_ms(entry: ProgressEntry) -> int:
    """Return when the entry was stored. A step is stored when it ends, and an effect when it starts."""
    if entry.kind == job_pb2.PROGRESS_KIND_STEP:
        return entry.started_wall_ms + entry.duration_ms
    return entry.started_wall_ms


def _adopt_outcome(call: Call, entry: ProgressEntry, state: job_pb2.CallState.ValueType) -> None:
    """Update a reported call from its stored entry, whose state is ``state``."""
    finished_after_all = call.state == UNFINISHED and state == job_pb2.CALL_STATE_DONE
    if call.state == job_pb2.CALL_STATE_RUNNING or finished_after_all:
        # The report lacks the end of the call, so the stored entry supplies all of it.
        call.state = state
        call.duration_ms = entry.duration_ms
        call.error = entry.error
    elif state not in (job_pb2.CALL_STATE_RUNNING, job_pb2.CALL_STATE_FAILED):
        # The report has the end, so keep its duration and error.
        call.state = state
        call.error = call.error or entry.error


def mark_doubts(attempts: Sequence[Period], entries: Sequence[ProgressEntry], settled: Iterable[SettledDoubt]) -> None:
    """Show each doubt in the attempt in which it arose, and in the attempts that it has stopped."""
    starts = [each.started_wall_ms for each in attempts]
    stored = {each.key: each for each in entries}
    by_key: dict[str, list[tuple[int, Call]]] = {}  # each call with the index of its attempt
    for at, attempt in enumerate(attempts):
        for call in attempt.calls:
            by_key.setdefault(call.key, []).append((at, call))

    for doubt in settled:
        if doubt.key in stored:
            _mark_settled_doubt(doubt, stored[doubt.key], by_key.get(doubt.key, ()), attempts, starts)

    # Open doubts: mark the calls of later attempts, which the doubt has stopped.
    for entry in entries:
        if entry.state != job_pb2.PROGRESS_STATE_IN_DOUBT:
            continue
        for at, call in by_key.get(entry.key, ()):
            if starts[at] > entry.started_wall_ms and call.state in _NO_OUTCOME:
                call.state = _state_of(entry, is_settled=False)


def _mark_settled_doubt(
    doubt: SettledDoubt,
    entry: ProgressEntry,
    calls: Sequence[tuple[int, Call]],
    attempts: Sequence[Period],
    starts: Sequence[int],
) -> None:
    """Show an effect's failed and unfinished calls as in doubt, from the start of ``doubt`` until it was settled.

    Each call comes with its index in ``attempts``, and ``starts`` holds the start time of each attempt.
    """
    arose_in = bisect_right(starts, doubt.begun_wall_ms) - 1  # an attempt's index, or -1 if before all
    # If the effect ran again after the settlement, ``entry`` describes that later try.
    ran_again = doubt.begun_wall_ms != entry.started_wall_ms
    was_reported = any(at == arose_in for at, _ in calls)
    if ran_again and arose_in >= 0 and not was_reported:
        # Neither a report nor the store has the try that was in doubt, so add it.
        call = _add_call(attempts[arose_in], entry, doubt.begun_wall_ms - starts[arose_in])
        call.state = job_pb2.CALL_STATE_IN_DOUBT
        call.duration_ms = doubt.duration_ms

    # Unless the effect ran again, the call in which the doubt arose already shows the settled outcome.
    first_to_mark = arose_in if ran_again else arose_in + 1
    for at, call in calls:
        precedes_settlement = starts[at] + call.offset_ms < doubt.settled_wall_ms
        if at >= first_to_mark and precedes_settlement and call.state in _NO_OUTCOME:
            call.state = job_pb2.CALL_STATE_IN_DOUBT


def excuse(attempt: Period, detail: str) -> None:
    """Remove the failure from an attempt that has only replayed, or that was handed over."""
    attempt.detail = detail
    for call in attempt.calls:
        call.fatal = False
        if call.kind == job_pb2.CALL_KIND_HANDLER or call.state == UNFINISHED:
            call.state = job_pb2.CALL_STATE_DEFERRED
        if call.state == job_pb2.CALL_STATE_DEFERRED:
            # The exception is only the client's way to stop the handler.
            call.error = ""
            call.traceback = ""


def find_failed(attempts: Sequence[Period]) -> Call | None:
    """Return the first call in doubt, or else the call that ended the last attempt."""
    for attempt in attempts:
        for call in attempt.calls:
            if call.state in UNSETTLED:
                return call
    if not attempts or attempts[-1].open:
        return None
    last_calls = attempts[-1].calls
    for call in last_calls:
        if call.fatal and call.state != job_pb2.CALL_STATE_SETTLED:
            return call
    # No error ended the attempt, so blame the last call that it left unfinished.
    return next((call for call in reversed(last_calls) if call.state == UNFINISHED), None)


def find_not_done(attempts: Sequence[Period]) -> Call | None:
    """Return an effect whose last call has failed."""
    calls = (call for attempt in attempts for call in attempt.calls)
    last = {call.key: call for call in calls if call.kind == job_pb2.CALL_KIND_EFFECT}
    return next((call for call in last.values() if call.state == job_pb2.CALL_STATE_FAILED), None)


def mark_results(attempts: Sequence[Period], keys: set[str]) -> None:
    """Set ``has_result`` on the calls whose result is still stored. ``keys`` has the stored keys, and is consumed."""
    for attempt in reversed(attempts):
        for call in attempt.calls:
            call.has_result = call.key in keys and call.state in FINISHED
        # A call that ran in this attempt has replaced any result that its key had in earlier attempts.
        keys -= {call.key for call in attempt.calls if call.has_result and call.state != job_pb2.CALL_STATE_REUSED}


def find_last_step(attempt: Period) -> Call | None:
    """Return the attempt's last stored step. An agent loop stores its model calls as steps."""
    for call in reversed(attempt.calls):
        if call.has_result and call.kind != job_pb2.CALL_KIND_EFFECT:
            return call
    return None


def _add_call(attempt: Period, entry: ProgressEntry, offset_ms: int) -> Call:
    """Append a call for a stored entry that was not reported. It is running until the caller sets its state."""
    return attempt.calls.add(
        number=attempt.calls[-1].number + 1 if attempt.calls else 1,
        kind=job_pb2.CALL_KIND_STEP if entry.kind == job_pb2.PROGRESS_KIND_STEP else job_pb2.CALL_KIND_EFFECT,
        state=job_pb2.CALL_STATE_RUNNING,
        key=entry.key,
        name=entry.name or entry.key,
        detail=entry.detail,
        offset_ms=offset_ms,
    )


def _is_loop_fact(entry: ProgressEntry) -> bool:
    """Return whether a step only records the input or the end of an agent loop. It is no call of the handler."""
    is_step = entry.kind == job_pb2.PROGRESS_KIND_STEP
    return is_step and re.search(r"-loop-[0-9a-f]+-\d+-(input|end)-[0-9a-f]*$", entry.key) is not None


def _state_of(entry: ProgressEntry, is_settled: bool) -> job_pb2.CallState.ValueType:
    """Return the call state to show for a stored entry.

    An entry with ``stands_for`` is a changed call that was held before it ran. It is therefore shown as held rather
    than in doubt, and as settled rather than done.
    """
    state = _STATES.get(entry.state, job_pb2.CALL_STATE_FAILED)
    never_ran = entry.HasField("stands_for")
    if state == job_pb2.CALL_STATE_DONE and (is_settled or never_ran):
        return job_pb2.CALL_STATE_SETTLED
    if state == job_pb2.CALL_STATE_IN_DOUBT and never_ran:
        return job_pb2.CALL_STATE_HELD
    return state


def _finish(attempt: Period) -> None:
    """Give each call without an end its duration. Then set the attempt's error text and cost from its calls."""
    for call in attempt.calls:
        if call.state == job_pb2.CALL_STATE_RUNNING:
            call.duration_ms = max(0, attempt.duration_ms - call.offset_ms)
            if not attempt.open:
                call.state = UNFINISHED
        if call.error:
            call.error = stored.without_command(call.error)
            ended_attempt = call.fatal and call.state != UNFINISHED
            if ended_attempt and not attempt.detail:
                attempt.detail = call.error

    costs = [call.cost for call in attempt.calls if call.HasField("cost")]
    usd_micros = sum(cost.usd_micros for cost in costs)
    tokens = sum(cost.tokens for cost in costs)
    if usd_micros or tokens:
        # Cap the sums to fit 64-bit fields.
        attempt.cost.usd_micros = min(usd_micros, 2**62)
        attempt.cost.tokens = min(tokens, 2**62)
