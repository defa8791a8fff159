"""Decides how an attempt ends: which failed calls the next one tries again, and whether this one counts.

For example, a batch catches the error of `send(ann)`, completes `send(bob)`, and then raises "1 email failed". An
effect has followed the error, so attempt 2 gets it replayed, and fails alike. That would never heal, so this module
releases the error. Attempt 2 does not count, and attempt 3 runs `send(ann)` again. It owes the call that followed: it
must come back to `send(bob)` to succeed.

This module has no lock, clock or I/O. endings.py gathers the facts, and clients/conformance/replay.json has cases.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Generic, TypeVar

from tenure._durable.journal.entries import Owed

Call = TypeVar("Call")  # Calls are only compared, so none of their state can affect the decision.


@dataclass(frozen=True, kw_only=True)
class AttemptFacts(Generic[Call]):
    needs_trial_replay: bool
    is_interrupted: bool  # The run has ended early, or waits for an approval.
    follows_uncounted: bool
    is_retried_by_operator: bool
    has_retried: bool  # It has tried a failed call again.
    has_new_effect: bool
    has_new_checkpoint: bool
    has_new_step: bool
    has_skipped_call: bool  # It has not reached a call of the previous attempt.
    has_doubts: bool
    replayed: frozenset[Call]  # Their errors came from the journal.
    outdated: frozenset[Call]  # Replayed, although an operator has settled or retried them.
    inside_doubts: frozenset[Call]  # Replayed inside an effect that is now in doubt, and not recovered from.


@dataclass(frozen=True, kw_only=True)
class FailureFacts(Generic[Call]):
    """The handler's error, and the calls by the part that they played in it. The sets overlap."""

    is_deferral: bool
    is_forced: bool  # Tenure has rejected a call, or has cancelled the handler.
    is_tenure_error: bool
    is_raised_again: bool  # It is a call's error, from an `except` block that has made other calls.
    raised: frozenset[Call]  # All calls that have raised an error.
    failed: frozenset[Call]  # The journal keeps their errors.
    ending: frozenset[Call]  # Their errors are the handler's error, or its causes.
    uncaught: frozenset[Call]  # No later call can have depended on their errors.
    batches: frozenset[Call]  # They enclose replayed errors, like a step that runs a batch.
    recovered: frozenset[Call]
    bare: frozenset[Call]  # Steps without arguments.
    without_fallback: frozenset[Call]  # They have failed, and are known to have no fallback.
    replaced: frozenset[Call]  # as in fallbacks.py, unless a person has allowed another try
    like_raised: frozenset[Call] | None  # If the handler has raised a caught error later: the errors of that kind.


@dataclass(frozen=True)
class Ending(Generic[Call]):
    releases: dict[Owed, frozenset[Call]]  # the calls to try again, by what is owed of the calls after them
    counts: bool
    kept: frozenset[Call] = frozenset()  # Only their fallbacks keep these from being released.
    asks: bool = False  # True if a person decides about those.


def decide_ending(attempt: AttemptFacts[Call], failure: FailureFacts[Call] | None) -> Ending[Call]:
    """Decide how the attempt ends. ``failure`` is None if its handler has returned."""
    ending: Ending[Call]
    # Rule "Interrupted attempt": a stop by Tenure says nothing about the errors, and a trial replay needs them again.
    if failure is None or attempt.needs_trial_replay or attempt.is_interrupted:
        ending = Ending({}, counts=not attempt.needs_trial_replay)
    elif attempt.outdated:
        # Rule "Settled error": those that an operator has settled or retried are released alone, at no cost.
        ending = Ending({Owed.CALL: attempt.outdated}, counts=False)
    else:
        ending = _decide_failure(attempt, failure)
    # Rule "Inside a doubt": the errors inside an effect in doubt are released, or its next try would fail alike.
    if not _has_progressed(attempt):
        inside_doubts = attempt.inside_doubts.difference(*ending.releases.values())
        ending.releases[Owed.CALL] = inside_doubts.union(ending.releases.get(Owed.CALL, ()))
    return ending


