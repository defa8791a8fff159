"""Unary calls that bring new work are sent sixteen at a time."""

from __future__ import annotations

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest
import tenure
from tenure._session.connection.call_queue import CallQueue, is_queued
from tenure._session.connection.unary import call_unary
from tenure.v1 import job_pb2, switch_pb2

from tests.support.waiting import eventually


class Calls:
    """Calls with a timeout of 10 s, whose answers and clock the test controls."""

    def __init__(self) -> None:
        self.now = 0.0
        self.queue = CallQueue()
        self.answers = []
        self.arguments = []

    def send(self, *arguments):
        self.arguments.append(arguments)
        self.answers.append(asyncio.get_running_loop().create_future())
        return self.answers[-1]

    async def start(self, count):
        tasks = [asyncio.create_task(self.queue.run(self.send, 10)) for _ in range(count)]
        await self.advance(0)
        return tasks

    async def advance(self, seconds):
        self.now += seconds
        for _ in range(10):
            await asyncio.sleep(0)


@pytest.fixture
async def calls(monkeypatch):
    made = Calls()
    with monkeypatch.context() as patch:
        patch.setattr(asyncio.get_running_loop(), "time", lambda: made.now)
        yield made
    for answer in made.answers:
        answer.cancel()


async def test_moving_queue_outlasts_the_timeout(calls):
    tasks = await calls.start(80)
    for first in range(0, 80, 16):
        assert len(calls.answers) == first + 16
        await calls.advance(6)
        for number in range(first, first + 16):
            calls.answers[number].set_result(number)
        await calls.advance(0)
    assert await asyncio.gather(*tasks) == list(range(80))
    assert calls.arguments == [(10, False)] * 16 + [(10, True)] * 64


async def test_final_rejection_counts_as_an_answer(calls):
    first, *_ = await calls.start(17)
    await calls.advance(6)
    calls.answers[0].set_exception(tenure.NotFound("no such job"))
    await calls.advance(0)
    assert isinstance(first.exception(), tenure.NotFound)
    assert calls.arguments[16] == (10, True)


async def test_unsent_calls_fail_definitely_when_nothing_is_answered(calls):
    tasks = await calls.start(40)
    await calls.advance(9.5)
    calls.answers[0].set_exception(tenure.OperationTimeout("it may have happened"))
    await calls.advance(0)
    assert isinstance(tasks[0].exception(), tenure.Indefinite)
    await calls.advance(0.5)
    assert {type(task.exception()) for task in tasks[16:]} == {tenure.Unavailable}
    assert len(calls.answers) == 16


async def test_turn_that_comes_too_late_is_freed(calls):
    tasks = await calls.start(17)
    await calls.advance(9.5)
    calls.answers[0].set_exception(tenure.OperationTimeout("it may have happened"))
    await calls.advance(0)
    assert [type(tasks[each].exception()) for each in (0, 16)] == [tenure.OperationTimeout, tenure.Unavailable]
    await calls.start(1)
    assert len(calls.answers) == 17


async def test_cancelled_calls_lose_no_turn(calls):
    tasks = await calls.start(20)
    calls.answers[0].set_result(0)
    await asyncio.sleep(0)  # The next call has been given the turn, but has not resumed yet.
    for task in tasks:
        task.cancel()
    await calls.advance(0)
    calls.answers.clear()
    tasks = await calls.start(17)
    assert len(calls.answers) == 16
    tasks[16].cancel()


@pytest.mark.parametrize("method", ["SetSwitch", "InterruptRun", "DeleteJob", "CloseSession", "GetOccurrence"])
def test_stops_and_long_polls_are_not_queued(method):
    assert not is_queued(method)


async def test_kill_switch_and_listing_pass_waiting_triggers(connection):
    connection.channel = Mock()
    connection._probe_unary_address = AsyncMock()
    stub = AsyncMock()
    stub.TriggerJobOnce = Mock(side_effect=lambda *_, **__: asyncio.Event().wait())

    def call(request):
        return call_unary(connection, lambda _: stub, request, 600, read_only=False)

    triggers = [asyncio.create_task(call(job_pb2.TriggerJobOnceRequest())) for _ in range(20)]
    await eventually(lambda: stub.TriggerJobOnce.call_count >= 16)
    await call(switch_pb2.SetSwitchRequest())
    await call(job_pb2.ListJobsRequest())
    assert stub.TriggerJobOnce.call_count == 16
    for task in triggers:
        task.cancel()


@pytest.mark.gate
async def test_absent_sidecar_fails_every_trigger_definitely(server):
    async with tenure.connect(server.address) as client:
        await server.stop()
        triggers = (client.trigger_job("report", key=str(key), timeout=0.3) for key in range(40))
        failures = await asyncio.gather(*triggers, return_exceptions=True)
        assert all(isinstance(each, tenure.Unavailable) for each in failures)
        await server.start()


async def test_unsent_call_names_the_cause_of_earlier_failures(calls):
    tasks = await calls.start(17)
    await calls.advance(9.5)
    calls.answers[0].set_exception(tenure.ConnectError("there is no such socket", reason="NO_SIDECAR"))
    for task in (tasks[0], tasks[16]):
        with pytest.raises(tenure.ConnectError, match="there is no such socket"):
            await task
