"""Support for operations that wait, and for undoing them after their caller has gone.

A *grant* is what a successful operation gives its caller, such as a lease. The cluster remembers the result of each
request under the request's key, and returns that result again if the request is retried.

Rules:
1. A call undoes a grant that it could not deliver. The cluster rejects that undo if any other call has received the
   same grant, whichever of them came first (core/coordination/requests.py).
2. A call that is being undone gets its response only after the undo has committed. Otherwise an agent on a stream would
   receive "outcome unknown", retry, and get a new grant. Until that retry, other clients would see a holder that is
   unaware of its grant.
3. When a stream breaks, its waiting operations stay in their queues, because the agent may resume and resend them. They
   leave the queues when the session ends or the wait times out. ``drop`` forgets such a call without undoing it.
4. A grant is reported only if the caller still holds it. A retry gets the remembered result, but by then the grant may
   have been lost or given to another session.
5. Every final answer is a remembered result, so that a late try gets it too, and changes nothing. A begin or a claim
   that waits is proposed in *rounds*, each under its own derived key. Only a round that is marked as the last may
   answer that there is nothing to do. A try that gets the result of such a round goes no further.
6. A stream operation that waits can outlive its remembered result, because acknowledgements pass it. When it is resent,
   an acquire is answered from its lease, and a begin continues under its latest derived key.
"""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Callable
from hashlib import blake2b
from typing import Any, Generic, Protocol, TypeVar

from google.protobuf.message import Message
from msgspec.structs import replace

from sidecar.core.coordination.commands import CancelWait
from sidecar.core.coordinator.coordinator import Coordinator
from sidecar.core.kernel.commands import Command, RequestKey
from sidecar.core.kernel.results import Reason, Rejected
from sidecar.proposer import AsyncProposer, Failed, Failure, Outcome
from sidecar.services.calls.caller import Answer
from sidecar.services.calls.errors import ApiError, error_from_outcome

RETRY_TIMEOUT_MS = 5_000
RETRY_PAUSE_S = 0.5
LAST_ROUND_MS = 250  # A wait ends this long before the call's deadline.

C = TypeVar("C", bound=Command)


class Running(Protocol):
    """A handle for an operation in progress."""

    def give_up(self) -> None:
        """Cancel the operation. The caller still receives a response."""

    def drop(self) -> None:
        """Forget the operation without undoing it, because no response can be delivered any more."""


class FirstResponse:
    """Forwards the first response and ignores later responses."""

    __slots__ = ("_answer", "answered")

    def __init__(self, answer: Answer) -> None:
        self._answer = answer
        self.answered = False

    def __call__(self, answer: Message | ApiError) -> None:
        if not self.answered:
            self.answered = True
            self._answer(answer)


class WaitingCall(ABC, Generic[C]):
    """A call that proposes a command, may wait for an event, and may then propose the command again."""

    on_queued: Callable[[], None] | None = None  # A stream sets this, to learn that the call waits (rule 6).

    def __init__(
        self,
        proposer: AsyncProposer[Coordinator],
        command: C,
        key: RequestKey,
        wait_ms: int,
        timeout_ms: int,
        answer: Answer,
    ) -> None:
        self._proposer = proposer
        self._command = command
        self._answer = FirstResponse(answer)
        self._key = key
        self._loop = asyncio.get_running_loop()
        now_s = self._loop.time()
        self._deadline_s = now_s + timeout_ms / 1000
        self._wait_until_s = min(now_s + wait_ms / 1000, self._deadline_s)
        self._given_up = False
        self._dropped = False
        self._wait_cleanups: list[Callable[[], None]] = []  # These remove the event callback and the timers.

    @property
    def _is_waiting(self) -> bool:
        return bool(self._wait_cleanups)

    @abstractmethod
    def _on_outcome(self, outcome: Outcome) -> None: ...

    def drop(self) -> None:
        self._dropped = True
        self._stop_waiting()

    def _left_ms(self) -> int:
        return max(1, int((self._deadline_s - self._loop.time()) * 1000))

    def _is_forgotten(self, outcome: Outcome) -> bool:
        return isinstance(outcome, Rejected) and outcome.reason is Reason.REQUEST_FORGOTTEN

    def _start_waiting(self, remove_callback: Callable[[], None], on_timeout: Callable[[], None]) -> None:
        self._wait_cleanups = [remove_callback, self._loop.call_at(self._wait_until_s, on_timeout).cancel]

    def _stop_waiting(self) -> None:
        while self._wait_cleanups:
            cleanup = self._wait_cleanups.pop()
            cleanup()


