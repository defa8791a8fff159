"""Decides what the end of a handler means for the errors that it has caught, and whether its return is a success.

A handler that catches a call's error may then start other effects. Later attempts get the same error *replayed*,
so that they take the same branch. A replayed error never heals, so this file chooses the errors to *release*: the next
attempt really tries those calls again. The calls that followed them are then *owed*, and it has to come back to them.

Rules
  * The error that ended an attempt is tried again, or the occurrence could never recover.
  * So are all replayed errors, if the attempt made no progress and the handler failed or deferred by itself. That is
    how a batch that collects its failures recovers. Such an attempt has tried nothing, so it does not count.
  * A stop by Tenure and the uncaught error of a later call say nothing about the caught errors, which stay as they are.
  * A handler that returns has succeeded, unless `decide_return` (_replay/decisions.py) holds it.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass

from tenure import errors
from tenure._replay import decisions
from tenure._replay.calls import Call, call_id
from tenure._replay.drivers import IN_LOOP
from tenure._replay.journal.entries import Entry, Owed
from tenure._replay.records import hold_path
from tenure._replay.replay import Replay
from tenure._replay.tracebacks import identify_error
from tenure._runs.active_run import ActiveRun
from tenure._runs.rehearsals import needs_rehearsal
from tenure._session.records.records import Admission, begin_record
from tenure.v1 import job_pb2

__all__ = ["check_success", "close_journal"]


@dataclass(frozen=True, kw_only=True, slots=True)
class _Failures:
    """The failed calls of an attempt whose handler has raised, by the part that they played. The sets overlap."""

    ending: set[Entry]  # their errors ended the handler, directly or as the cause of its own error
    uncaught: set[Entry]  # no later call can have depended on their errors
    replayed: set[Entry]  # their errors came from the journal
    caught: set[Entry]  # replayed, and the handler continued without their results
    new: set[Entry]  # they were really tried in this attempt
    is_own_failure: bool  # True if the handler itself has failed or deferred, and not a call or Tenure


async def check_success(run: ActiveRun) -> BaseException | None:
    """Return the error that keeps a handler's return from being a success, or None."""
    # No earlier attempt has come to a decorated effect, so this one cannot have skipped any.
    if not run.message.has_path:
        return None
    try:
        await run.replay.load(IN_LOOP)
        if run.replay.is_on:
            await _hold_unfinished(run)
    except errors.TenureError as error:
        return error
    for record in decisions.list_skipped(run.facts):
        run.calls.notice(job_pb2.CALL_NOTICE_SKIPPED, record.name, record.detail, record.key)
    return None


async def _hold_unfinished(run: ActiveRun) -> None:
    """Hold the occurrence for review if the handler has returned without finishing the work of earlier attempts."""
    for hold in decisions.decide_return(run.facts, run.replay.journal.stopped_before.values()):
        record = hold.about
        assert record is not None
        if hold.holds_path:
            raise await hold_path(run, IN_LOOP, Call(record.key, record.name, record.detail), hold.why)
        # This is an abandoned try. Beginning its record with a hold puts it in doubt, and the cluster then holds.
        admission = Admission(record.key, record.placement, hold.why)
        with suppress(errors.RecordInProgress):  # Another occurrence has taken the effect over.
            await begin_record(run.connection, record.key, name=record.name, detail=record.detail, admission=admission)


async def close_journal(run: ActiveRun, error: BaseException | None) -> bool:
    """Save the journal. Return True if this attempt does not count, and the next one should start at once."""
    if error is None and not run.has_used_journal:
        return False
    replay = run.replay
    if not replay.is_on:
        return False
    with replay.lock:
        is_uncounted = needs_rehearsal(run)
        if error is not None and not is_uncounted:
            is_uncounted = _release_errors(run, error)
        _release_inside_doubts(run)
        replay.journal.is_uncounted = is_uncounted
        # The next attempt reads the last page as this attempt's, so an existing journal always gets a new one.
        replay.journal.needs_saving |= replay.has_pages
        # After a success without any failed call, no later attempt needs the journal.
        may_continue = error is not None or any(each.has_failed for each in replay.journal.entries.values())
    if not may_continue:
        return False
    try:
        is_saved = await replay.save(IN_LOOP)
    except errors.TenureError:
        return False  # The saved pages still cover every effect, as they do after a crash.
    # Without the saved journal, the next attempt would do the same again, so this one has to count.
    return is_saved and is_uncounted


def _release_inside_doubts(run: ActiveRun) -> None:
    """Release the errors replayed inside effects that are in doubt, because a person may retry those effects."""
    doubts = set(map(call_id, run.facts.doubts))
    failed = [each for each in run.replay.replayed if each.has_failed]
    failed_inside_doubts = {each for each in failed if doubts & _enclosing_calls(each)}
    if failed_inside_doubts and not _has_progressed(run):
        run.replay.journal.release(failed_inside_doubts - run.replay.overcome, Owed.CALL)


