"""Waiting calls on the real state machine, behind a log that the test can hold back."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

import pytest

from sidecar.core import commands
from sidecar.core.commands import RequestKey, Stamp
from sidecar.core.kernel.events import Kind
from sidecar.core.kernel.levels import LEVEL
from sidecar.core.machine import Machine
from sidecar.proposer import Failed, Failure, Outcome
from sidecar.services.calls.errors import ApiError
from sidecar.services.calls.notices import EventDispatcher
from sidecar.services.leases import AcquireCall
from sidecar.services.records import BeginCall
from sidecar.services.sessions.withdrawals import Withdrawals
from tests.support.waiting import eventually

DOUBT = Failed(failure=Failure.DEADLINE, definite=False, message="not known")


class Log:
    """A proposer whose log is applied in order, one request a cycle.

    ``outcomes`` replace the results of the next requests. A request with an indefinite failure is still applied.
    """

    def __init__(self) -> None:
        self.machine = Machine()
        self.proposed: list[Any] = []
        self.outcomes: list[Outcome | None] = []
        self.held_back: list[Callable[[], None]] | None = None
        self._subscribers: list[Any] = []
        self._now_ms = 1_000
        self.apply(commands.SetLevel(level=LEVEL, release="test", actor="a"))

    def subscribe(self, events: Any, _: Any = None) -> None:
        self._subscribers.append(events)

    def cluster_now_ms(self) -> int:
        return self._now_ms

    def apply(self, command: Any, key: RequestKey | None = None, *, recall: bool = False) -> Any:
        self._now_ms += 1
        request = commands.Request(command=command, key=key, not_after_ms=int(recall))
        result, events = self.machine.apply(Stamp(self._now_ms, self._now_ms), request)
        for subscriber in self._subscribers:
            asyncio.get_running_loop().call_soon(subscriber, events)
        return result

    def submit(
        self,
        command: Any,
        done: Callable[[Outcome], None],
        *,
        timeout_ms: int,
        key: RequestKey | None = None,
        recall: bool = False,
        **_: Any,
    ) -> int:
        self.proposed.append(command)
        outcome = self.outcomes.pop(0) if self.outcomes else None

        def cycle() -> None:
            if outcome is None:
                done(self.apply(command, key, recall=recall))
                return
            if isinstance(outcome, Failed) and not outcome.definite:
                self.apply(command, key, recall=recall)
            done(outcome)

        if self.held_back is None:
            asyncio.get_running_loop().call_soon(cycle)
        else:
            self.held_back.append(cycle)
        return 1

    def session(self, suffix: str = "a") -> str:
        session: str = self.apply(commands.OpenSession(tenant="default", suffix=suffix, ttl_ms=60_000)).session
        return session

    def granted(self) -> list[int]:
        return [event.token for event in self.machine.events_from(1, 1_000) if event.kind is Kind.LEASE_GRANTED]

    def holders(self) -> list[str]:
        lease = self.machine.lease("default", "job")
        return [holder.session for holder in lease.holders] if lease is not None else []


class Calls:
    """A log as services use it: the calls for one name or key, each with its response."""

    def __init__(self, log: Any) -> None:
        self.log = log
        self.notices = EventDispatcher(self.log)
        self._withdrawals = Withdrawals(self.log)
        self._number = 0

    def acquire(
        self, session: str, key: RequestKey, *, wait_ms: int = 0, given_up: bool = False
    ) -> tuple[Any, list[Any]]:
        self._number += 1
        command = commands.AcquireLease(
            tenant="default", name="job", session=session, wait_ms=wait_ms, waiter=f"w{self._number}"
        )
        answers: list[Any] = []
        shared = (self.log, self.notices, self._withdrawals)
        return AcquireCall(*shared, command, key, 60_000, answers.append, given_up=given_up), answers

    def begin(
        self, session: str, key: RequestKey, *, wait_ms: int = 0, repeatable: bool = True
    ) -> tuple[Any, list[Any]]:
        command = commands.BeginRecord(tenant="default", key="mail", session=session)
        answers: list[Any] = []
        call = BeginCall(self.log, self.notices, command, key, wait_ms, 60_000, answers.append, repeatable=repeatable)
        return call, answers


def operation(session: str, number: int = 1) -> RequestKey:
    return RequestKey("default", session, "", number)


def named(name: str) -> RequestKey:
    return RequestKey("default", "", name)


async def answer_of(answers: list[Any]) -> Any:
    await eventually(lambda: answers)
    (given,) = answers
    return given.reason if isinstance(given, ApiError) else given


KEYS = pytest.mark.parametrize("key", [operation, lambda _: named("ask")], ids=["stream", "unary"])
