"""The error policy of ``run.once``, ``tenure.once`` and ``idempotent``, which predate `tenure.effect`.

It needs no proof: an exception that no rule covers counts as not done, unless ``other_errors`` or ``classify`` changes
that. It observes no requests, and returns a failed response to the caller. Released programs rely on all of this.
"""

from __future__ import annotations

import inspect
import logging

from tenure._base import errors
from tenure._base.notices import warn_once
from tenure._base.stored_response import ErrorResponse, status_of
from tenure._durable.calls import Call
from tenure._durable.error_policy import find_unconfirmed_write, is_proof, judge_declined, repeatable_failure
from tenure._inspection.library_errors.error_outcomes import outcome_of
from tenure._session.records.attempts import Failure
from tenure._session.records.dedup import (
    Classify,
    ErrorOutcome,
    OwnerLoss,
)

__all__ = ["OlderErrorPolicy"]

log = logging.getLogger("tenure")


class OlderErrorPolicy:
    """An `ErrorPolicy`. The constructor raises InvalidArgument for options that are invalid or have no effect."""

    raises_returned_errors = False

    def __init__(
        self,
        owner_loss: OwnerLoss,
        classify: Classify | None,
        other_errors: ErrorOutcome,
        final_errors: tuple[type[BaseException], ...] = (),
    ) -> None:
        if other_errors not in ("in_doubt", "not_done"):
            message = f"other_errors must be 'in_doubt' or 'not_done', not {other_errors!r}"
            raise errors.InvalidArgument(message, facts={"field": "other_errors"})
        is_plain_function = callable(classify) and not inspect.iscoroutinefunction(classify)
        if classify is not None and not is_plain_function:
            message = "classify must be a plain function that takes an error and returns 'in_doubt', 'not_done' or None"
            raise errors.InvalidArgument(message, facts={"field": "classify"})
        has_own_rules = classify is not None or other_errors == "in_doubt"
        if owner_loss == "retry" and has_own_rules:
            message = (
                "classify and other_errors have no effect here, because every exception frees the key. "
                "Use them with on_owner_loss='unknown' (idempotent) or in_doubt='raise' (once)"
            )
            raise errors.InvalidArgument(message, facts={"field": "classify"})
        self._classify = classify
        self._other_errors = other_errors
        self._final_errors = final_errors

    def prepare(self, call: Call) -> None:
        """This policy collects no evidence."""

    def error_in(self, value: object, call: Call | None, *, may_repeat: bool) -> BaseException | None:
        """Return the error to record although the function has returned ``value``, or None if the effect is done."""
        status = status_of(value)
        unconfirmed = find_unconfirmed_write(call)
        if unconfirmed is not None:
            return unconfirmed
        if status == 429 or status >= 500:
            return ErrorResponse(value)
        if status >= 400:
            warn_once(
                "an effect has returned the HTTP status %s, and counts as done. @tenure.effect raises it", str(status)
            )
        return None

    def failure(
        self, error: BaseException, handled: BaseException | None, call: Call | None, *, may_repeat: bool
    ) -> Failure:
        """Decide how to record an exception: as final, as in doubt, or as free to be tried again."""
        text = errors.format_error(error)
        if self._is_final(error):
            return Failure(text)
        declined = judge_declined(error, call)
        if declined is not None:
            return declined
        has_proof = is_proof(error, handled, call=None)
        if may_repeat:
            return repeatable_failure(error, is_not_done=has_proof)
        if self._choose_outcome(error, handled, has_proof) == "in_doubt":
            return Failure(text, in_doubt=True)
        return Failure(text, retryable=True, rejected=True)

    def apply_own_rules(self, error: BaseException) -> Failure | None:
        """Return the outcome that the user's ``final_errors`` or ``classify`` chooses, or None."""
        text = errors.format_error(error)
        if self._is_final(error):
            return Failure(text)
        chosen = self._callers_outcome(error)
        if chosen is None:
            return None
        return Failure(text, in_doubt=True) if chosen == "in_doubt" else Failure(text, retryable=True, rejected=True)

    def _is_final(self, error: BaseException) -> bool:
        """Return whether the error, or one in its exception group, is among the user's ``final_errors``."""
        if not isinstance(error, Exception):
            return False
        return any(isinstance(each, self._final_errors) for each in (error, *errors.flatten_group(error)))

    def _choose_outcome(self, error: BaseException, handled: BaseException | None, has_proof: bool) -> ErrorOutcome:
        """Decide by the first rule that applies: ``classify``, a proof, the error's type, ``other_errors``."""
        chosen = self._callers_outcome(error)
        if chosen is not None:
            return chosen
        if has_proof:
            return "not_done"
        if not isinstance(error, Exception):  # a cancellation, KeyboardInterrupt or SystemExit
            return "in_doubt"
        outcome = outcome_of(error, handled=handled) or self._other_errors
        if outcome == "not_done":
            warn_once(
                "an effect that raised %s counts as not done and may be repeated, although it may have happened. "
                "@tenure.effect would hold it for review",
                type(error).__name__,
            )
        return outcome

    def _callers_outcome(self, error: BaseException) -> ErrorOutcome | None:
        """Call the user's ``classify`` function. If that function fails, the effect is in doubt."""
        if self._classify is None:
            return None
        try:
            outcome: object = self._classify(error)
        except Exception:
            log.exception("classify failed for %r, so the effect counts as in doubt", error)
            return "in_doubt"
        if outcome is None:
            return None
        if outcome == "not_done":
            return "not_done"
        if outcome != "in_doubt":
            log.error(
                "classify returned %r, not 'in_doubt', 'not_done' or None; the effect counts as in doubt", outcome
            )
        return "in_doubt"