def _enclosing_calls(entry: Entry) -> set[str]:
    return set(entry.inside.split("/"))


def _release_errors(run: ActiveRun, error: BaseException) -> bool:
    """Mark the failed calls that the next attempt tries again. Return True if this attempt does not count."""
    replay = run.replay
    journal = replay.journal
    was_stopped_by_tenure = not run.valid or bool(run.requests) or run.stopping.stopped_before
    if was_stopped_by_tenure:
        return False
    if replay.outdated:  # An operator has settled or retried these calls.
        journal.release(replay.outdated, Owed.ARGUMENTS, run.path.with_other_arguments)
        return True
    failures = _classify_failures(run, error)
    released = _choose_released(run, failures)
    # The calls after an uncaught error have only run beside it. Those after a caught one may depend on it.
    journal.release((each for each in failures.uncaught if each.has_failed), Owed.BESIDE)
    journal.release(released, Owed.ARGUMENTS, run.path.with_other_arguments)
    return _is_uncounted(run, error, failures, released)


def _choose_released(run: ActiveRun, failures: _Failures) -> set[Entry]:
    """Return the caught errors to try again."""
    # New effects can shrink the work list, so only an attempt without progress shows which calls are owed.
    if _has_progressed(run):
        return set()
    replay = run.replay
    caught = failures.caught
    # The handler has continued after these errors, and has raised them at its end, as a batch does.
    raised_later = caught & failures.ending
    if not failures.is_own_failure:
        return raised_later
    if raised_later:  # The handler has shown which functions its failure is about.
        functions = {replay.replayed[each] for each in raised_later}
        return {each for each in caught if replay.replayed[each] in functions}
    return _guess_causes(run, failures)


def _guess_causes(run: ActiveRun, failures: _Failures) -> set[Entry]:
    """Return the caught errors that may explain a handler's own failure, which refers to none of them."""
    journal = run.replay.journal
    caught = failures.caught
    # Suspect the errors without a fallback first, because the handler has dealt with the others.
    fallbacks = journal.find_fallbacks(journal.list_own())
    without_fallback = (caught | failures.new) - set(fallbacks.values())
    suspects = {each for each in without_fallback if each.has_failed}
    if not suspects:
        return caught
    # The suspects may fail forever without being the cause, so an operator's retry releases all caught errors.
    is_retried_by_operator = run.message.retries > 0
    if is_retried_by_operator:
        return caught
    return caught & suspects


def _is_uncounted(run: ActiveRun, error: BaseException, failures: _Failures, released: set[Entry]) -> bool:
    """Return whether the attempt has failed for errors that it only replayed, and so uses up no attempt."""
    follows_uncounted = run.replay.journal.last_page.uncounted
    if follows_uncounted and failures.new:
        return False  # Calls that keep failing must use up the attempts.
    will_retry_replayed_errors = bool(released) or bool(failures.replayed & failures.ending)
    if will_retry_replayed_errors:
        return True
    if follows_uncounted:
        return False  # The last case below must not give two free attempts in a row.
    return _is_partly_retried_batch(run, failures) and not run.is_deferred(error)


def _is_partly_retried_batch(run: ActiveRun, failures: _Failures) -> bool:
    """Return whether the handler itself has failed, after retrying some failed calls and only replaying others.

    A batch first retries its last failures, because no effect has followed them.
    """
    return failures.is_own_failure and bool(failures.caught) and run.replay.has_retried


def _classify_failures(run: ActiveRun, error: BaseException) -> _Failures:
    """Sort the attempt's failed calls by their part in ``error``, which the handler has raised."""
    replay = run.replay
    ending = _find_ending(replay, error)
    uncaught = _list_uncaught(replay, ending)
    # A collector is a call that encloses replayed errors, such as a step that runs a batch. Its error only sums up
    # those errors, so it counts as the handler's own failure, and not as a call's.
    collectors = {call for each in replay.replayed for call in _enclosing_calls(each)}
    raised = {each for entries in replay.raised.values() for each in entries}
    new = {each for each in raised if each not in replay.replayed and each.call not in collectors}

    # The failure is the handler's own unless a call's error, a doubt or a stop by Tenure explains it.
    is_from_a_call = any(each.call not in collectors for each in ending & uncaught)
    is_from_a_call |= _is_raised_again(replay, ending)
    is_own_failure = not (is_from_a_call or run.facts.doubts or _is_stop(run, error, ending))
    return _Failures(
        ending=ending,
        uncaught=uncaught,
        replayed=set(replay.replayed),
        caught=_list_caught(run, error, ending, uncaught),
        new=new,
        is_own_failure=is_own_failure,
    )


