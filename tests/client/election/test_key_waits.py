"""Open idempotency keys at a leader's graceful stop, against the fake sidecar."""

from __future__ import annotations

import asyncio
import logging
import threading
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import asynccontextmanager, suppress

import pytest
import tenure
from tenure._base.clock import Validity
from tenure._election import key_waits
from tenure._session.leases.lease import state_of
from tenure._session.records.open_keys import OpenKeys
from tenure.v1 import election_pb2 as pb
from tenure.v1 import session_pb2

from tests.client.election.test_terms import ends
from tests.client.jobs.sick import HANG_S, in_own_loop, requests
from tests.support.waiting import eventually

LONG_S = 600
CLUSTER_MS = 1_000_000
WAITS = "first finishes its open idempotency keys"


@tenure.resource
class Bot:
    """An agent whose leader sends messages by key. Those that start with "slow" last until ``finish`` is set."""

    def __init__(self, server):
        self.server = server
        self.agent = tenure.Agent("bot", server.address)
        self.finish = threading.Event()
        self.started = []
        self.delayed = []
        self.lease = None
        self.recorded_at_cancel = None
        self.send = self.agent.idempotent(key=str)(self._send)
        self.send_sync = self.agent.idempotent(key=str)(self._send_sync)

    async def _send(self, key):
        self.started.append(key)
        await eventually(lambda: not key.startswith("slow") or self.finish.is_set(), HANG_S)
        if key == "slow-outer":
            await asyncio.gather(self.send("inner-task"), self.in_pool("inner-thread"))

    def _send_sync(self, key):
        self.started.append(key)
        assert not key.startswith("slow") or self.finish.wait(HANG_S)

    async def by_hand(self, key):
        attempt = await (await self.agent.connect()).begin(key)
        await self._send(key)
        await attempt.complete()

    async def in_task(self, key):
        async with asyncio.TaskGroup() as group:
            group.create_task(self.send(key))

    async def in_thread(self, key):
        await asyncio.to_thread(self.send_sync, key)

    async def in_pool(self, key):
        await asyncio.get_running_loop().run_in_executor(None, self.send_sync, key)

    @property
    def recorded(self):
        return sorted(each.key for each in requests(self.server, "complete_record"))

    @asynccontextmanager
    async def leading(self, work, cleanup=None, finish_timeout=LONG_S, **options):
        @self.agent.leader("poller", **options)
        async def lead(lease):
            if self.lease is not None:
                await asyncio.Event().wait()
            self.lease = lease
            try:
                await work()
                await asyncio.Event().wait()
            finally:
                self.recorded_at_cancel = self.recorded
                if cleanup is not None:
                    await cleanup()

        self.working = asyncio.create_task(self.agent.work(finish_timeout=finish_timeout))
        try:
            await eventually(lambda: self.started and self.lease)
            yield
        finally:
            self.finish.set()
            await self.agent.close()
            with suppress(asyncio.CancelledError):
                await self.working

    def shut_down(self):
        self.working.cancel()

    def remove(self):
        self.agent.remove_leader("poller")

    def transfer(self, deadline_ms=CLUSTER_MS + LONG_S * 1000):
        state_of(self.lease).session.cluster_clock.observe(tenure.now(), CLUSTER_MS)
        step_down = session_pb2.StepDown(name="poller", token=self.lease.token, deadline_ms=deadline_ms)
        self.server.push(session_pb2.Push(step_down=step_down))

    async def released(self):
        await eventually(lambda: ends(self.server))


@pytest.fixture
async def bot(server, impatient, monkeypatch, caplog):
    caplog.set_level(logging.INFO, "tenure")
    monkeypatch.setattr("tenure._session.connection.session.Session.ttl_s", 15)
    monkeypatch.setattr(key_waits, "KEYS_TIMEOUT_S", LONG_S)
    monkeypatch.setattr(key_waits, "IDLE_CLEANUP_S", LONG_S)
    made = Bot(server)
    admit = OpenKeys.admit

    def note_delay(*args, **kwargs):
        if isinstance(admitted := admit(*args, **kwargs), Future):
            made.delayed.append(admitted)
        return admitted

    monkeypatch.setattr(OpenKeys, "admit", note_delay)
    yield made
    if of_threads := made.agent._opened.get(None):
        await of_threads.client.close()


@pytest.mark.gate
@pytest.mark.parametrize("stop", [Bot.shut_down, Bot.transfer, Bot.remove])
@pytest.mark.parametrize("form", ["send", "by_hand", "in_task", "in_thread", "in_pool"])
async def test_open_key_is_recorded_before_the_cancellation(bot, caplog, form, stop):
    send = getattr(bot, form)

    async def work():
        await send("slow")
        if form not in ("in_thread", "in_pool"):  # A thread could reach its key only after the cancellation.
            await send("next")

    async with bot.leading(work, cleanup=lambda: send("goodbye")):
        stop(bot)
        await eventually(lambda: WAITS in caplog.text)
        assert bot.lease.valid
        bot.finish.set()
        await bot.released()
    assert bot.recorded_at_cancel == ["slow"]
    assert bot.started == ["slow", "goodbye"]
    assert ends(bot.server)[0] == (pb.TERM_END_SHUTDOWN if stop is Bot.shut_down else pb.TERM_END_UNSPECIFIED)
    assert "ERROR" not in caplog.text


def beside_slow_key(bot, caplog, send, tasks):
    """Return work that has a key open, and a task that calls ``send`` during the wait for it."""

    async def send_later():
        await eventually(lambda: WAITS in caplog.text)
        await send("new")

    async def work():
        tasks.append(asyncio.create_task(send_later()))
        await bot.send("slow-outer")

    return work


