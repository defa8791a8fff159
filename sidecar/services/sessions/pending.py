"""The pending operations of one agent stream, from their arrival to their response.

Rules:
1. Operations start in order, each when its turn comes (calls/turns.py), and complete in any order. Each gets exactly
   one response while the stream is open. Those that still wait when it ends never start, so the agent resends them.
2. A resent operation gets the remembered result of its id, even a rejection. Only a new id is a new request.
3. An operation that may be a repeat is not reported as not applied when it leaves the queue unstarted. That covers
   every id that this stream may have started before. After a resume, it also covers the first operations, as many as
   an earlier stream can have left unanswered, because an agent resends those first.
4. An acquire or begin that waits in the cluster does not count against OPERATIONS_MAX, nor does its resend. The agent
   is notified of the wait, so that its acknowledgements can pass it.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from contextlib import ExitStack
from copy import deepcopy
from functools import partial
from typing import Any, NamedTuple

from google.protobuf.message import Message
from msgspec.structs import replace
from tenure.v1 import session_pb2

from sidecar.observability.overload import Source
from sidecar.services.calls import fields as check
from sidecar.services.calls.caller import Admission, Answer, Operation, Peer
from sidecar.services.calls.errors import ApiError, Problem, outcome_unknown, problem
from sidecar.services.calls.message_memory import SMALL_BYTES, overloaded
from sidecar.services.calls.queued_calls import QueuedCall
from sidecar.services.calls.turns import Turns
from sidecar.services.calls.unknown_fields import reject_unknown_fields
from sidecar.services.calls.wire import WINDOW_BYTES
from sidecar.services.node_runtime import NodeRuntime
from sidecar.services.sessions.outbox import Outbox

log = logging.getLogger("tenure.services")

OPERATIONS_MAX = 1_024
# Operations that end work may exceed that limit by this many.
ENDINGS_MAX = 1_024
WAITS_MAX = 30_000  # Further waits count like other operations.


class StreamServices(NamedTuple):
    """The services that all streams share. ``by_body`` is keyed by the field names of ``Operation.body``."""

    runtime: NodeRuntime
    admission: Admission
    turns: Turns
    by_body: dict[str, Operation]


class PendingOperations:
    """``on_start`` receives an operation's body name and request. ``on_answer`` gets the operation and its result."""

    def __init__(
        self,
        services: StreamServices,
        peer: Peer,
        outbox: Outbox,
        on_start: Callable[[str, Any], None],
        on_answer: Callable[[str, session_pb2.Operation, Message | ApiError], None],
    ) -> None:
        self._services = services
        self._peer = peer
        self._outbox = outbox
        self._on_start = on_start
        self._on_answer = on_answer
        self._loop = asyncio.get_running_loop()
        self._source = Source("")
        self._pending: dict[int, tuple[session_pb2.Operation, QueuedCall]] = {}
        self._waits: set[int] = set()
        self._reads: set[asyncio.Task[None]] = set()
        # These free the memory that is counted for large requests, by id, and for the large responses in the outbox.
        self._large: dict[int, Callable[[], None]] = {}
        self.unsent = ExitStack()
        self._acknowledged = 0
        # Rule 3: the highest id that may have been started, and how many more operations may be resent ones.
        self._started_id = 0
        self._resends_left = 0

    def open(self, source: Source, *, is_first_stream: bool) -> None:
        self._source = source
        self._started_id = self._services.runtime.proposer.machine.last_operation(source.session)
        self._resends_left = 0 if is_first_stream else OPERATIONS_MAX + ENDINGS_MAX

    def receive(self, request: session_pb2.ConnectRequest, arrived_s: float) -> None:
        """Queue a message's operations, and then apply its cancellations. Raise ApiError if the stream must end."""
        self._acknowledged = max(self._acknowledged, request.acknowledged_id)
        if self._outbox.ended:
            return
        cancelled_ids = frozenset(request.cancelled_ids)
        # An operation that waits would keep its whole message in memory.
        is_shared = len(request.operations) > 1 and request.ByteSize() > WINDOW_BYTES
        for operation in map(deepcopy, request.operations) if is_shared else request.operations:
            self._enqueue(operation, arrived_s, given_up=operation.id in cancelled_ids)
        for number in request.cancelled_ids:
            if number in self._pending:
                self._pending[number][1].give_up()

    def includes(self, body: str) -> bool:
        return any(operation.WhichOneof("body") == body for operation, _ in self._pending.values())

    def drop_queued(self) -> None:
        for _, call in self._pending.values():
            call.withdraw()

    def drop(self) -> None:
        for _, call in self._pending.values():
            call.drop()
        for release in self._large.values():
            release()
        self._large.clear()
        # Break the cycles, or the stream's messages would stay in memory, uncounted, until a full collection.
        self._pending.clear()
        self._on_start = lambda *_: None
        self._on_answer = lambda *_: None
        self._outbox.end()

    def _enqueue(self, operation: session_pb2.Operation, arrived_s: float, *, given_up: bool) -> None:
        """Track an operation until its response, unless it is a duplicate."""
        number = operation.id
        if number < 1:
            raise problem(Problem.STREAM_PROTOCOL, "ids of operations start at 1", field="id", value=number)
        if number in self._pending:
            if self._pending[number][0] != operation:
                message = f"operation {number} is already running with a different body"
                raise problem(Problem.STREAM_PROTOCOL, message, field="id")
            return  # The operation in progress sends the response.
        body = operation.WhichOneof("body") or "none"
        answer = partial(self._answer, operation, body, arrived_s)
        is_resent = number <= self._started_id
        may_be_repeat = is_resent or self._resends_left > 0
        self._resends_left -= 1
        if may_be_repeat:
            self._started_id = max(self._started_id, number)
        try:
            wanted = self._check(operation, body)
            if (size := operation.ByteSize()) > SMALL_BYTES:
                self._large[number] = self._hold(wanted, size, may_be_applied=may_be_repeat)
        except ApiError as error:
            answer(error)
            return
        if is_resent and wanted.undoable and len(self._waits) < WAITS_MAX:
            self._waits.add(number)
        begin = partial(self._begin, operation, body, answer, self._acknowledged)
        call = QueuedCall(self._services.turns, wanted, begin, answer, may_be_repeat, given_up)
        self._pending[number] = (operation, call)
        call.enqueue(self._source, operation.timeout_ms)

    def _check(self, operation: session_pb2.Operation, body: str) -> Operation:
        """Return what serves the operation. Raise ApiError if it is malformed or the stream is full."""
        wanted = self._services.by_body.get(body)
        limit = OPERATIONS_MAX + (ENDINGS_MAX if wanted and wanted.ends_work else 0)
        if len(self._pending) - len(self._waits) >= limit:
            message = f"{OPERATIONS_MAX} operations are already pending on this stream (a fixed limit)"
            raise problem(Problem.STREAM_OPERATIONS_FULL, message, limit=OPERATIONS_MAX)
        reject_unknown_fields(operation, deep=False)
        if wanted is None:
            raise problem(Problem.FIELD_REQUIRED, "the operation has no body", field="body")
        if not operation.timeout_ms:
            raise problem(Problem.DEADLINE_REQUIRED, "the operation has no timeout_ms", field="timeout_ms")
        check.number(operation.timeout_ms, "timeout_ms", 1, check.DEADLINE_MAX_MS)
        return wanted

    def _hold(self, wanted: Operation, size: int, *, may_be_applied: bool) -> Callable[[], None]:
        owner = (self._source.tenant, wanted.name)
        return self._services.admission.memory.hold(owner, size, may_be_applied=may_be_applied and wanted.changes)

    def _begin(
        self,
        operation: session_pb2.Operation,
        body: str,
        answer: Answer,
        acknowledged: int,
        waited_ms: int,
        given_up: bool,
    ) -> Any:
        """Admit an operation, and call its service. Return its handle if it can be cancelled."""
        number = operation.id
        if number > self._started_id:
            self._started_id = number
        request = getattr(operation, body)
        wanted = self._services.by_body[body]
        tenant, session, _, _ = self._source
        caller = self._services.admission.admit(
            wanted, request, self._peer, operation.timeout_ms - waited_ms, tenant, session, number, acknowledged
        )
        if given_up:
            caller = replace(caller, given_up=True)
        self._on_start(body, request)
        if wanted.undoable:
            running = wanted.serve(request, caller, answer)
            running.on_queued = partial(self._on_queued, number)
            return running
        if not wanted.is_coroutine:
            return wanted.serve(request, caller, answer)
        task = self._loop.create_task(_answer_read(wanted.serve(request, caller), answer))
        self._reads.add(task)
        task.add_done_callback(self._reads.discard)
        return None

    def _on_queued(self, number: int) -> None:
        if number in self._pending and (number in self._waits or len(self._waits) < WAITS_MAX):
            self._waits.add(number)
            push = session_pb2.Push(queued_id=number)
            self._outbox.reserve(push).pushes.append(push)

    def _answer(
        self, operation: session_pb2.Operation, body: str, arrived_s: float, result: Message | ApiError
    ) -> None:
        """Queue an operation's response or error, and record its metrics."""
        number = operation.id
        self._pending.pop(number, None)
        # One commit can grant or end all the waits of a stream.
        was_campaign = number in self._waits and body == "acquire_lease"
        self._waits.discard(number)
        if number in self._large:
            self._large.pop(number)()
        if not isinstance(result, ApiError) and (size := result.ByteSize()) > SMALL_BYTES and not self._outbox.ended:
            wanted = self._services.by_body[body]
            try:
                if not self._outbox.fits(size):  # The agent repeats the operation. An overflow would end its stream.
                    raise overloaded(may_be_applied=wanted.changes)
                self.unsent.callback(self._hold(wanted, size, may_be_applied=True))
            except ApiError as full:
                result = full.with_traceback(None)
        code = "OK"
        if isinstance(result, ApiError):
            if result.reason == "REQUEST_FORGOTTEN" and number > self._acknowledged:
                result = outcome_unknown(f"the result of operation {number} was dropped for newer ones", result.reason)
            code = result.code.name
            error = result.on_stream()
            self._outbox.reserve(error, is_bounded=was_campaign).results.add(id=number, error=error)
        else:
            self._outbox.reserve(result, is_bounded=was_campaign and size <= SMALL_BYTES).results.add(
                id=number, **{body: result}
            )
        seconds = self._loop.time() - arrived_s
        self._services.runtime.observe_request("tenure.v1.SessionService", f"Connect/{body}", code, seconds)
        self._on_answer(body, operation, result)


async def _answer_read(reading: Awaitable[Message], answer: Answer) -> None:
    try:
        answer(await reading)
    except ApiError as error:
        answer(error)
    except Exception:
        log.exception("a stream operation failed")
        answer(problem(Problem.INTERNAL, "internal error; see the sidecar's log for details"))
