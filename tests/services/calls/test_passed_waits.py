"""A wait that acknowledgements have passed, and whose stream breaks at each of its stages."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest
from msgspec.structs import replace
from tenure.v1 import dedup_pb2

from sidecar.core import commands
from sidecar.proposer import Failed, Failure
from tests.services.calls.paused_log import DOUBT, Calls, Log, answer_of, operation

WAIT_MS = 30_000
REFUSED = Failed(failure=Failure.NO_LEADER, definite=True, message="no leader")


class Standby:
    """A session whose operation 1 waits for a rival's lease or attempt."""

    def __init__(self) -> None:
        self.log = Log()
        self.calls = Calls(self.log)
        self.session = self.log.session()
        self.key = operation(self.session)
        self.resent = replace(self.key, acknowledged=1)
        self.rival: dict[str, Any] = {"tenant": "default", "session": self.log.session("b")}
        self.token = self.log.apply(commands.AcquireLease(**self.rival, name="job")).token
        self.log.apply(commands.BeginRecord(**self.rival, key="mail"))

    async def wait(self, start: Any, key: commands.RequestKey) -> tuple[Any, list[Any]]:
        call, answers = start(self.session, key, wait_ms=WAIT_MS)
        queued = asyncio.Event()
        call.on_queued = queued.set
        await asyncio.wait_for(queued.wait(), 10)
        self.log.apply(commands.Tick(), replace(operation(self.session, 2), acknowledged=1))
        assert (self.session, 1) not in self.log.machine._requests.stream
        return call, answers

    async def wait_and_disconnect(self) -> None:
        call, _ = await self.wait(self.calls.acquire, self.key)
        call.drop()

    def release(self) -> None:
        self.log.apply(commands.ReleaseLease(**self.rival, name="job", token=self.token))

    def fail_attempt(self) -> None:
        self.log.apply(commands.FailRecord(**self.rival, key="mail", attempt=1, retryable=True))

    def queue(self) -> list[str]:
        lease = self.log.machine.lease("default", "job")
        return [each.session for each in lease.waiters] if lease else []


async def test_resent_acquire_keeps_its_place() -> None:
    one = Standby()
    await one.wait_and_disconnect()
    later = one.log.session("c")
    one.log.apply(commands.AcquireLease(tenant="default", name="job", session=later, wait_ms=WAIT_MS, waiter="x"))
    _, answers = await one.wait(one.calls.acquire, one.resent)
    assert one.queue() == [one.session, later]
    one.release()
    assert (await answer_of(answers)).token > one.token


async def test_unseen_grant_is_reported_and_outlasts_the_undo_of_the_first_try() -> None:
    one = Standby()
    await one.wait_and_disconnect()
    one.release()
    _, answers = one.calls.acquire(one.session, one.resent, wait_ms=WAIT_MS)
    assert not (await answer_of(answers)).already_held
    one.log.apply(commands.CancelWait(tenant="default", name="job", session=one.session, waiter="w1"))
    assert one.log.holders() == [one.session]


async def test_acquire_whose_wait_has_ended_unseen_is_not_queued_again() -> None:
    one = Standby()
    await one.wait_and_disconnect()
    one.log._now_ms += WAIT_MS
    _, answers = one.calls.acquire(one.session, one.resent, wait_ms=WAIT_MS)
    assert await answer_of(answers) == "LEASE_HELD"
    assert "wait_forgotten" in answers[0].facts
    assert not one.queue()


@pytest.mark.parametrize("outcomes", [[], [REFUSED], [DOUBT], [None, DOUBT]])
@pytest.mark.parametrize("is_granted", [False, True])
async def test_cancelled_resend_leaves_nothing(is_granted: bool, outcomes: list[Any]) -> None:
    one = Standby()
    await one.wait_and_disconnect()
    if is_granted:
        one.release()
    one.log.outcomes = [None, *outcomes] if is_granted else [*outcomes]
    _, answers = one.calls.acquire(one.session, one.resent, wait_ms=WAIT_MS, given_up=True)
    answer = await answer_of(answers)
    assert answer == "WAIT_CANCELLED"
    assert not one.queue()
    assert one.session not in one.log.holders()


async def test_call_that_has_missed_its_grant_finds_it() -> None:
    one = Standby()
    _, answers = await one.wait(one.calls.acquire, one.key)
    one.log._subscribers.clear()
    one.release()
    one.calls.notices.lease_waits.notify_all()
    assert (await answer_of(answers)).token > one.token


@pytest.mark.parametrize("has_begun", [False, True])
async def test_resent_begin_gets_exactly_one_attempt(has_begun: bool) -> None:
    one = Standby()
    call, lost = await one.wait(one.calls.begin, one.key)
    if not has_begun:
        call.drop()
    one.fail_attempt()
    if has_begun:
        await answer_of(lost)
    for _ in range(2):
        _, answers = one.calls.begin(one.session, one.resent, wait_ms=WAIT_MS)
        answer = await answer_of(answers)
        assert (answer.outcome, answer.record.attempt) == (dedup_pb2.BEGIN_OUTCOME_NEW, 2)


async def test_begin_of_a_replaced_stream_starts_no_attempt() -> None:
    one = Standby()
    call, _ = await one.wait(one.calls.begin, one.key)
    call.drop()
    one.fail_attempt()
    _, answers = one.calls.begin(one.session, one.resent, wait_ms=WAIT_MS)
    one.log.apply(commands.AttachSession(tenant="default", session=one.session, connection="newer", node="n2"))
    assert await answer_of(answers) == "REQUEST_FORGOTTEN"
    record = one.log.machine.record("default", "mail")
    assert record is not None and record.attempt == 1