@pytest.mark.gate
@pytest.mark.parametrize("form", ["send", "by_hand", "in_thread", "in_pool"])
async def test_nested_keys_start_and_others_never_do(bot, caplog, form):
    async with bot.leading(beside_slow_key(bot, caplog, getattr(bot, form), []), lambda: bot.send("goodbye")):
        bot.shut_down()
        await eventually(lambda: bot.delayed)
        bot.finish.set()
        await bot.released()
    assert bot.recorded_at_cancel == ["inner-task", "inner-thread", "slow-outer"]
    assert "new" not in [each.key for each in requests(bot.server, "begin_record")]


@pytest.mark.parametrize("is_killed", [False, True])
async def test_cleanup_can_await_a_delayed_key(bot, caplog, monkeypatch, is_killed):
    monkeypatch.setattr(key_waits, "IDLE_CLEANUP_S", 0.01)
    tasks = []
    async with bot.leading(beside_slow_key(bot, caplog, bot.send, tasks), lambda: asyncio.wait(tasks)):
        bot.transfer()
        await eventually(lambda: bot.delayed)
        bot.server.kill("poller") if is_killed else bot.finish.set()
        await bot.released()
    assert ("new" in bot.started) != is_killed
    assert isinstance(tasks[0].exception(), tenure.LeaseLost) == is_killed


@pytest.mark.parametrize("cause", ["loss", "expiry", "kill", "second stop", "close", "earlier deadline"])
async def test_urgent_stop_ends_the_wait(bot, caplog, monkeypatch, cause):
    monkeypatch.setattr("tenure._session.connection.connection.TICK_INTERVAL_MAX_S", 0.05)
    async with bot.leading(lambda: bot.send("slow")):
        bot.shut_down()
        await eventually(lambda: WAITS in caplog.text)
        {
            "loss": lambda: bot.server.expire(bot.lease.session_id),
            "expiry": lambda: monkeypatch.setattr(Validity, "cancel_at", 0),
            "kill": lambda: bot.server.kill("poller"),
            "second stop": bot.shut_down,
            "close": lambda: asyncio.create_task(bot.agent.close()),
            "earlier deadline": lambda: bot.transfer(CLUSTER_MS + 20),
        }[cause]()
        await eventually(lambda: bot.recorded_at_cancel == [])


@pytest.mark.parametrize("limit", ["own", "finish_timeout", "unknown deadline"])
async def test_wait_for_a_hung_key_is_limited(bot, monkeypatch, limit):
    if limit == "own":
        monkeypatch.setattr(key_waits, "KEYS_TIMEOUT_S", 0.02)
    async with bot.leading(lambda: bot.send("slow"), finish_timeout=0.02 if limit == "finish_timeout" else LONG_S):
        bot.transfer(0) if limit == "unknown deadline" else bot.shut_down()
        await bot.released()
        assert not bot.recorded


async def test_transfer_leaves_half_its_time_for_cleanup(bot, monkeypatch):
    limits = []
    monkeypatch.setattr(key_waits.KeyWait, "limit", lambda wait, seconds: limits.append(seconds))
    async with bot.leading(lambda: bot.send("slow")):
        bot.transfer()
        await bot.released()
    assert LONG_S / 3 < limits[0] <= LONG_S / 2


async def test_foreign_replayed_and_failed_keys_cause_no_wait(bot):
    async def work():
        await bot.send("done")
        await bot.send("done")
        with suppress(ZeroDivisionError):
            await (await bot.agent.connect()).idempotent(key=str)(lambda key: 1 / 0)("failed")
        await bot.send("last")

    foreign = asyncio.create_task(bot.send("slow"))
    async with bot.leading(work):
        await eventually(lambda: "last" in bot.recorded and "slow" in bot.started)
        bot.remove()
        await bot.released()
        assert not foreign.done()
    await foreign


async def test_leftover_task_finishes_a_key_from_the_cleanup(bot):
    tasks = []

    async def cleanup():
        tasks.extend([asyncio.current_task(), asyncio.create_task(bot.send("slow"))])
        await eventually(lambda: "slow" in bot.started)

    async with bot.leading(lambda: bot.send("hello"), cleanup):
        bot.shut_down()
        await eventually(lambda: tasks and tasks[0].done())
        assert await bot.lease.check()
        bot.finish.set()
        await bot.released()
    assert "slow" in bot.recorded


async def test_wait_needs_no_heartbeat(bot, caplog, monkeypatch):
    monkeypatch.setattr("tenure._election.terms.POLL_S", 0)
    async with bot.leading(lambda: bot.send("slow"), lambda: bot.send("goodbye"), heartbeat_timeout=100):
        bot.transfer()
        await eventually(lambda: WAITS in caplog.text)
        state_of(bot.lease).heartbeat_at -= 200
        bot.finish.set()
        await bot.released()
    assert "has stalled" not in caplog.text


async def test_keys_that_block_the_loop_cannot_deadlock(bot, monkeypatch):
    monkeypatch.setattr(key_waits, "IDLE_CLEANUP_S", 0.1)

    @bot.agent.leader("poller")
    async def lead(lease):
        bot.remove()
        state_of(lease).cancel_event.wait(HANG_S)
        bot.send_sync("direct")
        with ThreadPoolExecutor(1) as pool:
            list(pool.map(bot.send_sync, ["first", "second"]))

    async with in_own_loop(bot.agent, bot.finish):
        await bot.released()
    assert bot.recorded == ["direct", "first", "second"]
