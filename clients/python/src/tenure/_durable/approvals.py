"""The approval of one call of an effect.

A *verdict* is the answer to a request for approval. Its *subject* is the effect together with its arguments.

Rules (requirement 18 of docs/reference/protocol.md)
  * A verdict is about one effect with exactly the arguments of its request, which shows their credentials masked.
    Every later attempt gets it. Its other inputs (inputs.py) count as arguments.
  * A call without a verdict makes its run *wait*: no new effect starts, and the run's report files all requests,
    whatever the handler returns or raises.
  * A waiting call raises only once the run's other calls have finished, because the exception may cancel them.
    After that, no step starts and no checkpoint is saved, because it might rest on the missing result.
  * An effect that encloses a waiting call runs again from its start, so it must not have acted yet.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
from typing import NamedTuple

from tenure._base import errors
from tenure._base.credentials import mask_for_approver
from tenure._base.raised import first_error
from tenure._base.runtime.drivers import Driver
from tenure._durable import decisions
from tenure._durable.calls import Call
from tenure._durable.decisions import Action
from tenure._durable.state import RunState
from tenure._inspection.identity.arguments import digest, exactly
from tenure._inspection.identity.instances import plain_data, public_attributes
from tenure._inspection.identity.older_approvals import released_action_key
from tenure.v1 import job_pb2

# The limits of one report. A later attempt files the requests beyond them.
REQUESTS_MAX = 1_000
REQUEST_BYTES_MAX = 800_000
# An attribute that differs in every attempt would ask forever. The call fails after this many decisions.
CHANGES_OF_SELF_MAX = 3
# A method's key has two parts of this length. Only the second depends on the values of ``self``.
KEY_PART_DIGITS = 32


class _Subject(NamedTuple):
    """A call with exactly the arguments that an approver sees."""

    key: str
    arguments: Mapping[str, object]
    verdict: job_pb2.ActionDecision | None


class Approval:
    """The approval of one call. ``is_needed`` and ``arguments`` are bound to the call."""

    def __init__(
        self,
        run: RunState,
        call: Call,
        is_needed: Callable[[], object] | bool,
        arguments: Callable[[], tuple[Mapping[str, object], object]],
    ) -> None:
        self._state = run
        self._call = call
        self._is_needed = is_needed
        self._arguments = arguments

    async def check(self, driver: Driver) -> None:
        """Return if the call may start with its present arguments. Raises ApprovalRejected or AwaitingApproval."""
        run = self._state
        is_required = await self._is_required_by_option(driver)
        if not decisions.needs_approval(self._call.key, run.decisions.values(), is_required=is_required):
            self.check_not_rejected()
            return
        try:
            subject = self._find_subject()
            shown = json.dumps(mask_for_approver(exactly(subject.arguments)), ensure_ascii=False)
        except (TypeError, ValueError, RecursionError) as error:
            message = f"the arguments of {self._call.name} cannot be shown to an approver ({error})"
            raise run.reject(errors.UnsupportedType(f"{message}. Pass only plain data")) from None

        # WAIT means that there is no verdict yet, and REPLAY that it is a rejection. An approved call just returns.
        action = decisions.decide_approval(subject.verdict, is_needed=True).action
        if action is Action.WAIT:
            self._check_self_is_stable(subject.key)
            self._request(subject.key, shown.encode(errors="backslashreplace").decode())
        elif action is Action.REPLAY:
            assert subject.verdict is not None
            raise _rejection(self._call, subject.verdict)

    def check_not_rejected(self) -> None:
        """Raise ApprovalRejected if exactly this call was rejected, even if other arguments were approved later."""
        has_no_rejection = all(each.approved for each in self._state.decisions.values())
        if has_no_rejection:
            return
        try:
            verdict = self._find_subject().verdict
        except (TypeError, ValueError, RecursionError):
            return  # These arguments cannot be shown to an approver, so nobody has rejected them.
        is_rejected = decisions.decide_approval(verdict, is_needed=False).action is Action.REPLAY
        if is_rejected:
            assert verdict is not None
            raise _rejection(self._call, verdict)

    async def _is_required_by_option(self, driver: Driver) -> bool:
        """Return whether the effect's ``approval`` option, a bool or a function, requires one for this call."""
        if not callable(self._is_needed):
            return self._is_needed
        answer, error, cancelled = await driver.call(self._is_needed)
        failure = first_error(cancelled, error)
        if failure is not None:
            raise failure
        if answer is None:
            message = (
                f"{self._call.name} has not started, because its approval function has returned None. "
                "Return True or False on every path"
            )
            raise self._state.reject(errors.InvalidArgument(message, facts={"field": "approval"}))
        return bool(answer)

    def _find_subject(self) -> _Subject:
        """Return the call's approval key, the arguments to show, and the verdict about them, if any."""
        effect = self._call.key
        verdicts = self._state.decisions
        named, instance = self._arguments()
        self_data = plain_data(public_attributes(instance))
        shown: dict[str, object] = {"self": self_data} if self_data else {}
        # Captured variables and the fields of inner objects count like those of ``self``.
        inputs = self._call.inputs
        further = inputs.describe_further([*named, *(f"self.{each}" for each in self_data)]) if inputs else {}
        key = _make_key(effect, named, self_data | further)
        verdict = verdicts.get(key)
        if verdict is None and further:  # Release 0.9.0 has asked without them.
            verdict = verdicts.get(_make_key(effect, named, self_data))
        # An older release may have asked for the same call of a method under another key.
        if verdict is None and instance is not None:
            older_verdict = verdicts.get(released_action_key(effect, named, instance))
            if older_verdict is not None and not older_verdict.effect:  # Only older releases omit ``effect``.
                verdict = older_verdict
        return _Subject(key, {**shown, **further, **named}, verdict)

    def _check_self_is_stable(self, key: str) -> None:
        """Raise if people keep deciding this call, and each verdict is voided by new values of ``self``."""
        answers = filter(decisions.is_from_a_person, self._state.decisions.values())
        call_part = key[:KEY_PART_DIGITS]  # the same for any values of ``self``
        count = sum(each.key.startswith(call_part) for each in answers)
        if count >= CHANGES_OF_SELF_MAX:
            message = (
                f"{self._call.name} was decided {count} times, but the public attributes of its object differ again. "
                "Start the name of a counter or a time with an underscore. Compute any other changing value in a "
                "step, and pass it as an argument"
            )
            raise self._state.reject(errors.InvalidArgument(message))

    def _request(self, key: str, arguments: str) -> None:
        """Add a request for approval to the run's report, if it fits, and raise AwaitingApproval."""
        run = self._state
        call = self._call
        self._check_nothing_written()

        request = job_pb2.ActionRequest(
            key=key, function=call.name, arguments=arguments, effect=call.key, job_scope=call.has_job_scope
        )
        if request.ByteSize() > REQUEST_BYTES_MAX:
            message = (
                f"the arguments of {call.name} have {request.ByteSize():,} bytes, and an approver can be shown "
                f"{REQUEST_BYTES_MAX:,} (a fixed limit). Pass a reference to the data"
            )
            raise run.reject(errors.TooLarge(message))

        # If the report is full, the call waits all the same, and a later attempt files its request.
        if len(run.requests) < REQUESTS_MAX:
            size = sum(each.ByteSize() for each in list(run.requests.values()))
            if size + request.ByteSize() <= REQUEST_BYTES_MAX:
                run.requests[key] = request
        raise run.reject(errors.AwaitingApproval(f"{call.name} waits for an approval"))

    def _check_nothing_written(self) -> None:
        """Raise if this call or an enclosing one has acted, because they all run again after the verdict."""
        for each in self._call.with_parents():
            if each.has_written:
                message = (
                    f"{self._call.name} needs an approval, but {each.name} has already acted, and would repeat that. "
                    "Put its request or command into an effect or a step of its own"
                )
                raise self._state.reject(errors.InvalidArgument(message))


def _make_key(effect: str, named: Mapping[str, object], self_data: Mapping[str, object]) -> str:
    key = digest([effect, named])
    if not self_data:
        return key
    # Only the second part depends on the values of ``self``. `_check_self_is_stable` uses the first part to find the
    # verdicts about the same call with other values.
    return digest([key, sorted(self_data)])[:KEY_PART_DIGITS] + digest(self_data)[:KEY_PART_DIGITS]


def _rejection(call: Call, verdict: job_pb2.ActionDecision) -> errors.ApprovalRejected:
    facts = {"actor": verdict.actor, "explanation": verdict.reason}
    if not verdict.actor:
        message = f"{call.name} was not performed, because nobody approved it in time"
        return errors.ApprovalRejected(message, reason="APPROVAL_EXPIRED", facts=facts)
    message = f"{call.name} was not performed, because {verdict.actor} rejected it"
    return errors.ApprovalRejected(
        f"{message}: {verdict.reason}" if verdict.reason else message, reason="APPROVAL_REJECTED", facts=facts
    )
