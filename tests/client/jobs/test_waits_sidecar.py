"""Threads whose calls outlast the default waits, against a real sidecar. Threads cannot run in virtual time."""

import asyncio
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

import pytest
import tenure
from tenure._base.default_waits import DefaultWait
from tenure._session.connection.connection import Connection

from tests.client.jobs.slow_world import JOB, PRICE, RESERVED, SlowWorld
from tests.client.sidecar_helpers import until_ended, until_served
from tests.support.waiting import eventually

pytestmark = pytest.mark.process
AT_ONCE = DefaultWait(0)


class Threads(SlowWorld):
    def __init__(self, client):
        super().__init__()
        self.client = client
        self.may_answer = threading.Event()

    def ask(self, item):
        self.requests[item] += 1
        assert self.may_answer.wait(60)

    def limit(self, wait):
        return tenure.SyncLimit(self.client.limit("model", wait=wait), self.client._connection.io_thread)

    async def start(self, task, width, **options):
        @self.client.job("research", **JOB, **options)
        def research(run):
            self.run = run
            self.attempts.append(run.attempt)
            with ThreadPoolExecutor(width) as pool:
                list(pool.map(task, range(width)))

        self.working = asyncio.create_task(self.client.work(stop=self.stop))
        await until_served(self.client, "research")
        await self.client.trigger_job("research")

    async def until_waiting(self, name):
        """Return once the run has reported a wait to the cluster."""
        await eventually(lambda: self.attempts)
        running = self.run._state.calls.running
        await eventually(lambda: any(each.message.name == name and each.message.number for each in list(running)))


@pytest.fixture
async def world(sidecar):
    async with tenure.connect(f"unix:{sidecar.socket}") as client:
        made = Threads(client)
        yield made
        made.may_answer.set()
        made.stop.set()
        await made.working


async def test_threads_queue_for_a_limit_and_a_budget(world):
    await world.set_limit(24)
    await world.set_budget(0.3)

    @tenure.step
    def ask(item):
        with world.run.reserve(usd=RESERVED, wait=AT_ONCE) as reservation, world.limit(DefaultWait(1)):
            world.ask(item)
            reservation.settle(usd=PRICE)

    await world.start(ask, 4, budget="month")
    await world.until_waiting("budget")
    await eventually(lambda: world.requests.total() == 3)
    world.may_answer.set()
    occurrence = await until_ended(world.client, "research", state="succeeded")
    assert (world.requests, occurrence.cost.usd_micros) == (Counter(range(4)), 80_000)


async def test_request_waits_for_steps_in_other_threads(world, monkeypatch):
    monkeypatch.setattr(Connection, "replay_quiet_s", (1.0, 1.0))
    begun = threading.Barrier(4)

    @tenure.step
    def draft(item):
        begun.wait(60)
        if item:
            world.ask(item)
        return item

    @tenure.effect(approval=True, one_write=True)
    def publish(item): ...

    await world.start(lambda item: publish(draft(item)), 4)
    await world.until_waiting("steps")
    world.may_answer.set()
    await eventually(lambda: world.run._state.ended)
    assert len(await world.client.list_approvals()) == 4


async def test_request_does_not_wait_for_threads_behind_its_semaphore(world, monkeypatch):
    monkeypatch.setattr(Connection, "replay_quiet_s", (1.0, 1.0))
    permits = threading.Semaphore(1)

    @tenure.effect(approval=True, one_write=True)
    def publish(item): ...

    @tenure.step
    def handle(item):
        with permits:
            publish(item)

    await world.start(handle, 3)
    await eventually(world.client.list_approvals)


async def test_unsent_email_is_deferred(world):
    await world.set_limit(24)
    world.may_answer.set()

    @tenure.effect(one_write=True)
    def send(item):
        with world.limit(0):
            world.ask(item)

    await world.client.limit("model").hold(600)
    await world.start(send, 2)
    await eventually(lambda: len(world.attempts) > 1)
    assert not world.requests
    assert not (await world.occurrence()).held


async def test_kill_ends_the_longer_wait_of_a_thread(world):
    await world.set_limit(1)
    rejected = []

    @tenure.step
    def ask(item):
        try:
            with world.limit(AT_ONCE):
                world.ask(item)
        except tenure.RunEnded:
            rejected.append(item)
            raise

    await world.start(ask, 2)
    await world.until_waiting("limit model")
    await eventually(lambda: world.run._state.activity._listeners)
    await world.client.set_switch("kill", "test", job="research")
    await eventually(lambda: rejected)
    assert world.requests.total() == 1
