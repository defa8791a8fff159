"""The base class of all services, with helpers to propose changes and to read state."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Any, TypeVar

from google.protobuf.message import Message
from msgspec.structs import replace
from tenure.v1 import lease_pb2

from sidecar.core.coordination.commands import ResolveRecord
from sidecar.core.coordination.sealed_records import Read
from sidecar.core.kernel.commands import Command, RequestKey
from sidecar.core.kernel.identity import Author
from sidecar.core.kernel.results import Rejected
from sidecar.proposer import Failed, Outcome
from sidecar.sealed_rows import Found
from sidecar.services.calls import fields as check
from sidecar.services.calls.access.audit_log import object_of, with_audit_log
from sidecar.services.calls.caller import Answer, Caller, build_or_error
from sidecar.services.calls.errors import Problem, error_from_outcome, problem
from sidecar.services.calls.notices import EventDispatcher
from sidecar.services.calls.reads import UNREADABLE, Reads, is_listing
from sidecar.services.node_runtime import NodeRuntime

T = TypeVar("T")
# Builds the response from a command's result. May raise ApiError.
BuildResponse = Callable[[Any], Message]

_CONSISTENCY_NAMES = {int(number): name for name, number in lease_pb2.Consistency.items()}


class Resource:
    """The operations on one kind of resource. Each operation is named after its RPC method, in snake_case.

    An operation takes the request, the caller and a callback for the response. It raises ApiError for bad input. If it
    can be cancelled, it returns a ``Running`` handle. Most operations use callbacks instead of coroutines, because a
    stream can start a thousand of them at once.
    """

    def __init__(self, runtime: NodeRuntime, notices: EventDispatcher, reads: Reads) -> None:
        self._runtime = runtime
        self._proposer = runtime.proposer
        self._machine = runtime.proposer.machine
        self._notices = notices
        self._reads = reads
        self._set_up()

    def _set_up(self) -> None:
        """Create the resource's own state, if it has any."""

    def _change(
        self, command: Command, request: Any, caller: Caller, answer: Answer, build_response: BuildResponse
    ) -> None:
        """Propose a command under the request's id, and respond with a message built from its result."""
        self._propose(command, caller.key(request.request_id), caller, answer, build_response)

    def _propose(
        self, command: Command, key: RequestKey, caller: Caller, answer: Answer, build_response: BuildResponse
    ) -> None:
        """Propose a command under ``key``, write its audit line, and respond with its result or error."""
        by = self._author(command, caller)

        def on_outcome(outcome: Outcome) -> None:
            if isinstance(outcome, Rejected):
                # The session may be repeating a change that has already succeeded (repeats.py).
                outcome = self._notices.ends.find_original_result(command) or outcome
            self.answer_with(caller, answer, build_response, outcome)

        logged = by
        if by is not None and isinstance(command, ResolveRecord):  # No erasure reaches a log.
            logged = replace(by, object=caller.hide_key(by.object))
        done = with_audit_log(logged, command, on_outcome)
        self._proposer.submit(command, done, timeout_ms=max(1, caller.timeout_ms), key=key, by=by)

    def answer_with(self, caller: Caller, answer: Answer, build_response: BuildResponse, outcome: Outcome) -> None:
        """Turn a proposal's outcome into a response or an error, and pass that to ``answer``."""
        if isinstance(outcome, (Rejected, Failed)):
            answer(error_from_outcome(outcome))
        else:
            self._reads.with_sealed(caller, partial(build_response, outcome), answer)

    def _author(self, command: Command, caller: Caller) -> Author | None:
        """Return the author for the audit log.

        Return None if the command names no actor. Routine agent calls name none, so they are not audited.
        """
        return caller.author(self.object_of(command)) if getattr(command, "actor", "") else None

    def object_of(self, command: Command) -> str:
        return object_of(self._machine, command)

    def _read(
        self, request: Any, caller: Caller, answer: Answer, produce: Callable[[lease_pb2.ReadInfo], Message]
    ) -> None:
        """Read with the consistency that the request specifies. The default is linearizable."""
        linearizable = is_linearizable(request)

        def build() -> Message:
            return produce(self._reads.info(linearizable=linearizable))

        respond = partial(self._reads.with_sealed, caller, build, answer, is_listing=is_listing(caller))
        self._reads.read(caller, respond, answer, linearizable=linearizable)

    def _read_sealed(
        self,
        request: Any,
        caller: Caller,
        answer: Answer,
        plan: Callable[[], Read[T]],
        produce: Callable[[T, lease_pb2.ReadInfo], Message],
    ) -> None:
        """Like ``_read``, for rows that may be on disk. ``produce`` receives the result of the planned read."""
        linearizable = is_linearizable(request)

        def start() -> None:
            info = self._reads.info(linearizable=linearizable)
            read = plan()

            def respond(found: Found) -> None:
                answer(produce(read.finish(found), info))

            def on_found(found: Found | None) -> None:
                if found is None:
                    answer(problem(Problem.READ_NOT_CONFIRMED, UNREADABLE))
                else:
                    self._reads.read(caller, partial(respond, found), answer, linearizable=False)  # It needs a turn.

            if read.query is None:
                respond(Found([]))
            else:
                self._runtime.lookups.select(read.query, caller.timeout_ms / 1000, on_found)

        self._reads.read(caller, start, answer, linearizable=linearizable)

    def _read_then(self, caller: Caller, answer: Answer, proceed: Callable[[Caller], None]) -> None:
        """Wait until this node is up to date, then call ``proceed`` with the caller's remaining timeout.

        ``proceed`` must either respond or raise ApiError.
        """
        loop = asyncio.get_running_loop()
        started_s = loop.time()

        def respond() -> None:
            proceed(caller.within(max(1, caller.timeout_ms - int((loop.time() - started_s) * 1000))))

        self._reads.read(caller, respond, answer, linearizable=True)


def is_linearizable(request: Any) -> bool:
    consistency = getattr(request, "consistency", lease_pb2.CONSISTENCY_LINEARIZABLE)
    return check.choice(consistency, "consistency", _CONSISTENCY_NAMES) != lease_pb2.CONSISTENCY_LOCAL


def revision_response(response: Callable[..., Message]) -> BuildResponse:
    """Return a builder for a response whose only field is the result's revision."""
    return lambda result: response(revision=result.revision)


def respond_to_outcome(answer: Answer, build_response: BuildResponse) -> Callable[[Outcome], None]:
    """Return a callback like ``Resource.answer_with``, for a response that needs no sealed work."""

    def respond(outcome: Outcome) -> None:
        if isinstance(outcome, (Rejected, Failed)):
            answer(error_from_outcome(outcome))
        else:
            answer(build_or_error(build_response, outcome))

    return respond
