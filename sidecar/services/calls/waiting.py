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
5. A temporary rejection is reported only while its cause, such as a switch, still exists. A retry under the same key
   would get the remembered rejection even after the cause has ended. In that case the command is proposed again under a
   new key, derived from the request's key. The same cause cannot return (a new switch has a new id), so every later
   retry also moves on to that derived key and gets the same result.
6. A stream operation that waits can outlive its remembered result, because acknowledgements pass it. When it is resent,
   an acquire is answered from its lease, and a begin continues under its latest derived key.
"""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Callable
from hashlib import blake2b
from typing import Generic, Protocol, TypeVar

from google.protobuf.message import Message

from sidecar.core.commands import (
    BeginRecord,
    CancelWait,
    ClaimRun,
    Command,
    DeliverRun,
    DetachSession,
    FailRecord,
    FailRun,
    RequestKey,
)
from sidecar.core.kernel.identity import Author
from sidecar.core.kernel.levels import Feature
from sidecar.core.kernel.results import Reason, Rejected
from sidecar.core.machine import Machine
from sidecar.proposer import AsyncProposer, Failed, Failure, Outcome
from sidecar.services.calls.caller import Answer
from sidecar.services.calls.errors import ApiError

RETRY_TIMEOUT_MS = 5_000
RETRY_PAUSE_S = 0.5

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
        self, proposer: AsyncProposer, command: C, key: RequestKey, wait_ms: int, timeout_ms: int, answer: Answer
    ) -> None:
        self._proposer = proposer
        self._command = command
        self._answer = FirstResponse(answer)
        self._first_key = self._key = key
        self._loop = asyncio.get_running_loop()
        now_s = self._loop.time()
        self._deadline_s = now_s + timeout_ms / 1000
        self._wait_until_s = min(now_s + wait_ms / 1000, self._deadline_s)
        self._round = 0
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

    def _propose(self) -> None:
        self._proposer.submit(self._command, self._on_outcome, timeout_ms=self._left_ms(), key=self._key)

    def _retry(self) -> None:
        """Propose the command again under a new key, because the old key would return the same result again.

        The new key is derived from the request's key, so a client's retry goes through the same sequence of keys.
        """
        self._round += 1
        self._key = derive_key(self._first_key, self._round)
        self._propose()

    def _is_forgotten(self, outcome: Outcome) -> bool:
        is_forgotten = isinstance(outcome, Rejected) and outcome.reason is Reason.REQUEST_FORGOTTEN
        return is_forgotten and self._proposer.machine.level >= Feature.QUEUED_OPERATIONS

    def _start_waiting(self, remove_callback: Callable[[], None], on_timeout: Callable[[], None]) -> None:
        self._wait_cleanups = [remove_callback, self._loop.call_at(self._wait_until_s, on_timeout).cancel]

    def _stop_waiting(self) -> None:
        while self._wait_cleanups:
            cleanup = self._wait_cleanups.pop()
            cleanup()


def propose_until_decided(
    proposer: AsyncProposer,
    command: CancelWait | DetachSession | DeliverRun | FailRun | FailRecord,
    done: Callable[[Outcome], None] | None = None,
    then: tuple[CancelWait, RequestKey] | None = None,
) -> None:
    """Keep proposing a command until it is decided, its session ends, or this node stops.

    ``done`` receives the outcome of each attempt. ``then`` is an optional second command with its key. It is proposed
    right after the first, and ``done`` then receives the second command's outcome.
    """
    loop = asyncio.get_running_loop()

    def propose() -> None:
        if then is None:
            proposer.submit(command, on_outcome, timeout_ms=RETRY_TIMEOUT_MS)
        else:
            second_command, second_key = then
            proposer.submit(command, lambda _: None, timeout_ms=RETRY_TIMEOUT_MS)
            proposer.submit(second_command, on_outcome, timeout_ms=RETRY_TIMEOUT_MS, key=second_key)

    def on_outcome(outcome: Outcome) -> None:
        if done is not None:
            done(outcome)
        may_retry = isinstance(outcome, Failed) and outcome.failure is not Failure.STOPPING
        if may_retry and proposer.machine.session(command.session) is not None:
            loop.call_later(RETRY_PAUSE_S, propose)

    propose()


def recall_outcome(
    proposer: AsyncProposer, command: BeginRecord | ClaimRun, key: RequestKey, done: Callable[[Outcome], None]
) -> None:
    """Find out whether a request with an unknown outcome was applied, and pass its outcome to ``done``.

    Use this when the client cannot find out by retrying the request itself.
    """

    def recall() -> None:
        if proposer.machine.session(command.session) is not None:
            # With ``recall``, the proposal only fetches the request's earlier result.
            proposer.submit(command, on_outcome, timeout_ms=RETRY_TIMEOUT_MS, key=key, recall=True)

    def on_outcome(outcome: Outcome) -> None:
        if not isinstance(outcome, Failed):
            done(outcome)
        elif outcome.failure is not Failure.STOPPING:
            asyncio.get_running_loop().call_later(RETRY_PAUSE_S, recall)

    recall()


def is_from_ended_switch(machine: Machine, tenant: str, outcome: Outcome) -> bool:
    """Return whether the outcome is a rejection by a switch that has since ended."""
    if not isinstance(outcome, Rejected) or outcome.reason is not Reason.SWITCHED_OFF:
        return False
    facts = dict(outcome.facts)
    row = machine.switch("" if facts["scope"] == "fleet" else tenant, facts["switch_id"])
    return row is None or row.ended_ms > 0


def propose_change(
    proposer: AsyncProposer,
    command: Command,
    done: Callable[[Outcome], None],
    *,
    key: RequestKey,
    timeout_ms: int,
    retrying: bool,
    by: Author | None = None,
    tries: int = 0,
) -> None:
    """Propose a change.

    Set ``retrying`` if the caller may be retrying after a rejection by a switch. If that switch has ended, the command
    is proposed again (rule 5 in the module docstring).
    """
    if not retrying:
        proposer.submit(command, done, timeout_ms=max(1, timeout_ms), key=key, by=by)
        return
    loop = asyncio.get_running_loop()
    deadline_s = loop.time() + timeout_ms / 1000

    def on_outcome(outcome: Outcome) -> None:
        if is_from_ended_switch(proposer.machine, key.tenant, outcome):
            left_ms = int((deadline_s - loop.time()) * 1000)
            propose_change(proposer, command, done, key=key, timeout_ms=left_ms, retrying=True, by=by, tries=tries + 1)
        else:
            done(outcome)

    # A repeat needs a new key, because the cluster remembers the rejection under the previous key.
    attempt_key = derive_key(key, tries) if tries else key
    proposer.submit(command, on_outcome, timeout_ms=max(1, timeout_ms), key=attempt_key, by=by)


def derive_key(key: RequestKey, number: int) -> RequestKey:
    """Return the key under which a request is proposed again, for attempt ``number``.

    The result depends only on the arguments, so a client's retry gets the results remembered for the same attempts.
    """
    # A stream operation is identified by its session (``origin``) and its number, a unary call by its request id.
    request = f"{key.origin}\n{key.sequence}" if key.origin else key.name
    digest = blake2b(request.encode(), digest_size=16).hexdigest()
    return RequestKey(key.tenant, "", f"{digest}\n{number}")
