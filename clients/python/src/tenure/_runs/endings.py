"""Decides what the end of a handler means for the errors that it has caught, and whether its return is a success.

Rules
  * The error that ended an attempt is tried again, or the occurrence could never recover.
  * So are all replayed errors, if the attempt made no progress and the handler failed or deferred by itself. That is
    how a batch that collects its failures recovers. Such an attempt has tried nothing, so it does not count.
  * A stop by Tenure and the uncaught error of a later call say nothing about the caught errors, which stay as they are.
  * A handler that returns has succeeded, unless `decide_return` (_replay/decisions.py) holds it.
"""

from __future__ import annotations

from contextlib import suppress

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


async def check_success(run: ActiveRun) -> BaseException | None:
    """Return the error that keeps a handler's return from being a success, or None."""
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
    for hold in decisions.decide_return(run.facts, run.replay.journal.stopped_before.values()):
        record = hold.about
        assert record is not None
        if hold.holds_path:
            raise await hold_path(run, IN_LOOP, Call(record.key, record.name, record.detail), hold.why)
        admission = Admission(record.key, record.placement, hold.why)
        with suppress(errors.RecordInProgress):  # Another occurrence has taken the effect over.
            await begin_record(run.connection, record.key, name=record.name, detail=record.detail, admission=admission)


async def close_journal(run: ActiveRun, error: BaseException | None) -> bool:
    """Save the journal for the next attempt. Return True if that should start at once, and this one not count."""
    replay = run.replay
    if not replay.is_on:
        return False
    with replay.lock:
        is_uncounted = needs_rehearsal(run)
        if error is not None and not is_uncounted:
            is_uncounted = _release_errors(run, error)
        _release_inside_doubts(run)
        replay.journal.is_uncounted = is_uncounted
        replay.journal.needs_saving |= replay.has_pages
        may_continue = error is not None or any(each.has_failed for each in replay.journal.entries.values())
    if not may_continue:
        return False
    try:
        is_saved = await replay.save(IN_LOOP)
    except errors.TenureError:
        return False  # The saved pages still cover every effect, as they do after a crash.
    return is_saved and is_uncounted


def _release_inside_doubts(run: ActiveRun) -> None:
    """Release the errors with which an effect's function has failed again. A person decides whether it runs again."""
    doubts = set(map(call_id, run.facts.doubts))
    inside = {each for each in run.replay.replayed if each.has_failed and doubts & set(each.inside.split("/"))}
    if inside and not _has_progressed(run):
        run.replay.journal.release(inside - run.replay.overcome, Owed.CALL)


def _release_errors(run: ActiveRun, error: BaseException) -> bool:
    """Mark the failed calls that the next attempt tries again. Return True if this attempt does not count."""
    replay = run.replay
    journal = replay.journal
    if not run.valid or run.requests or run.stopping.stopped_before:
        return False
    ending = _find_ending(replay, error)
    replayed = set(replay.replayed)
    overcome = journal.find_overcome()
    if replay.outdated:
        journal.release(replay.outdated, Owed.ARGUMENTS, run.path.with_other_arguments)
        return True
    uncaught = _list_uncaught(replay, ending)
    # A step that collects the failures of the calls inside it is like a handler that does.
    around_replayed = {call for each in replayed for call in each.inside.split("/")}
    raised = {each for entries in replay.raised.values() for each in entries}
    new_errors = {each for each in raised - replayed if each.call not in around_replayed}
    is_from_a_call = any(each.call not in around_replayed for each in ending & uncaught)
    is_from_a_call |= _is_raised_again(replay, ending)
    is_own_failure = not (is_from_a_call or run.facts.doubts or _is_stop(run, error, ending))
    caught = replayed - uncaught - (set(overcome) - ending)
    if not caught and run.message.retries and not run.is_deferred(error):
        # A batch whose items start with the same step looks like a retry loop. It needs an operator's retry.
        caught = {each for each in replayed - uncaught if each.bare}
    # New effects can shrink the work list, so only an attempt without progress shows which calls are owed.
    if _has_progressed(run):
        released = set()
    elif is_own_failure:
        released = _choose_released(run, caught, ending, new_errors)
    else:
        released = caught & ending
    journal.release((each for each in uncaught if each.has_failed), Owed.BESIDE)
    journal.release(released, Owed.ARGUMENTS, run.path.with_other_arguments)
    if journal.last_page.uncounted and new_errors:
        return False  # Calls that keep failing must use up the attempts.
    if released or replayed & ending:
        return True
    # A batch may have recovered from its last failures, which no effect had followed, and not yet tried the others.
    has_tried_a_part = is_own_failure and bool(caught) and replay.has_retried and not run.is_deferred(error)
    return has_tried_a_part and not journal.last_page.uncounted