def _list_caught(run: ActiveRun, error: BaseException, ending: set[Entry], uncaught: set[Entry]) -> set[Entry]:
    """Return the replayed errors that the handler has caught, except those that its own retry loop has overcome."""
    replayed = set(run.replay.replayed) - uncaught
    overcome = set(run.replay.journal.find_overcome()) - ending
    caught = replayed - overcome
    if caught:
        return caught
    is_retried_by_operator = run.message.retries > 0
    if is_retried_by_operator and not run.is_deferred(error):
        # If each item of a batch starts with the same step without arguments, the next item's success looks like a
        # retry that has overcome the error. After an operator's retry, such errors count as caught after all.
        return {each for each in replayed if each.bare}
    return set()


def _find_ending(replay: Replay, error: BaseException) -> set[Entry]:
    """Return the calls whose errors the handler has let through, or has raised its own error from."""
    found: set[Entry] = set()
    pending = [error]
    seen: set[int] = set()
    for each in pending:  # The list grows while it is read.
        if id(each) in seen:
            continue
        seen.add(id(each))
        entries = replay.raised.get(identify_error(each), [])
        found.update(entries)
        pending += _list_sources(replay, each, is_from_a_call=bool(entries))
    return found


def _list_sources(replay: Replay, error: BaseException, *, is_from_a_call: bool) -> list[BaseException]:
    """Return the errors that have led to ``error``: a group's members, its cause, or else an unhandled context."""
    if isinstance(error, BaseExceptionGroup):
        return list(error.exceptions)
    if error.__cause__ is not None:
        return [error.__cause__]
    if error.__context__ is None:
        return []
    if is_from_a_call:
        return []  # The call was a fallback in an `except` block, so the handler has already caught the context.
    context_calls = replay.raised.get(identify_error(error.__context__), [])
    was_handled = any(entry.bound for entry in context_calls)  # An effect has followed a bound error.
    return [] if was_handled else [error.__context__]


def _list_uncaught(replay: Replay, ending: set[Entry]) -> set[Entry]:
    """Return the errors that no call can have depended on, among those that ended the handler or came after that."""
    predecessors = {each.predecessor for each in replay.journal.list_own()}

    def is_followed(entry: Entry) -> bool:
        """Return whether a call has started after this one failed, in a task that may have seen the error."""
        # The lineage is the call's task and those that started it. A fresh start is the first call of a new task.
        starts_in_lineage = [replay.last_starts.get(task, 0) for task in replay.lineages[entry]]
        if entry.label in predecessors:
            return True
        return max(*starts_in_lineage, replay.last_fresh_start) > entry.ended

    uncaught = {each for each in ending if not is_followed(each)}
    if not uncaught:
        return uncaught
    # Parallel calls that failed or were cancelled after that, as in a task group, were not caught either.
    first_uncaught_at = min(each.ended for each in uncaught)
    raising_calls = replay.lineages.keys()
    later = [each for each in raising_calls if each.has_failed and each.ended > first_uncaught_at]
    return uncaught | {each for each in later if not is_followed(each)}


def _is_raised_again(replay: Replay, ending: set[Entry]) -> bool:
    """Return whether the handler has caught a call's error, made calls in that `except` block, and raised it again."""
    own = replay.journal.list_own()
    # Walk back over the calls of the `except` block, of which there must be at least one, to the failed call.
    for entry in reversed(own):
        if entry in ending:
            is_last_call = entry is own[-1]
            return not is_last_call
        is_in_except_block = entry.handling
        if not is_in_except_block:
            return False
    return False


def _is_stop(run: ActiveRun, error: BaseException, ending: set[Entry]) -> bool:
    """Return whether Tenure has ended the attempt, and not the handler."""
    if run.root.rejection is not None or not isinstance(error, Exception):
        return True
    # A call's own error is no stop, even if it is one of Tenure's exceptions.
    if any(each.has_failed for each in ending):
        return False
    return any(isinstance(run.extensions.unwrap(each), errors.TenureError) for each in errors.flatten_group(error))


def _has_progressed(run: ActiveRun) -> bool:
    """Return whether the attempt has added an effect, a checkpoint or a step."""
    replay = run.replay
    if replay.has_new_effect or run.checkpoint != run.message.checkpoint:
        return True
    # A new step is no progress if a call of the previous attempt was skipped. It may be the same step, with arguments
    # that differ in every attempt, such as a timestamp.
    previous_token = replay.journal.last_page.token
    # An entry that this attempt has reached has this attempt's token.
    has_skipped_a_call = any(each.token == previous_token for each in replay.expected)
    return replay.has_new_step and not has_skipped_a_call
