"""The approval of one call of an effect.

Rules (requirement 18 of docs/reference/protocol.md)
  * A decision is about one effect with exactly the arguments that the approver saw. Every later attempt gets it.
  * A call without a decision makes its run *wait*: no new effect starts, and the run's report files all requests,
    whatever the handler returns or raises.
  * A waiting call raises only once the run's other calls have finished, because the exception may cancel them.
    After that, no step starts and no checkpoint is saved, because it might rest on the missing result.
  * An effect that encloses a waiting call runs again from its start, so it must not have acted yet.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping

from tenure import errors
from tenure._effects.arguments import digest, exactly
from tenure._effects.calls import Call
from tenure._effects.drivers import Driver
from tenure._effects.state import RunState
from tenure.v1 import job_pb2

__all__ = ["Approval"]

# The limits of one report. A later attempt files the requests beyond them.
REQUESTS_MAX, REQUEST_BYTES_MAX = 1_000, 800_000


class Approval:
    """The approval of one call. ``is_needed`` and ``arguments`` are bound to the call."""

    def __init__(
        self,
        run: RunState,
        call: Call,
        is_needed: Callable[[], object] | bool,
        arguments: Callable[[], Mapping[str, object]],
    ) -> None:
        self._state, self._call, self._is_needed, self._arguments = run, call, is_needed, arguments

    async def check(self, driver: Driver) -> None:
        """Return if the call may start with its present arguments. Raises ApprovalRejected or AwaitingApproval."""
        run, call, needed = self._state, self._call, self._is_needed
        if callable(needed):
            needed, error, cancelled = await driver.call(needed)
            if failure := cancelled or error:
                raise failure
        if not needed and not run.decisions:
            return
        try:
            arguments = self._arguments()
            key, shown = digest([call.key, arguments]), json.dumps(exactly(arguments), ensure_ascii=False)
        except (TypeError, ValueError, RecursionError) as error:
            if not needed:
                return
            message = f"the arguments of {call.name} cannot be shown to an approver ({error}). Pass only plain data"
            raise run.reject(errors.UnsupportedType(message)) from None
        if (decision := run.decisions.get(key)) is None and needed:
            self._request(key, shown.encode(errors="backslashreplace").decode())
        if decision is not None and not decision.approved:
            raise _rejection(call, decision)

    def _request(self, key: str, arguments: str) -> None:
        run, call = self._state, self._call
        if acted := next((each for each in call.with_parents() if each.has_written), None):
            message = f"{call.name} needs an approval, but {acted.name} has already acted, and would repeat that"
            raise run.reject(
                errors.InvalidArgument(f"{message}. Put its request or command into an effect or a step of its own")
            )
        request = job_pb2.ActionRequest(key=key, function=call.name, arguments=arguments)
        if request.ByteSize() > REQUEST_BYTES_MAX:
            message = f"the arguments of {call.name} have {request.ByteSize():,} bytes, and an approver can be shown"
            raise run.reject(errors.TooLarge(f"{message} {REQUEST_BYTES_MAX:,}. Pass a reference to the data"))
        if len(run.requests) < REQUESTS_MAX:
            size = sum(each.ByteSize() for each in list(run.requests.values()))
            if size + request.ByteSize() <= REQUEST_BYTES_MAX:
                run.requests[key] = request
        raise run.reject(errors.AwaitingApproval(f"{call.name} waits for an approval"))


def _rejection(call: Call, decision: job_pb2.ActionDecision) -> errors.ApprovalRejected:
    facts = {"actor": decision.actor, "explanation": decision.reason}
    if not decision.actor:
        message = f"{call.name} was not performed, because nobody approved it in time"
        return errors.ApprovalRejected(message, reason="APPROVAL_EXPIRED", facts=facts)
    message = f"{call.name} was not performed, because {decision.actor} rejected it"
    return errors.ApprovalRejected(
        f"{message}: {decision.reason}" if decision.reason else message, reason="APPROVAL_REJECTED", facts=facts
    )