def _find_ending(replay: Replay, error: BaseException) -> set[Entry]:
    """Return the calls whose errors the handler has let through, or has raised its own error from."""
    found: set[Entry] = set()
    pending = [error]
    seen: set[int] = set()
    for each in pending:
        if id(each) in seen:
            continue
        seen.add(id(each))
        entries = replay.raised.get(identify_error(each), [])
        found.update(entries)
        if isinstance(each, BaseExceptionGroup):
            pending += each.exceptions
        elif each.__cause__ is not None:
            pending.append(each.__cause__)
        elif each.__context__ is not None and not entries:
            # A fallback runs in an `except` block, so its own errors have the caught one as their context.
            handled = replay.raised.get(identify_error(each.__context__), [])
            if not any(entry.bound for entry in handled):
                pending.append(each.__context__)
    return found


def _list_uncaught(replay: Replay, ending: set[Entry]) -> set[Entry]:
    """Return the errors that no call can have depended on, among those that ended the handler or came after that."""
    predecessors = {each.predecessor for each in replay.journal.list_own()}

    def is_followed(entry: Entry) -> bool:
        above = [replay.last_starts.get(task, 0) for task in replay.lineages[entry]]
        return entry.label in predecessors or max(*above, replay.last_fresh_start) > entry.ended

    uncaught = {each for each in ending if not is_followed(each)}
    if not uncaught:
        return uncaught
    first = min(each.ended for each in uncaught)
    later = [each for each in replay.lineages if each.has_failed and each.ended > first]
    return uncaught | {each for each in later if not is_followed(each)}


def _is_raised_again(replay: Replay, ending: set[Entry]) -> bool:
    """Return whether an `except` block has made its calls, for example to report the error, and then let it pass."""
    own = replay.journal.list_own()
    before_block = next((each for each in reversed(own) if each in ending or not each.handling), None)
    return before_block in ending and before_block is not own[-1]


def _choose_released(run: ActiveRun, caught: set[Entry], ending: set[Entry], new_errors: set[Entry]) -> set[Entry]:
    """Return the errors to try again. A handler that raises one of them has said which function it is about."""
    replay = run.replay
    names = {replay.replayed[each] for each in caught & ending}
    if names:
        return {each for each in caught if replay.replayed[each] in names}
    # An error that has a fallback comes last, because any other is more likely to be why the handler fails.
    replaced = set(replay.journal.find_fallbacks(replay.journal.list_own()).values())
    others = {each for each in (caught | new_errors) - replaced if each.has_failed}
    # The others may fail forever without being the cause, so an operator's retry includes it.
    return caught & others if others and not run.message.retries else caught


def _is_stop(run: ActiveRun, error: BaseException, ending: set[Entry]) -> bool:
    """Return whether Tenure has ended the attempt, and not the handler."""
    if run.root.rejection is not None or not isinstance(error, Exception):
        return True
    if any(each.has_failed for each in ending):
        return False
    return any(isinstance(run.extensions.unwrap(each), errors.TenureError) for each in errors.flatten_group(error))


def _has_progressed(run: ActiveRun) -> bool:
    replay = run.replay
    if replay.has_new_effect or run.checkpoint != run.message.checkpoint:
        return True
    # A step whose arguments differ in every attempt is always new, but only takes the place of the last one.
    last_run = replay.journal.last_page.token
    return replay.has_new_step and not any(each.token == last_run for each in replay.expected)
