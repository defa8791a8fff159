"""Decides what an effect's error means: not done, failed permanently, or in doubt.

An effect can be tried again only with proof that it has not happened. Any other error leaves it in doubt, because a
timeout or a bug may follow a request that the receiver has already processed. This module gathers the evidence, and
verdicts.py weighs it.

A `Failure` that is ``retryable`` and ``rejected`` means "not done", and one without flags is permanent. A call *has
written* if it has made a request or started a command that may have changed something.
"""

from __future__ import annotations

import logging
from dataclasses import dataclass

from tenure._base import errors
from tenure._base.marks import Mark
from tenure._base.stored_response import ErrorResponse, error_for, status_of
from tenure._base.text import shorten
from tenure._durable.calls import Call
from tenure._inspection.library_errors.error_outcomes import WRAPPERS_MAX, Outcome, outcome_of
from tenure._inspection.library_errors.verdicts import Evidence, Verdict, decide_verdict
from tenure._session.records.attempts import Failure
from tenure._session.records.dedup import Classify
from tenure.v1 import dedup_pb2

log = logging.getLogger("tenure")

# An error's text is cut to this size before a remedy, so that the limit of a record does not cut the remedy off.
CAUSE_BYTES_MAX = 500
NO_RETRIES = "Turn off the retries inside it, or send an Idempotency-Key header"
REDIRECTED = "A server had answered the write with a redirect, so it may have happened. Check that before any retry"


@dataclass(frozen=True, slots=True, kw_only=True)
class ErrorPolicy:
    """Judges the function of one attempt. ``call`` is None for an idempotent function that may repeat."""

    is_tool: bool = False  # True if a function that has not written may report errors, or defer
    has_one_write: bool = False
    # The options of an idempotent function.
    final_errors: tuple[type[BaseException], ...] = ()
    classify: Classify | None = None
    trusts_other_errors: bool = False

    def error_in(self, value: object, call: Call | None, *, may_repeat: bool) -> BaseException | None:
        """Return the failure behind a normal return: a rejected inner call, an error response or a failed request."""
        status = status_of(value)
        if self.trusts_other_errors:  # Its requests are observed only to judge an error.
            call = None
        if call is not None and call.rejection is not None:
            return call.rejection
        # 307 and 308 ask for the same request at another address, so they are no success.
        if status >= 400 or status in (307, 308):
            return ErrorResponse(value) if call is None else error_for(value)
        if call is None:
            return None
        # A tool that has only read may describe the failure to the model, as its ordinary result.
        may_report_error = self.is_tool and not call.has_written
        if call.requests.has_only_failures and not may_report_error:
            if why := call.requests.explain_doubt():
                return errors.Indefinite(f"{call.name} returned, but {why}")
            message = f"{call.name} returned although none of its HTTP requests succeeded, lookups and logins aside"
            remedy = "Return the response, or raise an error for its status"
            return errors.Indefinite(f"{message}, so it is in doubt. {remedy}")
        if self._doubts_retry(call, may_repeat):
            message = f"{call.name} has repeated a write whose outcome was unknown, so it may have happened twice"
            return errors.Indefinite(f"{message}. {NO_RETRIES}")
        return _find_unconfirmed_write(call)

    def failure(
        self, error: BaseException, handled: BaseException | None, call: Call | None, *, may_repeat: bool
    ) -> Failure:
        """Decide how an error ends the attempt. With ``may_repeat``, a doubt does not block the next try.

        ``handled`` is the exception that the caller was already handling when the call started. It is ignored, because
        it is unrelated to this call.
        """
        text = errors.format_error(error)
        members = (error, *errors.flatten_group(error))
        if isinstance(error, Exception) and any(isinstance(each, self.final_errors) for each in members):
            return Failure(text)
        if chosen := self._ask_classify(error):
            return Failure(text, retryable=True, rejected=True) if chosen == "not_done" else _doubt(text, "")
        # This recognizes `NotNow`, which belongs to a higher layer and cannot be imported here.
        defers = self.is_tool and getattr(error, "not_now", None) is True
        defers &= call is None or not call.has_pending_work
        declined = _find_decline(error, call, defers=defers)
        if declined is None and _is_result(error, call):
            return _doubt(text, NO_RETRIES) if self._doubts_retry(call, may_repeat) else Failure(text)

        evidence = declined or self._find_evidence(error, handled, call)
        verdict = self._decide(evidence, may_repeat)
        if verdict is Verdict.IN_DOUBT:
            return _doubt(text, "" if call is None else self._find_remedy(evidence, call))
        if may_repeat and declined is None:
            return Failure(text, retryable=True, rejected=verdict is Verdict.NOT_DONE)
        return Failure(text, retryable=True, rejected=True)

    def _ask_classify(self, error: BaseException) -> Outcome | None:
        """Call the user's ``classify`` function. If that function fails, the effect is in doubt."""
        try:
            outcome: object = None if self.classify is None else self.classify(error)
        except Exception:
            log.exception("classify failed for %r, so the effect counts as in doubt", error)
            return "in_doubt"
        if outcome is None:
            return None
        if outcome not in ("in_doubt", "not_done"):
            log.error("classify returned %r, not 'in_doubt', 'not_done' or None; the effect is in doubt", outcome)
        return "not_done" if outcome == "not_done" else "in_doubt"

    def _decide(self, evidence: Evidence, may_repeat: bool) -> Verdict:
        return decide_verdict(evidence, has_one_write=self.has_one_write, may_repeat=may_repeat)

    def _doubts_retry(self, call: Call | None, may_repeat: bool) -> bool:
        has_retried = call is not None and call.requests.may_have_written_twice
        return has_retried and self._decide(Evidence.RETRIED, may_repeat) is Verdict.IN_DOUBT

    def _find_evidence(self, error: BaseException, handled: BaseException | None, call: Call | None) -> Evidence:
        if _use_not_done(error):
            return Evidence.STATED
        if not isinstance(error, Exception) and not self.has_one_write:
            return Evidence.NONE  # A cancellation in a queue may also have cut short a write in another task.
        if call is not None and call.may_have_acted and not self.trusts_other_errors:
            return Evidence.NONE
        retries_known = call is not None and call.requests.shows_tries and not call.has_written
        outcome = outcome_of(error, handled=handled, retries_known=retries_known)
        if outcome == "not_done":
            is_stated = any(map(_use_not_done, _list_causes(error, handled)))
            return Evidence.STATED if is_stated else Evidence.REJECTED
        if outcome is None and self.trusts_other_errors:
            return Evidence.STATED
        has_only_rejected_writes = call is not None and call.requests.has_only_rejected_writes
        return Evidence.WRITES_REJECTED if outcome is None and has_only_rejected_writes else Evidence.NONE

    def _find_remedy(self, evidence: Evidence, call: Call) -> str:
        """Return the change of code that would have avoided a doubt, or a cause that the error hides, or ""."""
        if call.requests.has_only_redirected_writes:
            return REDIRECTED
        if evidence is Evidence.NONE:
            has_succeeded = call.requests.has_successful_write and not call.requests.has_unconfirmed_write
            if self.has_one_write and has_succeeded:
                return "A write had succeeded, so one_write does not apply. Move what follows it out of the function"
            return ""
        option = f"one_write=[{call.name!r}] to its adapter" if self.is_tool else "one_write=True to its decorator"
        remedy = f"{call.name} may have written before that. If it makes only one write, pass {option}"
        if call.is_effect:  # An idempotent function may have no run for a step.
            remedy += ". If it only reads or calls other effects, make it a @tenure.step"
        return f"{remedy}. Otherwise split it into one function for each write"