def _decide_failure(attempt: AttemptFacts[Call], failure: FailureFacts[Call]) -> Ending[Call]:
    caught = _list_caught(attempt, failure)
    new = failure.raised - attempt.replayed - failure.batches
    is_own_failure = _is_own_failure(attempt, failure)
    # Rule "Progress": caught errors stay, because progress can shrink the work list, which hides the owed calls.
    if _has_progressed(attempt):
        released: frozenset[Call] = frozenset()
    # Rule "Own failure": a handler that fails or defers by itself gets its caught errors released, so that a batch
    # recovers. After any other failure, that applies only to those that it has raised after all.
    elif not is_own_failure:
        released = caught & failure.ending
    # Rule "Likely cause": prefer the errors like one that it has raised, and then those without a fallback.
    elif failure.like_raised is not None:
        released = caught & failure.like_raised
    # These may fail forever without being the cause, so an operator's retry releases the others too.
    elif (caught | new) & failure.without_fallback and not attempt.is_retried_by_operator:
        released = caught & failure.without_fallback
    else:
        released = caught
    # Rule "Final fallback": an error that a fallback has replaced stays unless the handler raises it,
    # or both calls would happen. If an operator's retry fails too, with nothing else to try, a person is asked.
    kept = (released & failure.replaced) - failure.ending
    released -= kept

    # Rule "Free attempt": an attempt that fails for errors which it has only replayed does not count.
    retries_replayed = bool(released or attempt.replayed & failure.ending)
    if attempt.follows_uncounted:
        is_free = retries_replayed and not new  # Calls that keep failing must use up the attempts.
    else:
        # A batch first retries its last failures, because no effect has followed them. The others still need a try.
        is_partly_retried = is_own_failure and bool(caught) and attempt.has_retried
        is_free = retries_replayed or (is_partly_retried and not failure.is_deferral)
    # Rule "Uncaught error": it is released, or the occurrence could never recover. The calls after it have only run
    # beside it, whereas those after a caught error may depend on that.
    releases = {Owed.BESIDE: failure.uncaught & failure.failed, Owed.CALL: released}
    asks = bool(kept) and attempt.is_retried_by_operator and not (failure.is_deferral or is_free)
    return Ending(releases, not is_free, kept, asks)


def _list_caught(attempt: AttemptFacts[Call], failure: FailureFacts[Call]) -> frozenset[Call]:
    """Return the replayed errors that the handler has caught, and that may be released."""
    replayed = attempt.replayed - failure.uncaught
    # Rule "Recovered error": it stays if the handler's own retry of the call has succeeded.
    caught = replayed - (failure.recovered - failure.ending - (failure.bare & failure.replaced))
    if not caught and attempt.is_retried_by_operator and not failure.is_deferral:
        # If each item of a batch starts with the same bare step, the next item's success only looks like a retry.
        return replayed & failure.bare
    return caught


def _is_own_failure(attempt: AttemptFacts[Call], failure: FailureFacts[Call]) -> bool:
    # A batch's error only sums up the errors inside it, so it counts as the handler's own.
    is_from_a_call = failure.is_raised_again or (failure.ending & failure.uncaught) - failure.batches
    # A call's own error is no stop, even if it is one of Tenure's exceptions.
    is_stop = failure.is_forced or (failure.is_tenure_error and not failure.ending & failure.failed)
    return not (is_from_a_call or is_stop or attempt.has_doubts)


def _has_progressed(attempt: AttemptFacts[Call]) -> bool:
    # A new step may be the skipped one, with arguments that differ in every attempt, such as a timestamp.
    has_added_step = attempt.has_new_step and not attempt.has_skipped_call
    return attempt.has_new_effect or attempt.has_new_checkpoint or has_added_step