class PollingCall(WaitingCall[C]):
    """A call that is proposed in rounds, until it gets something or its wait ends (rule 5).

    Its command needs the fields ``session`` and ``is_last``.
    """

    def _start(self, *, repeatable: bool) -> None:
        """Propose the first round. ``repeatable`` means that the caller can retry an unknown outcome."""
        self._repeatable = repeatable
        self._first_key = self._key
        self._wait_until_s = min(self._wait_until_s, self._deadline_s - min(LAST_ROUND_MS, self._left_ms() / 4) / 1000)
        # The cluster may have forgotten the first rounds of a long wait.
        self._propose_round(self._latest_round() if repeatable and not self._key.origin else 0)

    @abstractmethod
    def _respond_with_nothing(self) -> None: ...

    @abstractmethod
    def _undo(self, outcome: Outcome) -> None:
        """Give back the outcome's grant, if it has one."""

    def _latest_round(self) -> int:
        return self._proposer.machine.latest_round(self._first_key, derive_key(self._first_key, 1))

    def _may_wait(self) -> bool:
        return not (self._is_last or self._given_up or self._dropped) and self._loop.time() < self._wait_until_s

    def _propose_round(self, number: int) -> None:
        self._round = number
        self._key = derive_key(self._first_key, number) if number else self._first_key
        is_last = self._loop.time() >= self._wait_until_s and self._repeatable
        self._propose(self._on_round, is_last=is_last)

    def _propose(self, done: Callable[[Outcome], None], *, is_last: bool) -> None:
        self._is_last = is_last
        self._command = replace(self._command, is_last=is_last)
        self._proposer.submit(self._command, done, timeout_ms=self._left_ms(), key=self._key)

    def _on_round(self, outcome: Outcome) -> None:
        if isinstance(outcome, Rejected) and outcome.reason is Reason.REQUEST_ID_REUSED and self._repeatable:
            # Another try may have proposed this round with the other mark.
            self._propose(self._on_outcome, is_last=not self._is_last)
        else:
            self._on_outcome(outcome)

    def _next_round(self) -> None:
        self._stop_waiting()
        self._propose_round(self._round + 1)

    def _end_wait(self) -> None:
        """Respond after a last round. A caller that has gone gets none, so that its retry can continue the wait."""
        self._stop_waiting()
        self._wait_until_s = 0
        has_gone = self._dropped or (self._given_up and not self._first_key.origin)
        if self._is_last or has_gone or not self._repeatable:
            self._respond_with_nothing()
        else:
            self._next_round()

    def _respond_with_error(self, outcome: Outcome) -> None:
        self._answer(error_from_outcome(outcome))
        if isinstance(outcome, Failed) and not outcome.definite and not self._repeatable:
            self._recall()

    def _recall(self) -> None:
        """Fetch an unknown outcome and undo it, because the caller cannot find out by retrying."""

        def on_outcome(outcome: Outcome) -> None:
            if not isinstance(outcome, Failed):
                self._undo(outcome)
            elif outcome.failure is not Failure.STOPPING:
                self._loop.call_later(RETRY_PAUSE_S, self._recall)

        if _has_live_session(self._proposer, self._command):
            self._proposer.submit(self._command, on_outcome, timeout_ms=RETRY_TIMEOUT_MS, key=self._key, recall=True)


def propose_until_decided(
    proposer: AsyncProposer[Coordinator],
    command: Command,
    done: Callable[[Outcome], None] | None = None,
    then: tuple[CancelWait, RequestKey] | None = None,
) -> None:
    """Keep proposing a session's repeatable command until it is decided, its session ends, or this node stops.

    ``done`` receives the outcome of each attempt. ``then`` is an optional second command with its key. It is proposed
    right after the first, and ``done`` then receives the second command's outcome.
    """
    loop = asyncio.get_running_loop()

    def on_outcome(outcome: Outcome) -> None:
        if done is not None:
            done(outcome)
        may_retry = isinstance(outcome, Failed) and outcome.failure is not Failure.STOPPING
        if may_retry and _has_live_session(proposer, command):
            loop.call_later(RETRY_PAUSE_S, propose_until_decided, proposer, command, done, then)

    if then is None:
        proposer.submit(command, on_outcome, timeout_ms=RETRY_TIMEOUT_MS)
    else:
        second_command, second_key = then
        proposer.submit(command, lambda _: None, timeout_ms=RETRY_TIMEOUT_MS)
        proposer.submit(second_command, on_outcome, timeout_ms=RETRY_TIMEOUT_MS, key=second_key)


def _has_live_session(proposer: AsyncProposer[Coordinator], command: Any) -> bool:
    return proposer.machine.session(command.session) is not None


def derive_key(key: RequestKey, number: int) -> RequestKey:
    """Return the key under which a request is proposed in round ``number``.

    The result depends only on the arguments, so a client's retry gets the results remembered for the same rounds.
    """
    # A stream operation is identified by its session (``origin``) and its number, a unary call by its request id.
    request = f"{key.origin}\n{key.sequence}" if key.origin else key.name
    digest = blake2b(request.encode(), digest_size=16).hexdigest()
    return RequestKey(key.tenant, "", f"{digest}\n{number}")
