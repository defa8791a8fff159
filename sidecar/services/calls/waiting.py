"""Operations that are not answered at once, and what must come of them when their caller has gone.

Rules:
1. A caller keeps only what it was told of. The rest is taken back by a command that names this very call, so it never
   undoes what a repeat of the call was told.
2. The call is answered only after that has happened. An agent on a stream that hears "not known" earlier asks again and
   is granted the thing once more. Others would see a holder that does not know of it.
3. A stream that broke keeps its places in line: the agent may resume, and send the operation again. They end with its
   session, or with the wait. ``drop`` forgets such a call without undoing it.
4. "Yours" is said only of what is the caller's when it is said. The cluster remembers what a request was given, and
   that can be lost, or be another's, by the time a repeat asks.
5. "Later" is said only until then. The cluster remembers a refusal, too. When what it named is over, a caller that has
   heard of it and asks again is given another try, under a name derived from the request's. What is over stays over, so
   every repeat comes to the same answer.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from hashlib import blake2b
from typing import TYPE_CHECKING, Protocol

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
    Reason,
    Refused,
    RequestKey,
)
from sidecar.proposer import Failed, Failure, Outcome
from sidecar.services.calls.caller import Answer
from sidecar.services.calls.errors import ApiError

if TYPE_CHECKING:
    from sidecar.core.identity import Author
    from sidecar.core.machine import Machine
    from sidecar.proposer import AsyncProposer

INSIST_TIMEOUT_MS = 5_000
INSIST_PAUSE_S = 0.5


class Running(Protocol):
    """An operation under way."""

    def give_up(self) -> None:
        """The caller does not want it any more; it is still answered."""

    def drop(self) -> None:
        """Nobody can be answered any more; nothing is undone."""


class Once:
    """Passes the first answer on and drops the others."""

    __slots__ = ("_answer", "answered")

    def __init__(self, answer: Answer) -> None:
        self._answer = answer
        self.answered = False

    def __call__(self, answer: Message | ApiError) -> None:
        if not self.answered:
            self.answered = True
            self._answer(answer)


def insist(
    proposer: AsyncProposer,
    command: CancelWait | DetachSession | DeliverRun | FailRun | FailRecord,
    done: Callable[[Outcome], None] | None = None,
    then: tuple[CancelWait, RequestKey] | None = None,
) -> None:
    """Propose until it has happened, the session has ended, or this node stops. ``done`` gets each outcome.

    ``then`` is proposed right behind it, with its key, and the outcome is that of both."""
    loop = asyncio.get_running_loop()

    def propose() -> None:
        if then is None:
            proposer.submit(command, settled, timeout_ms=INSIST_TIMEOUT_MS)
        else:
            proposer.submit(command, lambda _: None, timeout_ms=INSIST_TIMEOUT_MS)
            proposer.submit(then[0], settled, timeout_ms=INSIST_TIMEOUT_MS, key=then[1])

    def settled(outcome: Outcome) -> None:
        if done is not None:
            done(outcome)
        again = isinstance(outcome, Failed) and outcome.failure is not Failure.STOPPING
        if again and proposer.machine.session(command.session) is not None:
            loop.call_later(INSIST_PAUSE_S, propose)

    propose()


def learn(
    proposer: AsyncProposer, command: BeginRecord | ClaimRun, key: RequestKey, done: Callable[[Outcome], None]
) -> None:
    """Find out what came of a request whose outcome is open, when its caller cannot repeat it. ``done`` is told."""

    def ask() -> None:
        if proposer.machine.session(command.session) is not None:
            proposer.submit(command, answered, timeout_ms=INSIST_TIMEOUT_MS, key=key, recall=True)

    def answered(outcome: Outcome) -> None:
        if not isinstance(outcome, Failed):
            done(outcome)
        elif outcome.failure is not Failure.STOPPING:
            asyncio.get_running_loop().call_later(INSIST_PAUSE_S, ask)

    ask()


def is_over(machine: Machine, tenant: str, outcome: Outcome) -> bool:
    """Whether a switch forbade a request, and has ended since."""
    if not isinstance(outcome, Refused) or outcome.reason is not Reason.SWITCHED_OFF:
        return False
    facts = dict(outcome.facts)
    row = machine.switch("" if facts["scope"] == "fleet" else tenant, facts["switch_id"])
    return row is None or row.ended_ms > 0


def ask(
    proposer: AsyncProposer,
    command: Command,
    done: Callable[[Outcome], None],
    *,
    key: RequestKey,
    timeout_ms: int,
    anew: bool,
    by: Author | None = None,
    tries: int = 0,
) -> None:
    """Propose a change. ``anew``: the caller may have heard that a switch forbids it, and ask again (rule 5)."""
    if not anew:
        proposer.submit(command, done, timeout_ms=max(1, timeout_ms), key=key, by=by)
        return
    loop = asyncio.get_running_loop()
    deadline_s = loop.time() + timeout_ms / 1000

    def decided(outcome: Outcome) -> None:
        if is_over(proposer.machine, key.tenant, outcome):
            left_ms = int((deadline_s - loop.time()) * 1000)
            ask(proposer, command, done, key=key, timeout_ms=left_ms, anew=True, by=by, tries=tries + 1)
        else:
            done(outcome)

    proposer.submit(command, decided, timeout_ms=max(1, timeout_ms), key=derived(key, tries) if tries else key, by=by)


def derived(key: RequestKey, number: int) -> RequestKey:
    """The name of a further try of the same request: a repeat of the request walks through the same ones."""
    name = f"{key.origin}\n{key.sequence}" if key.origin else key.name
    return RequestKey(key.tenant, "", f"{blake2b(name.encode(), digest_size=16).hexdigest()}\n{number}")
