"""Operations that wait for their turn at a real sidecar, whose window the test keeps closed."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

import pytest
from tenure.v1 import dedup_pb2, error_pb2, job_pb2, lease_pb2, session_pb2

from sidecar.services.calls.caller import Admission
from sidecar.services.calls.window import Window
from sidecar.services.sessions import pending
from tests.services import api
from tests.services.api import agent, refused
from tests.services.work import BY, apply, definition
from tests.support.waiting import eventually

LONG_MS = 60_000
BODIES = {
    "acquire_lease": lease_pb2.AcquireLeaseRequest(name="lock", wait_ms=50_000),
    "begin_record": dedup_pb2.BeginRecordRequest(key="mail", wait_ms=50_000),
    "trigger_job": job_pb2.TriggerJobRequest(name="job", **BY),
}


@pytest.fixture
def window(monkeypatch):
    gate = SimpleNamespace(is_open=True)
    monkeypatch.setattr(Window, "has_room", lambda _, owner: gate.is_open or not isinstance(owner, str))
    return gate


async def deliver(one):
    """Return once the sidecar has read the stream so far. The keepalive overtakes whatever waits."""
    number = len(one.acks) + 1
    await one.send(keep_alive=session_pb2.KeepAlive(id=number))
    await one.until(lambda: number in one.acks)


def count_applied(cluster):
    counts = cluster[0].runtime.proposer.machine.counts()
    return counts["holders"] + counts["records"] + counts["occurrences"]


def error_of(result):
    detail = result.error.detail
    return detail.reason, detail.outcome == error_pb2.OUTCOME_DEFINITE, detail.retry_delay_ms > 0


async def test_release_waits_only_behind_its_own_stream(cluster, window, monkeypatch):
    admit = Admission.admit

    def admit_with_time(self, operation, request, peer, timeout_ms, *rest):
        """Make a whole timeout of 1 ms, but not a remainder of it, suffice on a busy machine."""
        return admit(self, operation, request, peer, LONG_MS if timeout_ms == 1 else timeout_ms, *rest)

    monkeypatch.setattr(Admission, "admit", admit_with_time)
    stubs = cluster.stubs()
    async with agent(stubs) as one, agent(stubs) as two:
        first = (await one.acquire(1, "first")).token
        second = (await two.acquire(1, "second")).token
        window.is_open = False
        await one.start(2, LONG_MS, acquire_lease=BODIES["acquire_lease"])
        await one.start(3, 1, release_lease={"name": "first", "token": first})
        await deliver(one)
        assert (await two.do(2, release_lease={"name": "second", "token": second})).HasField("release_lease")
        assert list(one.results) == [1]
        window.is_open = True
        # The release has waited for longer than its timeout, and is still applied.
        await eventually(lambda: cluster[0].runtime.proposer.machine.lease("default", "first") is None)
        assert (await one.result(2)).HasField("acquire_lease")


async def test_full_stream_still_takes_a_release(cluster, window, monkeypatch):
    monkeypatch.setattr(pending, "OPERATIONS_MAX", 1)
    async with agent(cluster.stubs()) as one:
        token = (await one.acquire(1, "held")).token
        window.is_open = False
        await one.start(2, LONG_MS, acquire_lease={"name": "waits"})
        assert (await one.do(3, acquire_lease={"name": "more"})).error.detail.reason == "STREAM_OPERATIONS_FULL"
        await one.start(4, release_lease={"name": "held", "token": token})
        await deliver(one)
        window.is_open = True
        assert (await one.result(4)).HasField("release_lease")


@pytest.mark.parametrize("body", BODIES)
async def test_cancelled_queued_operation_is_never_applied(cluster, window, body):
    await apply(cluster.stubs(), definition("job"))
    async with agent(cluster.stubs()) as one:
        window.is_open = False
        await one.start(1, LONG_MS, **{body: BODIES[body]})
        await one.send(cancelled_ids=[1])
        await deliver(one)
        window.is_open = True
        assert (await one.result(1)).error.detail.reason == "WAIT_CANCELLED"
        assert count_applied(cluster) == 0
    if body == "acquire_lease":
        async with agent(cluster.stubs(), one.session) as late:
            assert (await late.do(1, LONG_MS, acquire_lease=BODIES[body])).HasField("error")
            assert count_applied(cluster) == 0


async def test_cancelled_repeat_of_a_begin_does_not_wait(cluster, window):
    stubs = cluster.stubs()
    async with agent(stubs) as owner, agent(stubs) as first, agent(stubs, first.session) as second:
        await owner.do(1, begin_record=BODIES["begin_record"])
        window.is_open = False
        await second.start(1, LONG_MS, begin_record=BODIES["begin_record"])
        await second.send(cancelled_ids=[1])
        await deliver(second)
        window.is_open = True
        assert (await second.result(1)).error.detail.reason == "WAIT_CANCELLED"


@pytest.mark.parametrize("body", BODIES)
async def test_operation_that_waited_too_long_is_rejected_with_a_delay(cluster, window, body):
    await apply(cluster.stubs(), definition("job"))
    async with agent(cluster.stubs()) as one:
        window.is_open = False
        assert error_of(await one.do(1, 20, **{body: BODIES[body]})) == ("OVERLOADED", True, True)
        window.is_open = True
        assert count_applied(cluster) == 0
        del one.results[1]
        assert (await one.do(1, **{body: BODIES[body]})).HasField(body)


@pytest.mark.parametrize("case", ["same stream", "next stream", "still in flight"])
async def test_possible_repeat_is_never_reported_as_not_applied(cluster, window, case):
    stubs = cluster.stubs()
    await apply(stubs, definition("job"))
    trigger = {"trigger_job": BODIES["trigger_job"]}
    async with agent(stubs) as first:
        if case != "still in flight":  # at the earlier stream's sidecar, so that this one cannot know of it
            await first.do(1, **trigger)
            del first.results[1]
        window.is_open = False
        if case == "same stream":
            result = await first.do(1, 20, **trigger)
        else:
            async with agent(stubs, first.session) as second:
                result = await second.do(1, 20, **trigger)
        assert error_of(result) == ("OUTCOME_UNKNOWN", False, True)


async def test_cancelled_repeat_gets_its_original_result(cluster, window):
    stubs = cluster.stubs()
    await apply(stubs, definition("job"))
    async with agent(stubs) as first:
        original = await first.do(1, trigger_job=BODIES["trigger_job"])
        async with agent(stubs, first.session) as second:
            window.is_open = False
            await second.start(1, LONG_MS, trigger_job=BODIES["trigger_job"])
            await second.send(cancelled_ids=[1])
            await deliver(second)
            window.is_open = True
            assert (await second.result(1)).trigger_job.revision == original.trigger_job.revision


async def test_superseded_stream_starts_nothing_more(cluster, window):
    stubs = cluster.stubs()
    async with agent(stubs) as first:
        window.is_open = False
        await first.start(1, LONG_MS, acquire_lease={"name": "stale"})
        await deliver(first)
        async with agent(stubs, first.session) as second:
            await first.end()
            window.is_open = True
            await second.acquire(2, "fresh")
            assert count_applied(cluster) == 1


async def test_queued_operation_keeps_the_acknowledgement_it_arrived_with(cluster, window):
    async with agent(cluster.stubs()) as one:
        window.is_open = False
        await one.start(1, LONG_MS, acquire_lease={"name": "lock"})
        await one.send(acknowledged_id=1)
        await deliver(one)
        window.is_open = True
        assert (await one.result(1)).HasField("acquire_lease")


async def test_unary_writes_wait_but_releases_and_reads_do_not(cluster, window):
    stubs = cluster.stubs()
    session = await api.open_session(stubs)
    token = (await api.acquire(stubs, session, "held")).token
    window.is_open = False
    waiting = asyncio.create_task(api.acquire(stubs, session, "next", timeout_s=60))
    rejection = await refused(api.acquire(stubs, session, "late", timeout_s=1))
    assert (rejection.reason, rejection.definite) == ("OVERLOADED", True)
    await api.release(stubs, session, "held", token)
    assert not (await api.get_lease(stubs, "next")).holders
    window.is_open = True
    assert (await waiting).token > token
