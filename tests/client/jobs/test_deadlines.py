"""The deadlines of runs, and the start of handlers, in a process that may have been frozen."""

from __future__ import annotations

import asyncio
import threading

import pytest
import tenure
from tenure._api.run import state_of
from tenure._jobs import deadlines, handlers
from tenure._session.connection.session import CONFIRMING_MAX
from tenure.v1 import job_pb2, session_pb2

from tests.client.jobs.frozen import assert_lost_run_is_not_started
from tests.client.sidecar_helpers import options, until_ended, until_served
from tests.client.sidecar_helpers import working as working_at_sidecar
from tests.client.timed import connected, passes, settle, working
from tests.support.waiting import eventually

CLUSTER_MS = 500_000


def assigned(connection, remaining_ms, built_after_ms=0):
    """Return a run whose message was built this long after cluster time was CLUSTER_MS."""
    deadline_ms = CLUSTER_MS + built_after_ms + remaining_ms
    message = job_pb2.Run(job="digest", remaining_ms=remaining_ms, deadline_ms=deadline_ms)
    run = state_of(tenure.Run(connection, connection.session, message))
    deadlines.set_deadline(run)
    return run


@pytest.fixture
def began(connection, clock):
    """Return the time at which cluster time was CLUSTER_MS."""
    connection.session.cluster_clock.observe(clock(), CLUSTER_MS)
    return clock()


def test_a_run_that_is_read_after_its_deadline_is_not_valid(connection, clock, began):
    clock.now += 4
    run = assigned(connection, 3_000, built_after_ms=500)
    assert run.deadline <= began + 3.5
    assert not run.valid
    assert deadlines.needs_confirmation(run)
    with pytest.raises(tenure.RunEnded):
        deadlines.check_start(run)


def test_new_run_gets_full_timeout_even_if_last_keepalive_is_old(connection, clock, began):
    clock.now += 4
    run = assigned(connection, 1_000, built_after_ms=4_000)
    assert run.remaining() == pytest.approx(0.96)
    assert not deadlines.needs_confirmation(run)


def test_run_needs_confirmation_if_process_froze_after_it_arrived(connection, clock, began):
    run = assigned(connection, 3_600_000)
    connection._tick_due_at = clock() + 1
    assert not deadlines.needs_confirmation(run)
    clock.now += 2
    assert deadlines.needs_confirmation(run)


@pytest.mark.parametrize(
    ("cause", "deadline_ms", "left_s"),
    [("killed", CLUSTER_MS + 6_000, 1.96), ("timeout", CLUSTER_MS + 7_000, 3), ("killed", 0, 5)],
    ids=["kill", "timeout", "fake sidecar"],
)
def test_late_interrupt_does_not_extend_grace_period(connection, clock, began, cause, deadline_ms, left_s):
    run = assigned(connection, 2_000)
    clock.now += 4
    deadlines.interrupt(run, session_pb2.RunInterrupted(cause=cause, grace_ms=5_000, deadline_ms=deadline_ms))
    assert run.remaining() == pytest.approx(left_s)


@pytest.mark.parametrize("in_thread", [False, True])
async def test_run_expired_before_start_reports_nothing_done(server, clock, monkeypatch, in_thread):
    started: list[tenure.Run] = []
    in_span = handlers.in_span

    def late(run):
        clock.now += 1
        return in_span(run)

    async def handler(run):
        started.append(run)

    monkeypatch.setattr(handlers, "in_span", late)
    async with connected(server, clock) as client:
        client.job("digest")(started.append if in_thread else handler)
        async with working(client, server):
            how, report = await server.until_reported(server.assign(client.session_id, remaining_ms=1_000))
    assert (started, how, report.worker_stopped, report.nothing_done) == ([], "fail", True, True)


@pytest.mark.parametrize("lost", [False, True])
async def test_a_run_with_an_imprecise_deadline_is_confirmed_before_it_starts(server, clock, lost):
    left: list[float] = []
    async with connected(server, clock) as client:
        client._connection.session.cluster_clock.observe(clock() - 1_000, CLUSTER_MS)
        client.job("digest")(lambda run: left.append(run.remaining()))
        async with working(client, server):
            run = server.assign(client.session_id, remaining_ms=1_000, deadline_ms=CLUSTER_MS + 1_001_000)
            if lost:
                del server.runs[run.run_id]
            await eventually(lambda: client._state.worker.has_ended(run.run_id))
    assert left == ([] if lost else [1.0])