def _doubt(text: str, remedy: str) -> Failure:
    if remedy:
        text = f"{shorten(text, CAUSE_BYTES_MAX).removesuffix('.')}. {remedy}"
    return Failure(text, in_doubt=True, remedy=remedy)


def _find_decline(error: BaseException, call: Call | None, *, defers: bool) -> Evidence | None:
    """Return the evidence if the function has answered or was stopped before it has written, or else None."""
    if call is not None and call.has_written:
        return None
    # These are the exceptions with which a tool answers its framework, for example to make the model try again.
    answers = () if call is None else call.loop.answers
    others = [each for each in errors.flatten_group(error) if not isinstance(each, answers)]
    if not others:
        return Evidence.ANSWERED
    is_from_approval = all(isinstance(each, errors.AwaitingApproval | errors.ApprovalRejected) for each in others)
    awaits_approval = call is not None and isinstance(call.rejection, errors.AwaitingApproval)
    if is_from_approval or awaits_approval:
        return Evidence.STATED if call is not None and call.may_await_approval else Evidence.STOPPED
    return Evidence.STOPPED if defers else None


def may_await_approval(earlier: dedup_pb2.Record | None) -> bool:
    """Return whether an operator has settled an effect's last try as not done, or that try was free to wait.

    A doubt withholds the request for approval, so without this the effect would be held again in every attempt.
    """
    if earlier is None or earlier.state != dedup_pb2.RECORD_STATE_RETRYABLE:
        return False
    return earlier.resolved or errors.AwaitingApproval.__name__ in earlier.error


def _is_result(error: BaseException, call: Call | None) -> bool:
    """Return whether the error of a function that has written is its answer, and so its final result."""
    return call is not None and isinstance(error, call.loop.answers) and not call.requests.has_unconfirmed_write


def _find_unconfirmed_write(call: Call) -> errors.Indefinite | None:
    """Return the error for a function that has returned without knowing the outcome of one of its requests."""
    if not call.requests.has_unconfirmed_write:
        return None
    if why := call.requests.explain_doubt():
        return errors.Indefinite(f"{call.name} returned, but {why}")
    message = f"{call.name} returned although one of its requests or emails has an unknown outcome"
    return errors.Indefinite(f"{message}, so it is in doubt. Make each write an effect of its own")


def _use_not_done(error: BaseException) -> bool:
    # NotDone is proof only for the innermost effect. An enclosing one may have acted before it.
    if isinstance(error, errors.NotDone) and not Mark.USED.is_on(error):
        Mark.USED.put_on(error)
        return True
    return False


def _list_causes(error: BaseException, handled: BaseException | None) -> list[BaseException]:
    causes: list[BaseException] = []
    while error.__cause__ is not None and error.__cause__ is not handled and len(causes) < WRAPPERS_MAX:
        error = error.__cause__
        causes.append(error)
    return causes
