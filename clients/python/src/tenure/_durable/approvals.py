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
from contextlib import suppress
from typing import NamedTuple

from tenure._base import errors
from tenure._base.credentials import mask_for_approver
from tenure._base.raised import first_error
from tenure._base.runtime.drivers import Driver
from tenure._durable import decisions
from tenure._durable.calls import Call
from tenure._durable.decisions import Action
from tenure._durable.inputs import is_within
from tenure._durable.state import RunState
from tenure._inspection.identity.arguments import can_digest, digest, exactly
from tenure._inspection.identity.input_values import Reader, digest_copy, has_objects, show_copy
from tenure._inspection.identity.older_approvals import KEY_PART_DIGITS, list_released_keys, released_action_key
from tenure.v1 import job_pb2

# The limits of one report. A later attempt files the requests beyond them.
REQUESTS_MAX = 1_000
REQUEST_BYTES_MAX = 800_000
# An attribute that differs in every attempt would ask forever. The call fails after this many decisions.
CHANGES_OF_SELF_MAX = 3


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
            raise run.reject(errors.UnsupportedType(f"{message}. Mark its class, or pass plain data")) from None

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
        """Return the call's approval key, the inputs to show as they are now, and the verdict about them, if any."""
        effect = self._call.key
        named, instance = self._arguments()
        further, wholes = self._read_inputs(named)
        plain = {name: each for name, each in named.items() if name not in further}
        if wholes:
            # Only the second part depends on more than plain arguments (`_check_self_is_stable`).
            keys = [f"{digest([effect, plain])[:KEY_PART_DIGITS]}.{each[1:KEY_PART_DIGITS]}" for each in wholes]
        else:
            keys = [digest([effect, named])]
        verdict = next(filter(None, map(self._state.decisions.get, keys)), None)
        if verdict is None and wholes:
            with suppress(TypeError, ValueError, RecursionError):  # No older release could ask about such arguments.
                verdict = self._find_older_verdict(named, instance)
        return _Subject(keys[0], further | plain, verdict)

    def _read_inputs(self, named: Mapping[str, object]) -> tuple[dict[str, object], list[str]]:
        """Return the inputs other than plain arguments, and two digests of all, if there are any such inputs.

        The second is that of a request that was made while SQLAlchemy's rows were expired.
        """
        if self._call.inputs is None:
            return {}, []
        sources = self._call.inputs.sources
        # An approval covers the exact arguments, whatever may differ once the effect has happened.
        varies = [name for name in sources.varies if not is_within(name, named)]
        reader = Reader(varies, self._call.inputs.is_restored)
        copy = reader.read_inputs(sources.read())
        if reader.undeclared:
            raise TypeError(f"{', '.join(reader.undeclared)} is neither data nor a resource")
        further = {name: each for name, each in copy.items() if name not in named or not can_digest(named[name])}
        if not further and not has_objects(copy):
            return {}, []
        while_expired = digest_copy([copy, _list_columns(reader)])
        reader.add_loaded_columns()
        columns = _list_columns(reader)
        # The variables of a function from before the run are like constants of its code, which nobody is shown.
        constants = [name for name, each in sources.captured.items() if each.first and name not in named]
        inputs = ((name, each) for name, each in (further | columns).items() if name not in constants)
        shown = {name: show_copy(each, hides_private=True) for name, each in inputs}
        shown = {name: each for name, each in shown.items() if name in named or each not in (None, {})}
        return shown, [digest_copy([copy, columns]), while_expired]

    def _find_older_verdict(self, named: Mapping[str, object], instance: object) -> job_pb2.ActionDecision | None:
        """Return the verdict about a request for this call that an older release has made under another key."""
        effect = self._call.key
        verdicts = self._state.decisions
        if instance is not None:
            verdict = verdicts.get(released_action_key(effect, named, instance))
            if verdict is not None and not verdict.effect:  # Only release 0.4.0 omits ``effect``.
                return verdict
        if not any(each.effect in (effect, "") and "." not in each.key for each in verdicts.values()):
            return None
        assert self._call.inputs is not None
        keys = list_released_keys(effect, named, instance, self._call.inputs.older.list_shown())
        return next(filter(None, map(verdicts.get, keys)), None)

    def _check_self_is_stable(self, key: str) -> None:
        """Raise if people keep deciding this call, and each verdict is voided by new values of ``self``."""
        answers = filter(decisions.is_from_a_person, self._state.decisions.values())
        call_part = key[:KEY_PART_DIGITS]  # the same for any values of ``self``
        count = sum(each.key.startswith(call_part) for each in answers)
        if count >= CHANGES_OF_SELF_MAX:
            message = (
                f"{self._call.name} was decided {count} times, but its object or its variables differ again. Name a "
                "counter or a time in varies=. Compute any other changing value in a step, and pass it as an argument"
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


def _list_columns(reader: Reader) -> dict[str, object]:
    return {name: next(iter(each.values())) if len(each) == 1 else each for name, each in reader.columns.items()}


def _rejection(call: Call, verdict: job_pb2.ActionDecision) -> errors.ApprovalRejected:
    facts = {"actor": verdict.actor, "explanation": verdict.reason}
    if not verdict.actor:
        message = f"{call.name} was not performed, because nobody approved it in time"
        return errors.ApprovalRejected(message, reason="APPROVAL_EXPIRED", facts=facts)
    message = f"{call.name} was not performed, because {verdict.actor} rejected it"
    return errors.ApprovalRejected(
        f"{message}: {verdict.reason}" if verdict.reason else message, reason="APPROVAL_REJECTED", facts=facts
    )