async def test_run_confirmations_are_bounded_and_use_no_threads(server, clock, monkeypatch):
    count = 2 * CONFIRMING_MAX
    confirm = deadlines.confirm
    fetch = deadlines._fetch_run
    waiting: set[str] = set()
    fetching: set[str] = set()
    concurrent: list[int] = []
    threads: list[int] = []

    async def note_waiting(run):
        waiting.add(run.run_id)
        await confirm(run)

    async def fetch_once_all_wait(run):
        fetching.add(run.run_id)
        await eventually(lambda: len(waiting) == count)
        concurrent.append(len(fetching))
        threads.append(len(client._state.worker.handlers._threads))
        await fetch(run)
        fetching.remove(run.run_id)

    monkeypatch.setattr(deadlines, "confirm", note_waiting)
    monkeypatch.setattr(deadlines, "_fetch_run", fetch_once_all_wait)
    async with connected(server, clock) as client:
        client._connection.session.cluster_clock.observe(clock() - 1_000, CLUSTER_MS)
        client.job("digest")(lambda run: None)
        async with working(client, server, slots=count):
            late = {"remaining_ms": 60_000, "deadline_ms": CLUSTER_MS + 1_060_000}
            for run in [server.assign(client.session_id, **late) for _ in range(count)]:
                assert (await server.until_reported(run))[0] == "complete"
    assert max(concurrent) == CONFIRMING_MAX
    assert threads[0] == 0


async def test_the_event_loop_runs_between_slow_thread_starts(connection, monkeypatch):
    monkeypatch.setattr(handlers, "STARTING_S", 0)
    monkeypatch.setattr(deadlines, "needs_confirmation", lambda run: False)
    starter = handlers.Handlers()
    caller = handlers.CallerContext(None)
    order: list[str] = []
    monkeypatch.setattr(threading.Thread, "start", lambda thread: order.append(thread.name))
    for name in ("r1", "r2", "r3"):
        starter.start(print, tenure.Run(connection, connection.session, job_pb2.Run(run_id=name)), caller)
    for _ in range(3):
        await asyncio.sleep(0)
        order.append("other work")
    assert order == ["tenure-run-r1", "other work", "tenure-run-r2", "other work", "tenure-run-r3", "other work"]


async def test_keepalive_confirms_run_when_get_run_call_fails(server, clock, monkeypatch):
    monkeypatch.setattr(server, "_call_get_run", None)
    async with connected(server, clock) as client:
        client._connection.session.cluster_clock.observe(clock() - 1_000, CLUSTER_MS)
        client.job("digest")(lambda run: None)
        async with working(client, server):
            run = server.assign(client.session_id, remaining_ms=60_000, deadline_ms=CLUSTER_MS + 1_060_000)
            assert (await server.until_reported(run))[0] == "complete"


async def test_handler_stopping_at_deadline_counts_as_timeout(server, clock):
    runs = []
    go = asyncio.Event()
    async with connected(server, clock) as client:

        @client.job("digest")
        async def handler(run):
            runs.append(run)
            await go.wait()
            run.raise_if_cancelled()

        async with working(client, server):
            message = server.assign(client.session_id, remaining_ms=1_000)
            await eventually(lambda: runs)
            await passes(client, server, clock, 1)
            go.set()
            await eventually(lambda: not any(each.active for each in list(client._state.worker._runs.values())))
            await settle(client)
            server.interrupt(message, "timeout")
            assert (await server.until_reported(message))[0] == "acknowledge"


@pytest.mark.process
@pytest.mark.parametrize(
    ("when", "style"),
    [("idle", "async"), ("killed", "sync"), ("handler", "async"), ("handler", "sync"), ("attach", "sync")],
)
async def test_an_agent_that_wakes_from_a_freeze_starts_no_run_that_it_has_lost(address, when, style):
    await assert_lost_run_is_not_started(address, when, style)


@pytest.mark.process
async def test_at_most_once_run_expired_before_start_is_retried(client, monkeypatch):
    attempts: list[int] = []
    in_span = handlers.in_span

    def late(run):
        if run.attempt == 1:
            run.wait_cancelled(60)
        return in_span(run)

    monkeypatch.setattr(handlers, "in_span", late)
    job = options(run_timeout=1, interrupt_grace=60, delivery="at_most_once")
    client.job("mail", **job)(lambda run: attempts.append(run.attempt))
    async with working_at_sidecar(client):
        await until_served(client, "mail")
        await client.trigger_job("mail")
        await until_ended(client, "mail", state="succeeded")
    assert len(attempts) == 1
    assert attempts[0] > 1
